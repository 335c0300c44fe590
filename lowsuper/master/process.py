"""The master process: runs the event loop and performs the state machines' actions.

`MasterProcess` implements `core.supervisor.Effects` by delegating to the other modules of this
package. It makes no decisions about daemons.
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.events import (
    DropPrivileges,
    HookFinished,
    KillProcesses,
    LoadConfig,
    SignalReceived,
)
from lowsuper.core.master import is_replacing
from lowsuper.core.pacing import EventPacer
from lowsuper.core.spec.hook import ChangeDirectory, SetVariable
from lowsuper.linux import native
from lowsuper.linux.loop import READ, EventLoop, format_traceback
from lowsuper.master.config_loader import ConfigLoader, ConfigReloader
from lowsuper.master.configure import ConfigApplier, preload_before_drop
from lowsuper.master.daemons import DaemonRunner
from lowsuper.master.interfaces import MasterInterfaces
from lowsuper.master.logs import LogManager
from lowsuper.master.report import EventReporter
from lowsuper.master.runtime import ProcessRuntime, raise_file_limit, raise_priority
from lowsuper.master.subsystems import OptionalSubsystems
from lowsuper.process.killdomain import KillDomainManager

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from lowsuper.control.handlers import RequestHandler
    from lowsuper.control.instance import InstanceLock
    from lowsuper.core.base.units import Ns
    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonAction, DaemonEvent, MasterAction, MasterEvent
    from lowsuper.core.history import DaemonHistory
    from lowsuper.core.reload.changes import ConfigDiff
    from lowsuper.core.spec.hook import Hook
    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.jail.channel import InnerChannel
    from lowsuper.legion.messages import LegionStatus
    from lowsuper.log.master import MasterLog
    from lowsuper.master.early import EarlyBootDaemons
    from lowsuper.master.reexec import ReexecCoordinator, ResumableChannel
    from lowsuper.process.daemon_run import DaemonRun
    from lowsuper.process.plan import SpawnLimit
    from lowsuper.process.spawn import Spawner

KILL_RETRY_DELAY = 100_000_000  # after a failed attempt to kill a daemon
EXIT_FAILED = 125
PHASES = {"running": "ready", "ended": "stopping"}  # names reported to the service manager


class FatalMasterError(BaseException):
    """Stops the master. Derives from BaseException to bypass the handlers that log and continue."""

    def __init__(self, cause: Exception) -> None:
        self.cause = cause


class MasterProcess:
    """Owns the master's components and runs its event loop. Call `bind` before `run`."""

    # Created on first use.
    _request_handler: RequestHandler | None = None
    _reexec: ReexecCoordinator | None = None
    init_channel: ResumableChannel | None = (
        None  # the channel to lowsuper-init, which survives a re-exec
    )

    def __init__(
        self,
        spec: MasterSpec,
        log: MasterLog,
        config_source: ConfigLoader | InnerChannel,
        on_started: Callable[[], None],
        *,
        spawner: Spawner | None = None,
        null_fd: int = -1,
        instance_lock: InstanceLock | None = None,
        limits: tuple[SpawnLimit, ...] | None = None,
    ) -> None:
        """Create the components. `initialize` or `master.restore` configures them.

        Args:
            log: Closed by `run`.
            config_source: The configuration loader or, in a jail, the channel to the outer process,
                which also passes in client connections.
            on_started: Called once, after all daemons have been started.
            spawner: Required if the helper program is no longer reachable, as in a jail.
            null_fd: A descriptor for /dev/null, which a jail may lack; -1 opens it here.
            instance_lock: None if another process holds the lock.
            limits: The original resource limits, if they were raised before a re-exec.

        Raises:
            LowsuperError: A required kernel feature or resource is unavailable.
        """
        self._jail_channel = jail_channel = (
            None if isinstance(config_source, ConfigLoader) else config_source
        )
        self.on_started, self.log, self.instance_lock = on_started, log, instance_lock
        self._supervisor: Supervisor
        # called after an iteration that handled all events
        self.observer: Callable[[], None] | None = None
        self._pacer = EventPacer()
        self._exit_code: int | None = None
        self.config_source = config_source
        self.recoveries: list[Ns] = []  # times of re-execs caused by internal errors
        native.set_child_subreaper()
        raise_priority()
        limits = raise_file_limit() if limits is None else limits
        self.runtime = runtime = ProcessRuntime(
            log,
            self,
            lambda signal: self._supervisor.post(SignalReceived(signal)),
            spawner=spawner,
            null_fd=null_fd,
            limits=limits,
        )
        self.report = EventReporter(log)
        self.log_event, self.log_stats = self.report.log_event, self.report.log_states
        self.domains = KillDomainManager(runtime.loop, runtime.spawner, runtime.children, log.put)
        runtime.wake_guard = self.domains.wake_guard
        self.interfaces = MasterInterfaces(runtime, log, self, instance_lock, spec)
        self.subsystems = OptionalSubsystems(self, runtime, instance_lock)
        self.logs = LogManager(
            runtime,
            log,
            lambda daemon: self.runs.preparer.uid_of(daemon),  # noqa: PLW0108
            is_jailed=jail_channel is not None,
        )
        self.runs: DaemonRunner = DaemonRunner(
            runtime,
            self.domains,
            self.logs,
            instance_lock,
            get_spec=lambda: self.spec,
            legion_deadline=self.subsystems.legion_deadline,
            legion_environment=self.subsystems.legion_environment,
            post=self.post_daemon,
            log_line=log.put,
            log_event=self.report.log_event,
            on_status=self.on_status_text,
        )
        self.config = ConfigApplier(
            runtime,
            self.domains,
            self.runs,
            self.subsystems,
            log=log,
            logs=self.logs,
            post_master=self.post_master,
            post_daemon=self.post_daemon,
        )
        self._reloader = ConfigReloader(
            runtime.loop,
            log,
            self.interfaces,
            config_source,
            prepare=self.config.prepare_reload,
            on_loaded=lambda spec, applies: self._supervisor.post_config(spec, incremental=applies),
        )
        self.preview, self.cancel_load = self._reloader.preview, self._reloader.cancel
        self.tail, self.follow = self.logs.tail, self.logs.follow

    def initialize(self, spec: MasterSpec, early: EarlyBootDaemons | None) -> None:
        """Apply the initial configuration. `early` holds the daemons started by lowsuper-init.

        Raises:
            LowsuperError: A resource is unavailable, or another master runs this configuration.
        """
        runtime, log, jail_channel = self.runtime, self.log, self._jail_channel
        if early is not None:
            early.attach(self.domains, self.logs, runtime.children, log.put)
            self.runs.starter.early = early
        self.config.apply(spec)
        self.domains.start(spec, None if early is None else early.tree)
        try:
            if self.config.has_final_user(spec):
                self.runs.smart.open_records(spec)
                self.config.configure_logs(spec)
            self.interfaces.open(spec)
            self.subsystems.serve_stats(spec)
        except Exception:
            runtime.attempt(self.domains.close)
            self.interfaces.remove_files()
            raise
        if jail_channel is not None:
            jail_channel.server = self.interfaces.get_server
            runtime.loop.watch(jail_channel.fd, READ, jail_channel.handle_message, run_last=True)

    def bind(self, supervisor: Supervisor) -> None:
        """Set the supervisor whose actions this object performs."""
        self._supervisor = supervisor
        self.subsystems.bind(supervisor)

    # Queries.

    @property
    def spec(self) -> MasterSpec:
        """The current configuration."""
        return self._supervisor.spec

    @property
    def loop(self) -> EventLoop:
        """The event loop."""
        return self.runtime.loop

    @property
    def chronicles(self) -> dict[str, DaemonHistory]:
        """The history of each daemon, by name."""
        return self.report.histories

    @property
    def instance_name(self) -> str:
        """The instance name by which clients address this master."""
        return self._supervisor.spec.name if self.instance_lock is None else self.instance_lock.name

    def create_request_handler(self) -> RequestHandler:
        """Create the handler for control requests."""
        from lowsuper.control.handlers import RequestHandler

        owner = self._jail_channel or self.instance_lock
        assert owner is not None, "a client requires a control socket or a jail channel"
        outer_pid = 0 if self._jail_channel is None else self._jail_channel.pid
        self._request_handler = RequestHandler(
            self.loop, self._supervisor, self, name=owner.name, front_pid=outer_pid
        )
        self.report.listener = self._request_handler.on_log_event
        return self._request_handler

    # Re-exec: see `master.reexec`.

    def request_reexec(self, on_failure: Callable[[str], None]) -> None:
        """Request a re-exec into the installed release, which then responds to the client.

        The callback receives the reason if the re-exec is cancelled later.

        Raises:
            LowsuperError: This master does not support re-exec.
        """
        self._get_reexec().request(on_failure)

    def _get_reexec(self) -> ReexecCoordinator:
        if self._reexec is None:
            if self._jail_channel is not None:  # `master.reexec` cannot be imported in a jail
                raise LowsuperError("cannot re-execute a master in a jail")
            from lowsuper.master.reexec import ReexecCoordinator

            self._reexec = ReexecCoordinator(self, self._supervisor)
        return self._reexec

    def _recover(self) -> None:
        """Re-execute after a failure of the event loop. Returns only if that is impossible."""
        self._supervisor.process_events()
        try:
            self._get_reexec().recover(self.recoveries)
        except (LowsuperError, OSError) as error:
            self.log_line(f"cannot recover by re-executing: {error}")

    # The event loop.

    def run(self) -> int:
        """Run the event loop until the master has stopped, and return the exit code.

        Raises:
            LowsuperError: Dropping privileges failed. All resources have been released.
        """
        supervisor, self.runtime.recover = self._supervisor, self._recover
        try:
            self._process_events()
            self.runtime.attempt(self.interfaces.open_control_socket)
            self._finish_iteration()
            while self._exit_code is None or not supervisor.is_drained:
                self._run_iteration()
        except FatalMasterError as fatal:
            self._close(EXIT_FAILED)
            raise fatal.cause from None
        code = self._exit_code or (EXIT_FAILED if self.runtime.failures else 0)
        self._close(code)
        return code

    def _run_iteration(self) -> None:
        self.runtime.run_iteration(self._process_events, sleeps=self._supervisor.is_drained)
        self._process_events()  # handles leftover events even if no callback ran
        self._finish_iteration()

    def _process_events(self) -> None:
        """Process queued events within this iteration's time budget.

        The budget keeps the master responsive while it starts thousands of daemons.
        """
        # No budget with legions: the report to the agent must include daemons that are about to
        # start.
        deadline = self._pacer.deadline(monotonic_ns()) if self.subsystems.legions is None else None
        self.runtime.attempt(lambda: self._supervisor.process_events(deadline))

    def _finish_iteration(self) -> None:
        """Do an iteration's deferred work, such as releasing runs and flushing the log."""
        attempt, supervisor = self.runtime.attempt, self._supervisor
        self._pacer.end_iteration(
            monotonic_ns(),
            is_drained=supervisor.is_drained,
            posted=supervisor.posted,
            daemons=len(supervisor.states),
        )
        self.loop.max_timers = self._pacer.max_timers
        if supervisor.is_drained:  # queued events may still refer to finished runs
            if self.observer is not None:
                attempt(self.observer)
            attempt(self.runs.table.release_batch)
            if not is_replacing(supervisor.master):
                self.runs.table.reserve.release()
        phase = self._supervisor.master.phase
        if not self._supervisor.master.loading:  # otherwise keep the "reloading" status
            attempt(lambda: self.interfaces.notify_status(PHASES.get(phase, phase)))
        self.subsystems.finish_iteration()
        attempt(self.logs.flush)

    def _close(self, code: int) -> None:
        attempt = self.runtime.attempt
        self.subsystems.close(self._run_iteration)
        if self._reexec is not None:
            attempt(self._reexec.close)
        attempt(self.runs.close)
        self.interfaces.remove_files()
        self.subsystems.close_stats()
        state = self._supervisor.master
        # Stop the tee first, because it runs in a cgroup that is removed next.
        attempt(lambda: self.logs.stop_tee(state.stop_requested + state.forced_stop))
        attempt(self.domains.close)
        if self._jail_channel is not None:
            self._jail_channel.server = None
        self.interfaces.close(code)
        attempt(self.logs.close)
        self.runtime.close()

    def now(self) -> Ns:
        """Return CLOCK_MONOTONIC in nanoseconds."""
        return monotonic_ns()

    def hold_lines(self, *, is_held: bool) -> None:
        """Start holding back log lines, or write the lines held so far."""
        self.log.hold(is_held=is_held)

    def log_line(self, line: str) -> None:
        """Write a line to the log."""
        self.log.put(line)

    def on_action_failed(
        self, name: str | None, action: DaemonAction | MasterAction, error: Exception
    ) -> None:
        """Handle an unexpected error in a daemon's action, or the master's if `name` is None."""
        if isinstance(action, DropPrivileges):
            raise FatalMasterError(error)
        subject = f"{name or 'master'}: {type(action).__name__}"
        line = f"{subject}: internal error; continuing: {format_traceback(error)}"
        self.log_line(line)
        if isinstance(action, LoadConfig) and self._request_handler is not None:
            self._request_handler.on_loaded(
                None, None, [line]
            )  # clients are waiting for the result
        if name is not None and isinstance(action, KillProcesses):
            run, at = action.run, self.now() + KILL_RETRY_DELAY
            self.loop.set_timer(f"kill\0{name}", at, lambda: self.runs.kill(name, run))

    # Daemons.

    def post_daemon(self, name: str, event: DaemonEvent) -> None:
        """Queue an event for a daemon's state machine."""
        self._supervisor.post_daemon(name, event)

    def on_status_text(self, name: str) -> None:
        """Notify observers that a daemon has sent a new status text."""
        state = self._supervisor.states.get(name)
        if state is not None:
            self.on_state_changed(name, state)

    def on_state_changed(self, name: str, state: State) -> None:
        """Notify the master's components that a daemon has changed state."""
        if self._request_handler is not None:
            self._request_handler.on_state_change(name, state)
        self.runs.on_state_change(name, state)
        self.subsystems.on_state_change(name, state)

    def post_master(self, event: MasterEvent) -> None:
        """Queue an event for the master state machine."""
        self._supervisor.post(event)

    def rename(self, name: str, new: str) -> None:
        """Move a daemon's current run to a new name, along with the run's history."""
        self.runs.rename(name, new)
        self.report.split_history(name, new)

    def on_daemon_removed(self, name: str) -> None:
        """Discard the history of a removed daemon, and notify the request handler."""
        self.report.forget(name)
        if self._request_handler is not None:
            self._request_handler.on_daemon_removed(name)

    # Optional features: see `master.subsystems`.

    def next_run(self, name: str) -> Ns | None:
        """Return the CLOCK_REALTIME time of a daemon's next scheduled run, or None."""
        return self.subsystems.next_run(name)

    @property
    def legions(self) -> Mapping[str, LegionStatus]:
        """This node's view of each legion, by name."""
        legions = self.subsystems.legions
        return {} if legions is None else legions.views

    # Hooks.

    def run_hook(self, hook: Hook) -> None:
        """Start a hook. Its result is posted as an event."""
        runtime, action = self.runtime, hook.action
        if isinstance(action, ChangeDirectory | SetVariable):
            self.hook_ended(runtime.exec_context.apply_hook(action))
            self.runs.invalidate_plans()
        else:
            runtime.reap()  # so that a hook that checks for processes sees no zombies
            runtime.hooks.run(hook, runtime.exec_context.environment)

    def kill_hook(self) -> None:
        """Send SIGKILL to the running hook. A result is posted even if the hook survives."""
        self.runtime.hooks.kill()

    def hook_ended(self, event: HookFinished) -> None:
        """Queue the result of a finished hook."""
        self._supervisor.post(event)

    def defer_release(self, daemon_run: DaemonRun) -> None:
        """Release a run's resources after this event loop iteration."""
        self.runs.table.defer_release(daemon_run)

    # The configuration.

    def load_config(self, *, incremental: bool) -> None:
        """Start reading the configuration for `reload` or `apply`."""
        supervisor = self._supervisor
        self._reloader.start(supervisor.spec, supervisor.specs, applies=incremental)

    @property
    def has_pending_daemons(self) -> bool:
        """Whether the process outside the jail has sent a configuration to apply."""
        return self._jail_channel is not None and self._jail_channel.has_pending_daemons

    def activate_config(self, spec: MasterSpec, diff: ConfigDiff) -> Iterator[None]:
        """Apply a new configuration in short steps, yielding to the event loop between them."""
        attempt = self.runtime.attempt  # a failed step must not prevent the other steps
        if self._request_handler is not None:
            self._request_handler.on_loaded(spec, diff, self._reloader.messages)
            yield
        attempt(lambda: self.config.apply(spec))
        yield
        attempt(lambda: self.config.configure_logs(spec))
        yield
        attempt(lambda: self.interfaces.configure(spec))
        self.subsystems.configure(spec)

    # The process.

    def write_pidfiles(self, spec: MasterSpec, dropped: bool) -> None:
        """Write the master's pidfiles that are due before or after the privilege drop."""
        self.interfaces.write_pidfiles(
            (spec.pidfile2,) if dropped else (spec.pidfile, spec.safe_pidfile)
        )

    def drop_privileges(self, spec: MasterSpec) -> None:
        """Switch permanently to the configured user and capabilities."""
        self._prepare_for_clients()
        preload_before_drop(
            reads_config=self._jail_channel is None,
            has_control_socket=self.interfaces.has_control_socket,
        )
        self.config.drop_privileges(spec)

    def reopen_logs(self, rotate: bool) -> None:
        """Reopen or rotate the master's log file and the logger's files."""
        self.logs.reopen(rotate=rotate)

    def select_fifo(self, slot: int) -> None:
        """Switch to the master FIFO in the given slot."""
        self.interfaces.select_fifo(slot)

    def _prepare_for_clients(self) -> None:
        """Open the control socket and load the histories, both deferred during startup."""
        self.interfaces.open_control_socket()
        self.report.histories  # noqa: B018  # imports the history module

    def announce_ready(self) -> None:
        """Notify the waiting parent process that startup is complete."""
        from lowsuper.master.release import finish_startup

        finish_startup()
        # The notified process may immediately send a request or read the log.
        self._prepare_for_clients()
        self.log.flush()
        self.on_started()

    def finish(self, code: int) -> None:
        """Exit with this code once all queued events have been processed."""
        self._exit_code = code
