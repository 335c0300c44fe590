"""Connects daemon runs to readiness detection and health checks (the `notify` package)."""

from __future__ import annotations

from lowsuper.core.daemon import Up
from lowsuper.process.life import Life

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.control.instance import Claim
    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.master.logs import Logs
    from lowsuper.master.prepare import Preparer
    from lowsuper.master.run_table import RunTable
    from lowsuper.master.runtime import Runtime
    from lowsuper.notify.probes import Launch
    from lowsuper.notify.readiness import Attendance
    from lowsuper.pidfile.life import SmartLife
    from lowsuper.process.activation import Activation
    from lowsuper.process.killdomain import Domains


class ReadinessChecks:
    """Schedules readiness and health checks. Imports `notify` only if a daemon needs it."""

    monitor: Attendance | None = None

    def __init__(
        self,
        runtime: Runtime,
        table: RunTable,
        preparer: Preparer,
        domains: Domains,
        logs: Logs,
        *,
        claim: Claim | None,
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
        on_status: Callable[[str], None],
    ) -> None:
        self._runtime, self._loop, self._table = runtime, runtime.loop, table
        self._preparer, self._domains, self._logs, self._claim = preparer, domains, logs, claim
        self._post, self._log_line, self._on_status = post, log_line, on_status
        self.next_checks: dict[str, Ns] = {}  # when each daemon's next health check is due

    def get_monitor(self) -> Attendance:
        """Return the readiness monitor, importing and creating it on first use."""
        if self.monitor is None:
            from lowsuper.notify.probes import Crew
            from lowsuper.notify.readiness import Attendance

            crew = Crew(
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
            claim = self._claim
            has_place = claim is not None and claim.directory
            self.monitor = Attendance(
                crew,
                path=f"{claim.directory}/{claim.name}.notify" if claim and has_place else "",
                instance=lambda: self._domains.instance,
                post=self._post,
                say=self._log_line,
                changed=self._on_status,
            )
        return self.monitor

    def track(self, spec: DaemonSpec, run: RunId, life: Life | SmartLife) -> None:
        """Start accepting notifications from a newly spawned run."""
        if self.monitor is not None:
            self.monitor.begin(spec, run, life, found=False)

    def await_ready(self, spec: DaemonSpec, run: RunId) -> None:
        """Probe a daemon until its state changes, posting Unready and Ready events."""
        self.get_monitor().await_ready(spec, run, *self._find_launch(spec, run))

    def check(self, spec: DaemonSpec, run: RunId, at: Ns, activation: Activation | None) -> None:
        """Schedule a health check. A change of the daemon's state cancels the check."""
        self.next_checks[spec.name] = at
        self.get_monitor().check(spec, run, at, lambda: self._find_launch(spec, run), activation)

    def _find_launch(self, spec: DaemonSpec, run: RunId) -> tuple[int, Launch]:
        """Return the PID of a daemon's main process and the settings it was started with."""
        from lowsuper.notify.readiness import make_launch

        life = self._table.current.get(spec.name)
        pid = 0 if life is None or life.run != run else life.known_pid
        environment = self._runtime.surroundings.environment
        return pid, make_launch(environment, lambda: self._preparer.plan_of(spec))

    def on_state_change(self, name: str, state: State) -> None:
        """Cancel the checks that do not apply to a daemon's new state."""
        if not isinstance(state, Up):
            self.next_checks.pop(name, None)
        if self.monitor is not None:
            self.monitor.moved(name, state)
