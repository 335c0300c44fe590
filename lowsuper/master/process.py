"""The master process: runs the event loop and performs the state machines' actions.

`MasterProcess` implements `core.supervisor.Effects` by delegating to the other modules of this
package. It makes no decisions about daemons.
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.core.errors import LowsuperError
from lowsuper.core.events import (
    DropPrivileges,
    HookEnded,
    KillDomain,
    LoadConfig,
    Signalled,
)
from lowsuper.core.hook import ChangeDirectory, SetVariable
from lowsuper.core.master import is_replacing
from lowsuper.core.pacing import Pacer
from lowsuper.linux import native
from lowsuper.linux.loop import READ, Loop, format_traceback
from lowsuper.master.access import Access
from lowsuper.master.configure import ConfigApplier, preload_before_drop
from lowsuper.master.daemons import Runs
from lowsuper.master.files import Files, Reloading
from lowsuper.master.logs import Logs
from lowsuper.master.report import Report
from lowsuper.master.runtime import Runtime, come_before_daemons, raise_file_limit
from lowsuper.master.subsystems import Subsystems
from lowsuper.process.killdomain import Domains

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from lowsuper.control.answers import MasterAnswers
    from lowsuper.control.instance import Claim
    from lowsuper.core.changes import Changes
    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonAction, DaemonEvent, MasterAction, MasterEvent
    from lowsuper.core.history import Chronicle
    from lowsuper.core.hook import Hook
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.core.units import Ns
    from lowsuper.jail.channel import Gate
    from lowsuper.legion.messages import View
    from lowsuper.log.master import Log
    from lowsuper.master.early import Early
    from lowsuper.master.reexec import Partner, Reexec
    from lowsuper.process.life import Life
    from lowsuper.process.plan import Limit
    from lowsuper.process.spawn import Spawner

AGAIN = 100_000_000  # after a failed attempt to kill a daemon
EXIT_FAILED = 125
PHASES = {"running": "ready", "ended": "stopping"}  # names reported to the service manager


class RefusalError(BaseException):
    """Stops the master. Derives from BaseException to bypass the handlers that log and continue."""

    def __init__(self, why: Exception) -> None:
        self.why = why


class MasterProcess:
    """Owns the master's components and runs its event loop. Call `bind` before `run`."""

    # Created on first use.
    _answers: MasterAnswers | None = None
    _reexec: Reexec | None = None
    partner: Partner | None = None  # the channel to lowsuper-init, which survives a re-exec

    def __init__(
        self,
        spec: MasterSpec,
        log: Log,
        files: Files | Gate,
        announce: Callable[[], None],
        *,
        spawner: Spawner | None = None,
        null_fd: int = -1,
        claim: Claim | None = None,
        limits: tuple[Limit, ...] | None = None,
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
        self._gate = gate = None if isinstance(files, Files) else files
        self.on_started, self.log, self.claim = announce, log, claim
        self._supervisor: Supervisor
        # called after an iteration that handled all events
        self.observer: Callable[[], None] | None = None
        self._pacer = Pacer()
        self._exit_code: int | None = None
        self.files = files
        self.rescues: list[Ns] = []  # times of re-execs caused by internal errors
        native.set_child_subreaper()
        come_before_daemons()
        limits = raise_file_limit() if limits is None else limits
        self.runtime = runtime = Runtime(
            log,
            self,
            lambda signal: self._supervisor.post(Signalled(signal)),
            spawner=spawner,
            null_fd=null_fd,
            limits=limits,
        )
        self.report = Report(log)
        self.say, self.say_stats = self.report.say, self.report.say_states
        self.domains = Domains(runtime.loop, runtime.spawner, runtime.children, log.put)
        runtime.wake_guard = self.domains.wake_guard
        self.access = Access(runtime, log, self, claim, spec)
        self.subsystems = Subsystems(self, runtime, claim)
        self.logs = Logs(
            runtime,
            log,
            lambda daemon: self.runs.preparer.uid_of(daemon),  # noqa: PLW0108
            is_jailed=gate is not None,
        )
        self.runs: Runs = Runs(
            runtime,
            self.domains,
            self.logs,
            claim,
            get_spec=lambda: self.spec,
            legion_deadline=self.subsystems.legion_deadline,
            legion_environment=self.subsystems.legion_environment,
            post=self.post_daemon,
            log_line=log.put,
            log_event=self.report.say,
            on_status=self.told_status,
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
        self._reloading = Reloading(
            runtime.loop,
            log,
            self.access,
            files,
            accept=self.config.prepare_reload,
            take=lambda spec, applies: self._supervisor.take(spec, applies=applies),
        )
        self.preview, self.cancel_load = self._reloading.preview, self._reloading.cancel
        self.tail, self.follow = self.logs.tail, self.logs.follow

    def begin(self, spec: MasterSpec, early: Early | None) -> None:
        """Apply the initial configuration. `early` holds the daemons started by lowsuper-init.

        Raises:
            LowsuperError: A resource is unavailable, or another master runs this configuration.
        """
        runtime, log, gate = self.runtime, self.log, self._gate
        if early is not None:
            early.join(self.domains, self.logs, runtime.children, log.put)
            self.runs.starter.early = early
        self.config.apply(spec)
        self.domains.begin(spec, None if early is None else early.tree)
        try:
            if self.config.has_final_user(spec):
                self.runs.smart.open_records(spec)
                self.config.use_logs(spec)
            self.access.begin(spec)
            self.subsystems.serve_stats(spec)
        except Exception:
            runtime.attempt(self.domains.close)
            self.access.withdraw()
            raise
        if gate is not None:
            gate.server = self.access.serve
            runtime.loop.watch(gate.fd, READ, gate.take, orders=True)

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
    def loop(self) -> Loop:
        """The event loop."""
        return self.runtime.loop

    @property
    def chronicles(self) -> dict[str, Chronicle]:
        """The history of each daemon, by name."""
        return self.report.chronicles

    @property
    def instance_name(self) -> str:
        """The instance name by which clients address this master."""
        return self._supervisor.spec.name if self.claim is None else self.claim.name

    def make_answers(self) -> MasterAnswers:
        """Create the handler for control requests."""
        from lowsuper.control.answers import MasterAnswers

        owner = self._gate or self.claim
        assert owner is not None, "a client requires a control socket or a jail channel"
        outside = 0 if self._gate is None else self._gate.pid
        self._answers = MasterAnswers(
            self.loop, self._supervisor, self, name=owner.name, outside=outside
        )
        self.report.listener = self._answers.noted
        return self._answers

    # Re-exec: see `master.reexec`.

    def become_installed(self, tell: Callable[[str], None]) -> None:
        """Request a re-exec into the installed release, which then responds to the client.

        The callback receives the reason if the re-exec is cancelled later.

        Raises:
            LowsuperError: This master does not support re-exec.
        """
        self._make_reexec().begin(tell)

    def _make_reexec(self) -> Reexec:
        if self._reexec is None:
            if self._gate is not None:  # `master.reexec` cannot be imported in a jail
                raise LowsuperError("cannot re-execute a master in a jail")
            from lowsuper.master.reexec import Reexec

            self._reexec = Reexec(self, self._supervisor)
        return self._reexec

    def _survive(self) -> None:
        """Re-execute after a failure of the event loop. Returns only if that is impossible."""
        self._supervisor.settle()
        try:
            self._make_reexec().become_at_once(self.rescues)
        except (LowsuperError, OSError) as error:
            self.say_line(f"cannot recover by re-executing: {error}")

    # The event loop.

    def run(self) -> int:
        """Run the event loop until the master has stopped, and return the exit code.

        Raises:
            LowsuperError: Dropping privileges failed. All resources have been released.
        """
        supervisor, self.runtime.survive = self._supervisor, self._survive
        try:
            self._settle()
            self.runtime.attempt(self.access.open_control_socket)
            self._end_turn()
            while self._exit_code is None or not supervisor.is_settled:
                self._run_turn()
        except RefusalError as refusal:
            self._close(EXIT_FAILED)
            raise refusal.why from None
        code = self._exit_code or (EXIT_FAILED if self.runtime.failures else 0)
        self._close(code)
        return code

    def _run_turn(self) -> None:
        self.runtime.run_turn(self._settle, sleeps=self._supervisor.is_settled)
        self._settle()  # handles leftover events even if no callback ran
        self._end_turn()

    def _settle(self) -> None:
        """Process queued events within this iteration's time budget.

        The budget keeps the master responsive while it starts thousands of daemons.
        """
        # No budget with legions: the report to the agent must include daemons that are about to
        # start.
        end = self._pacer.deadline(monotonic_ns()) if self.subsystems.legions is None else None
        self.runtime.attempt(lambda: self._supervisor.settle(end))

    def _end_turn(self) -> None:
        """Do an iteration's deferred work, such as releasing runs and flushing the log."""
        attempt, supervisor = self.runtime.attempt, self._supervisor
        self._pacer.end_turn(
            monotonic_ns(),
            is_settled=supervisor.is_settled,
            posted=supervisor.posted,
            daemons=len(supervisor.states),
        )
        self.loop.max_timers = self._pacer.max_timers
        if supervisor.is_settled:  # queued events may still refer to finished runs
            if self.observer is not None:
                attempt(self.observer)
            attempt(self.runs.table.release_batch)
            if not is_replacing(supervisor.master):
                self.runs.table.reserve.release()
        phase = self._supervisor.master.phase
        if not self._supervisor.master.loading:  # otherwise keep the "reloading" status
            attempt(lambda: self.access.tell(PHASES.get(phase, phase)))
        self.subsystems.end_turn()
        attempt(self.logs.end_turn)

    def _close(self, code: int) -> None:
        attempt = self.runtime.attempt
        self.subsystems.close(self._run_turn)
        if self._reexec is not None:
            attempt(self._reexec.close)
        attempt(self.runs.close)
        self.access.withdraw()
        self.subsystems.close_stats()
        state = self._supervisor.master
        # Stop the tee first, because it runs in a cgroup that is removed next.
        attempt(lambda: self.logs.end_tee(state.asked + state.impatient))
        attempt(self.domains.close)
        if self._gate is not None:
            self._gate.server = None
        self.access.close(code)
        attempt(self.logs.close)
        self.runtime.close()

    def now(self) -> Ns:
        """Return CLOCK_MONOTONIC in nanoseconds."""
        return monotonic_ns()

    def hold_lines(self, *, is_held: bool) -> None:
        """Start holding back log lines, or write the lines held so far."""
        self.log.hold(is_held=is_held)

    def say_line(self, line: str) -> None:
        """Write a line to the log."""
        self.log.put(line)

    def failed(
        self, name: str | None, action: DaemonAction | MasterAction, error: Exception
    ) -> None:
        """Handle an unexpected error in a daemon's action, or the master's if `name` is None."""
        if isinstance(action, DropPrivileges):
            raise RefusalError(error)
        what = f"{name or 'master'}: {type(action).__name__}"
        line = f"{what}: internal error; continuing: {format_traceback(error)}"
        self.say_line(line)
        if isinstance(action, LoadConfig) and self._answers is not None:
            self._answers.loaded(None, None, [line])  # clients are waiting for the result
        if name is not None and isinstance(action, KillDomain):
            run, at = action.run, self.now() + AGAIN
            self.loop.set_timer(f"kill\0{name}", at, lambda: self.runs.kill(name, run))

    # Daemons.

    def post_daemon(self, name: str, event: DaemonEvent) -> None:
        """Queue an event for a daemon's state machine."""
        self._supervisor.post_daemon(name, event)

    def told_status(self, name: str) -> None:
        """Notify observers that a daemon has sent a new status text."""
        state = self._supervisor.states.get(name)
        if state is not None:
            self.moved(name, state)

    def moved(self, name: str, state: State) -> None:
        """Notify the master's components that a daemon has changed state."""
        if self._answers is not None:
            self._answers.moved(name, state)
        self.runs.moved(name, state)
        self.subsystems.moved(name, state)

    def post_master(self, event: MasterEvent) -> None:
        """Queue an event for the master state machine."""
        self._supervisor.post(event)

    def rename(self, name: str, new: str) -> None:
        """Move a daemon's current run to a new name, along with the run's history."""
        self.runs.rename(name, new)
        self.report.part(name, new)

    def forgot(self, name: str) -> None:
        """Discard the history of a removed daemon, and notify the request handler."""
        self.report.forget(name)
        if self._answers is not None:
            self._answers.forgot(name)

    # Optional features: see `master.subsystems`.

    def next_run(self, name: str) -> Ns | None:
        """Return the CLOCK_REALTIME time of a daemon's next scheduled run, or None."""
        return self.subsystems.next_run(name)

    @property
    def legions(self) -> Mapping[str, View]:
        """This node's view of each legion, by name."""
        legions = self.subsystems.legions
        return {} if legions is None else legions.views

    # Hooks.

    def run_hook(self, hook: Hook) -> None:
        """Start a hook. Its result is posted as an event."""
        runtime, deed = self.runtime, hook.deed
        if isinstance(deed, ChangeDirectory | SetVariable):
            self.hook_ended(runtime.surroundings.change(deed))
            self.runs.forget_plans()
        else:
            runtime.reap()  # so that a hook that checks for processes sees no zombies
            runtime.hooks.run(hook, runtime.surroundings.environment)

    def kill_hook(self) -> None:
        """Send SIGKILL to the running hook. A result is posted even if the hook survives."""
        self.runtime.hooks.kill()

    def hook_ended(self, event: HookEnded) -> None:
        """Queue the result of a finished hook."""
        self._supervisor.post(event)

    def put_over(self, life: Life) -> None:
        """Release a run's resources after this event loop iteration."""
        self.runs.table.defer_release(life)

    # The configuration.

    def load(self, *, applies: bool) -> None:
        """Start reading the configuration for `reload` or `apply`."""
        supervisor = self._supervisor
        self._reloading.begin(supervisor.spec, supervisor.specs, applies=applies)

    @property
    def is_offered(self) -> bool:
        """Whether the process outside the jail has sent a configuration to apply."""
        return self._gate is not None and self._gate.is_offered

    def use(self, spec: MasterSpec, differs: Changes) -> Iterator[None]:
        """Apply a new configuration in short steps, yielding to the event loop between them."""
        attempt = self.runtime.attempt  # a failed step must not prevent the other steps
        if self._answers is not None:
            self._answers.loaded(spec, differs, self._reloading.said)
            yield
        attempt(lambda: self.config.apply(spec))
        yield
        attempt(lambda: self.config.use_logs(spec))
        yield
        attempt(lambda: self.access.use(spec))
        self.subsystems.use(spec)

    # The process.

    def write_pidfiles(self, spec: MasterSpec, dropped: bool) -> None:
        """Write the master's pidfiles that are due before or after the privilege drop."""
        self.access.write_pidfiles(
            (spec.pidfile2,) if dropped else (spec.pidfile, spec.safe_pidfile)
        )

    def drop_privileges(self, spec: MasterSpec) -> None:
        """Switch permanently to the configured user and capabilities."""
        self._prepare_for_clients()
        preload_before_drop(
            reads_config=self._gate is None, has_control_socket=self.access.has_control_socket
        )
        self.config.drop_privileges(spec)

    def reopen_logs(self, rotate: bool) -> None:
        """Reopen or rotate the master's log file and the logger's files."""
        self.logs.reopen(rotate=rotate)

    def select_fifo(self, slot: int) -> None:
        """Switch to the master FIFO in the given slot."""
        self.access.select_fifo(slot)

    def _prepare_for_clients(self) -> None:
        """Open the control socket and load the histories, both deferred during startup."""
        self.access.open_control_socket()
        self.report.chronicles  # noqa: B018  # imports the history module

    def announce(self) -> None:
        """Notify the waiting parent process that startup is complete."""
        from lowsuper.master.release import settle

        settle()
        # The notified process may immediately send a request or read the log.
        self._prepare_for_clients()
        self.log.flush()
        self.on_started()

    def finish(self, code: int) -> None:
        """Exit with this code once all queued events have been processed."""
        self._exit_code = code
