"""Performs the actions of the daemon state machines, and reports results as events.

This module makes no decisions. It connects the components that do the work: `starter`,
`signaller`, `readiness`, `smart` and `run_table`.
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.core.daemon import AwaitingPidfile, CheckingPidfile, Starting, Up
from lowsuper.core.events import (
    LookupFailed,
    SpawnFailed,
    TimerExpired,
)
from lowsuper.core.spec.model import has_lifecycle_commands, has_smart_daemons, needs_monitoring
from lowsuper.linux.pidfd import peek_child_status
from lowsuper.master.prepare import StartPreparer
from lowsuper.master.readiness import ReadinessChecks
from lowsuper.master.run_table import RunTable
from lowsuper.master.signaller import RunSignaller
from lowsuper.master.smart import SmartDaemons
from lowsuper.master.starter import DaemonStarter
from lowsuper.process.daemon_run import DaemonRun

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from lowsuper.control.instance_lock import InstanceLock
    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.daemon import State
    from lowsuper.core.events import (
        DaemonAction,
        DaemonEvent,
        PidfileLocked,
        PidfileWriteFailed,
        ProcessFound,
        ProcessNotFound,
        RunCommands,
    )
    from lowsuper.core.report.log_events import LogEvent
    from lowsuper.core.saved_state import SavedRuns
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.master.commands import CommandRunner
    from lowsuper.master.logs import LogManager
    from lowsuper.master.runtime import ProcessRuntime
    from lowsuper.pidfile.smart_run import SmartDaemonRun
    from lowsuper.process.killdomain import KillDomainManager
    from lowsuper.process.plan import Environment, UserIdentity

DAEMON_TIMER = "daemon"


class DaemonRunner:
    """Routes daemon actions to the components that start, signal and check daemons."""

    commands: CommandRunner | None = None  # created on first use

    def __init__(
        self,
        runtime: ProcessRuntime,
        domains: KillDomainManager,
        logs: LogManager,
        instance_lock: InstanceLock | None,
        *,
        get_spec: Callable[[], MasterSpec],
        legion_deadline: Callable[[str], Ns],
        legion_environment: Callable[[DaemonSpec, Environment], Environment],
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
        log_event: Callable[[LogEvent], None],
        on_status: Callable[[str], None],
    ) -> None:
        self._runtime, self._loop, self._post = runtime, runtime.loop, post
        self._logs, self._get_spec = logs, get_spec
        self._log_line, self._log_event = log_line, log_event
        self.table: RunTable = RunTable(
            runtime,
            log_line,
            count_smart=lambda: 0 if self.smart.manager is None else self.smart.manager.count,
            on_release=self._on_release,
        )
        self.preparer: StartPreparer = StartPreparer(
            logs,
            domains,
            runtime.exec_context,
            lambda: self._readiness.get_monitor(),  # noqa: PLW0108
            get_spec=get_spec,
            legion_environment=legion_environment,
            null_fd=runtime.null_fd,
            limits=runtime.limits,
            get_runtime_dir=lambda: "" if instance_lock is None else instance_lock.directory,
        )
        self.signaller = RunSignaller(runtime.loop, self.table, post, log_line)
        self._readiness: ReadinessChecks = ReadinessChecks(
            runtime,
            self.table,
            self.preparer,
            domains,
            logs,
            instance_lock=instance_lock,
            post=post,
            log_line=log_line,
            on_status=on_status,
        )
        self.smart: SmartDaemons = SmartDaemons(
            runtime,
            self.table,
            domains,
            self._readiness,
            post=post,
            log_line=log_line,
            log_event=log_event,
        )
        self.starter = DaemonStarter(
            runtime,
            self.table,
            self.preparer,
            domains,
            logs=logs,
            readiness=self._readiness,
            smart=self.smart,
            signaller=self.signaller,
            get_spec=get_spec,
            legion_deadline=legion_deadline,
            post=post,
            log_line=log_line,
        )

    def get_commands(self) -> CommandRunner:
        """Return the runner of lifecycle commands, importing and creating it on first use."""
        if self.commands is None:
            from lowsuper.master.command_spawn import CommandSpawner
            from lowsuper.master.commands import CommandRunner

            self.commands = CommandRunner(
                self._runtime,
                self.table,
                CommandSpawner(self._runtime, self.preparer, self._logs),
                get_spec=self._get_spec,
                post=self._post,
                log_line=self._log_line,
                log_event=self._log_event,
            )
        return self.commands

    # Actions of the daemon state machine.

    def run_commands(self, spec: DaemonSpec, action: RunCommands) -> None:
        """Run the commands of a key such as `pre_start`; CommandsFinished follows."""
        self.get_commands().run(spec, action)

    def check_failure(self, spec: DaemonSpec, actions: Iterable[DaemonAction]) -> None:
        """Schedule the `on_failure` commands if the actions of a step call for an alert."""
        self.get_commands().check_failure(spec, actions)

    def spawn(self, spec: DaemonSpec, run: RunId) -> SpawnFailed | None:
        """Start a daemon. An immediate failure is returned; later results are events."""
        failure = self.starter.start(spec, run)
        self._collect_overlays()
        return failure

    def signal(
        self, name: str, run: RunId, signal: int, *, group: bool = True, send_cont: bool = False
    ) -> None:
        """Send a signal to a daemon: see `RunSignaller.signal`."""
        self.signaller.signal(name, run, signal, group=group, wakes=send_cont)
        if self.commands is not None:
            self.commands.interrupt_start(name, run, signal)

    def kill(self, name: str, run: RunId) -> None:
        """Send SIGKILL to every process of a daemon."""
        self.signaller.kill(name, run)
        if self.commands is not None:
            self.commands.kill(name)

    def await_ready(self, spec: DaemonSpec, run: RunId) -> None:
        """Probe a daemon until its state changes, posting Unready and Ready events."""
        self._readiness.await_ready(spec, run)

    def schedule_health_check(self, spec: DaemonSpec, run: RunId, at: Ns) -> None:
        """Schedule a health check. A change of the daemon's state cancels the check."""
        self._readiness.check(spec, run, at, self.starter.activation)

    def find_running(
        self, spec: DaemonSpec, run: RunId
    ) -> ProcessFound | ProcessNotFound | LookupFailed | PidfileLocked:
        """Check whether a smart daemon is running and, if so, monitor it."""
        return self.smart.find_running(spec, run)

    def write_pidfile(self, spec: DaemonSpec, run: RunId) -> ProcessFound | PidfileWriteFailed:
        """Write a pidfile on behalf of a running daemon."""
        return self.smart.get_manager().write_daemon_pidfile(spec, run)

    def remove_pidfile(self, spec: DaemonSpec, run: RunId) -> None:
        """Remove a pidfile that the master wrote, unless it has been replaced."""
        self.smart.get_manager().remove_daemon_pidfile(spec, run)

    def release_daemon(self, spec: DaemonSpec, run: RunId) -> None:
        """Stop supervising a smart daemon, leaving its processes running."""
        self.smart.get_manager().release(spec)
        self.table.detach(spec.name, run)

    def set_timer(self, name: str, run: RunId, at: Ns) -> None:
        """Set a daemon's timer, replacing the previous one."""
        self._loop.set_timer((DAEMON_TIMER, name), at, lambda: self._on_timer(name, run))

    def _on_timer(self, name: str, run: RunId) -> None:
        if self._readiness.monitor is not None:
            extended_deadline = self._readiness.monitor.extended_deadline(name, run)
            if extended_deadline > monotonic_ns():
                self.set_timer(name, run, extended_deadline)
                return
        self._post(name, TimerExpired(run))

    def cancel_timer(self, name: str) -> None:
        """Cancel a daemon's timer."""
        self._loop.cancel_timer((DAEMON_TIMER, name))

    def timer_deadline(self, name: str) -> Ns:
        """Return when a daemon's timer expires, or 0 if it is not set."""
        return self._loop.timer_deadline((DAEMON_TIMER, name))

    # Client requests.

    def leaf_of(self, name: str) -> str | None:
        """Return the path of a daemon's cgroup, or None if it has no cgroup."""
        daemon_run = self.table.current.get(name)
        leaf = None if daemon_run is None or daemon_run.over else daemon_run.leaf
        return None if leaf is None else leaf.path

    def status_of(self, name: str) -> str | None:
        """Return the last STATUS= text that a daemon sent with sd_notify(3), or None."""
        return None if self._readiness.monitor is None else self._readiness.monitor.status_of(name)

    def request_adoption(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Register a PID as a smart daemon's process, for `lowsuper adopt`."""
        return self.smart.get_manager().request_adoption(spec, pid, uid)

    def cancel_adoption(self, name: str) -> None:
        """Discard the manual adoption request for a smart daemon."""
        self.smart.get_manager().cancel_adoption(name)

    # Changes that affect several components.

    def configure(self, spec: MasterSpec, identities: Mapping[str, UserIdentity]) -> None:
        """Apply a configuration and the resolved users of its daemons."""
        running = (each.name for each in spec.daemons if each.name in self.table.current)
        self.table.reserve.hold(running, len(self.table.current), self.table.count_stop_fds())
        self.preparer.configure(spec, identities)
        if has_smart_daemons(spec):
            self.smart.get_manager().configure(
                spec, identities, self._runtime.exec_context.environment.path
            )
        self.starter.configure(spec)
        if has_lifecycle_commands(spec):
            self.get_commands().configure(spec)

    def invalidate_plans(self, legion: str | None = None) -> None:
        """Discard the cached spawn plans of all daemons, or of one legion's daemons."""
        self.preparer.invalidate(legion)
        if self.starter.spares is not None:
            self.starter.spares.renew()

    def prepare_privilege_drop(self, spec: MasterSpec, identity: UserIdentity) -> None:
        """Set up the pidfile and readiness resources that require the master's privileges."""
        if has_smart_daemons(spec):
            self.smart.get_manager().prepare_for(spec, identity)
        if any(map(needs_monitoring, spec.daemons)):
            self._readiness.get_monitor().prepare()

    def on_state_change(self, name: str, state: State) -> None:
        """Update a daemon's checks and spare process after a state change."""
        self._readiness.on_state_change(name, state)
        if (
            self.commands
            and self.commands.find_reload(name)
            and not isinstance(state, Up | AwaitingPidfile)
        ):
            self.commands.kill(name)
        if self.starter.spares is not None:
            self.starter.spares.on_state_change(name, state)

    def rename(self, name: str, new_name: str) -> None:
        """Move a daemon's current run, spawn plan and timer to a new name."""
        self.table.reserve.release(name)  # the old process keeps its descriptors
        daemon_run = self.table.current.pop(name)
        if self._readiness.monitor is not None:
            self._readiness.monitor.rename(name, new_name, daemon_run)
        self.preparer.move_plan(name, new_name)
        daemon_run.name = new_name
        self.table.current[new_name] = daemon_run
        deadline = self.timer_deadline(name)
        if deadline:
            self.cancel_timer(name)
            self.set_timer(new_name, daemon_run.run, deadline)

    def _on_release(self, daemon_run: DaemonRun | SmartDaemonRun) -> None:
        if self._readiness.monitor is not None:
            self._readiness.monitor.forget(daemon_run.name, daemon_run)
        if isinstance(daemon_run, DaemonRun) and daemon_run.name not in self.table.current:
            self.preparer.move_plan(daemon_run.name, None)
        self._collect_overlays()

    def _collect_overlays(self) -> None:
        """Delete the image overlays in which no daemon or lifecycle command runs."""
        if self.preparer.overlays is not None:
            self.preparer.overlays.collect(
                lambda each: (
                    (each.is_current and each.name in self.table.current)
                    or (self.commands is not None and self.commands.is_running(each.name))
                )
            )

    def close(self) -> None:
        """Release all runs, spare processes and sockets."""
        if self.starter.spares is not None:
            self.starter.spares.close()
        self.table.close()
        self.preparer.close()
        for component in (self.smart.manager, self._readiness.monitor, self._logs.relays):
            if component is not None:
                component.close()

    # Re-exec: see `master.reexec`.

    def save_state(self) -> SavedRuns:
        """Return the state for the `resume` methods of the next program."""
        self.table.release_all_finished()
        return {
            "told": None
            if self._readiness.monitor is None
            else self._readiness.monitor.save_state(),
            "smart": None if self.smart.manager is None else self.smart.manager.save_state(),
            "commands": None if self.commands is None else self.commands.save_state(),
            "images": self.preparer.overlays.save_state() if self.preparer.overlays else None,
            "relays": self._logs.relays.save_state() if self._logs.relays else None,
            "checks": self._readiness.next_checks,
            "environments": self.preparer.save_state(),
            "lives": {
                name: daemon_run.save_state()
                for name, daemon_run in self.table.current.items()
                if isinstance(daemon_run, DaemonRun) and not daemon_run.over
            },
        }

    def prepare_exec(self) -> None:
        """Detach from the keepers of smart daemons, and terminate the spare processes."""
        if self.smart.manager is not None:
            self.smart.manager.prepare_exec()
        if self.starter.spares is not None:
            self.starter.spares.close()

    def resume_readiness(self, saved: SavedRuns) -> None:
        """Take over the notification sockets and readiness pipes."""
        self.preparer.resume(saved.get("environments", {}))
        if images := saved.get("images"):
            self.preparer.get_overlays().resume(images)
        if relays := saved.get("relays"):
            self._logs.get_relays().resume(relays)
        if saved["told"] is not None:
            self._readiness.get_monitor().resume(saved["told"])

    def resume(self, spec: DaemonSpec, state: State, saved: SavedRuns) -> None:
        """Take over the descriptors and timers of a daemon; `reactivate` follows."""
        run = state.run
        self.starter.resume(spec, run, saved)
        if spec.listen:
            self.preparer.resume_sockets(spec)
        if isinstance(state, Up) and state.ready and spec.health is not None:
            self.schedule_health_check(
                spec, run, saved["checks"].get(spec.name) or self._loop.now()
            )
        self.on_state_change(spec.name, state)

    def reactivate(self, spec: DaemonSpec, state: State) -> None:
        """Find a smart daemon's processes again, and restart a readiness probe."""
        from lowsuper.core import reexec

        if spec.pidfile is not None and isinstance(state, Up | AwaitingPidfile | CheckingPidfile):
            result = self.find_running(spec, state.run)
            status = None if isinstance(state, CheckingPidfile) else peek_child_status(state.pid)
            event = reexec.catch_up(
                state, result, status, has_processes=spec.name in self.table.current
            )
            self._post(spec.name, event)
            self.on_state_change(spec.name, state)
        daemon_run = self.table.current.get(spec.name)
        if isinstance(state, Starting) and isinstance(daemon_run, DaemonRun):
            daemon_run.use_plan(self.preparer.prepare(spec).plan)
        if reexec.needs_probe(spec, state):
            self.await_ready(spec, state.run)
