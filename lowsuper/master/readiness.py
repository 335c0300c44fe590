"""Connects daemon runs to readiness detection and health checks (the `probes` package)."""

from __future__ import annotations

from lowsuper.core.daemon import Up
from lowsuper.process.daemon_run import DaemonRun

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.control.instance_lock import InstanceLock
    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.master.logs import LogManager
    from lowsuper.master.prepare import StartPreparer
    from lowsuper.master.run_table import RunTable
    from lowsuper.master.runtime import ProcessRuntime
    from lowsuper.pidfile.smart_run import SmartDaemonRun
    from lowsuper.probes.readiness import ReadinessMonitor
    from lowsuper.probes.runner import LaunchContext
    from lowsuper.process.activation import SocketActivation
    from lowsuper.process.killdomain import KillDomainManager


class ReadinessChecks:
    """Schedules readiness and health checks. Imports `probes` only if a daemon needs it."""

    monitor: ReadinessMonitor | None = None

    def __init__(
        self,
        runtime: ProcessRuntime,
        table: RunTable,
        preparer: StartPreparer,
        domains: KillDomainManager,
        logs: LogManager,
        *,
        instance_lock: InstanceLock | None,
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
        on_status: Callable[[str], None],
    ) -> None:
        self._runtime, self._loop, self._table = runtime, runtime.loop, table
        self._preparer, self._domains, self._logs, self._instance_lock = (
            preparer,
            domains,
            logs,
            instance_lock,
        )
        self._post, self._log_line, self._on_status = post, log_line, on_status
        self.next_checks: dict[str, Ns] = {}  # when each daemon's next health check is due

    def get_monitor(self) -> ReadinessMonitor:
        """Return the readiness monitor, importing and creating it on first use."""
        if self.monitor is None:
            from lowsuper.probes.readiness import ReadinessMonitor
            from lowsuper.probes.runner import ProbeContext

            context = ProbeContext(
                self._loop,
                self._runtime.spawner,
                self._runtime.children,
                self._table.defer_release,
                null_fd=self._runtime.null_fd,
                find_output=lambda spec: (
                    self._logs.find_rings(spec),
                    self._preparer.uid_of(spec),
                ),
            )
            lock = self._instance_lock
            identity = "" if lock is None else f"{lock.directory}/{lock.name}"
            self.monitor = ReadinessMonitor(
                context,
                path=f"{identity}.notify" if lock is not None and lock.directory else "",
                identity=identity,
                instance=lambda: self._domains.instance,
                post=self._post,
                log_line=self._log_line,
                on_change=self._on_status,
            )
        return self.monitor

    def track(self, spec: DaemonSpec, run: RunId, daemon_run: DaemonRun | SmartDaemonRun) -> None:
        """Start accepting notifications from a newly spawned run."""
        if self.monitor is not None:
            self.monitor.track_run(spec, run, daemon_run, adopted=False)

    def await_ready(self, spec: DaemonSpec, run: RunId) -> None:
        """Probe a daemon until its state changes, posting Unready and Ready events."""
        self.get_monitor().await_ready(spec, run, *self._find_launch(spec, run))

    def check(
        self, spec: DaemonSpec, run: RunId, at: Ns, activation: SocketActivation | None
    ) -> None:
        """Schedule a health check. A change of the daemon's state cancels the check."""
        self.next_checks[spec.name] = at
        self.get_monitor().check(spec, run, at, lambda: self._find_launch(spec, run), activation)

    def _find_launch(self, spec: DaemonSpec, run: RunId) -> tuple[int, LaunchContext]:
        """Return the PID of a daemon's main process and the settings it was started with."""
        from lowsuper.probes.readiness import make_launch_context

        daemon_run = self._table.current.get(spec.name)
        pid = 0 if daemon_run is None or daemon_run.run != run else daemon_run.known_pid
        environment = self._runtime.exec_context.environment
        return pid, make_launch_context(environment, lambda: self._preparer.plan_of(spec))

    def on_state_change(self, name: str, state: State) -> None:
        """Cancel the checks that do not apply to a daemon's new state."""
        if not isinstance(state, Up):
            self.next_checks.pop(name, None)
        if self.monitor is not None:
            self.monitor.on_state_change(name, state)
