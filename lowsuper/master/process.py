"""The master: performs what the supervisor's machines ask for, and brings events back.

It implements `core.supervisor.Effects` with the rooms and modules beside this one, each of which
owns one subject, and holds what belongs to the process itself: its turns, its configuration, its
privileges. It decides nothing about a daemon.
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

AGAIN = 100_000_000  # after a daemon could not be killed
EXIT_FAILED = 125
PHASES = {"running": "ready", "ended": "stopping"}  # as a service manager calls them


class RefusalError(BaseException):
    """The master must not go on: nothing that takes errors as they come takes this one."""

    def __init__(self, why: Exception) -> None:
        """Say why."""
        self.why = why


class MasterProcess:
    """Performs actions. Call `bind` before `run`."""

    # Until there is a need for them:
    _answers: MasterAnswers | None = None
    _reexec: Reexec | None = None
    partner: Partner | None = None  # a process that speaks to this one, whatever program it is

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
        """Create the parts; `begin` or `master.restore` configures them.

        Args:
            spec: the configuration to begin with.
            log: where lines go; closed by `run`.
            files: the configuration, to be read again; in a jail, where clients come in who were
                let into it, and who has the files outside.
            announce: called once when every daemon was started.
            spawner: where the helper program is out of reach by now; else one is made.
            null_fd: /dev/null, which a jail may not have; -1: to be opened here.
            claim: what makes it the only master of its kind; None: others take care of that.
            limits: the original resource limits, if an earlier program has raised them.

        Raises:
            LowsuperError: this machine lacks something.
        """
        self._gate = gate = None if isinstance(files, Files) else files
        self.on_started, self.log, self.claim = announce, log, claim
        self._supervisor: Supervisor
        self.observer: Callable[[], None] | None = None  # called when all was done in a turn
        self._pacer = Pacer()
        self._exit_code: int | None = None
        self.files = files
        self.rescues: list[Ns] = []  # when it re-executed itself after an internal error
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
        """Prepare the first start. `early` has the daemons that lowsuper-init has started.

        Raises:
            LowsuperError: the host lacks something, or another master runs this configuration.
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

    # What others ask of it.

    @property
    def spec(self) -> MasterSpec:
        """The configuration."""
        return self._supervisor.spec

    @property
    def loop(self) -> Loop:
        """What calls back."""
        return self.runtime.loop

    @property
    def chronicles(self) -> dict[str, Chronicle]:
        """What has become of each daemon."""
        return self.report.chronicles

    @property
    def instance_name(self) -> str:
        """The name by which others find this master."""
        return self._supervisor.spec.name if self.claim is None else self.claim.name

    def make_answers(self) -> MasterAnswers:
        """Return what clients are answered."""
        from lowsuper.control.answers import MasterAnswers

        owner = self._gate or self.claim
        assert owner is not None, "somebody has let the client in"
        outside = 0 if self._gate is None else self._gate.pid
        self._answers = MasterAnswers(
            self.loop, self._supervisor, self, name=owner.name, outside=outside
        )
        self.report.listener = self._answers.noted
        return self._answers

    # Another program takes the place of this one: see `master.reexec`.

    def become_installed(self, tell: Callable[[str], None]) -> None:
        """Become the program that is installed now; this process answers its clients then.

        Args:
            tell: gets why it stays what it is.

        Raises:
            LowsuperError: that is clear at once.
        """
        self._make_reexec().begin(tell)

    def _make_reexec(self) -> Reexec:
        if self._reexec is None:
            if self._gate is not None:  # the module cannot be imported there
                raise LowsuperError("cannot re-execute a master in a jail")
            from lowsuper.master.reexec import Reexec

            self._reexec = Reexec(self, self._supervisor)
        return self._reexec

    def _survive(self) -> None:
        """Go on as another program, since the loop of this one has failed; or return."""
        self._supervisor.settle()
        try:
            self._make_reexec().become_at_once(self.rescues)
        except (LowsuperError, OSError) as error:
            self.say_line(f"it cannot go on as a new program: {error}")

    # Turns.

    def run(self) -> int:
        """Run until the master has finished; return the exit code.

        Raises:
            LowsuperError: it cannot become the user that it has to be. All is closed.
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
        self._settle()  # of what was left, if nothing else has happened
        self._end_turn()

    def _settle(self) -> None:
        """Handle what was posted, for as long as a turn may take.

        To start a thousand daemons takes a while, and others want to be heard meanwhile.
        """
        # What the agent is told of a legion's daemons includes those that are to be started.
        end = self._pacer.deadline(monotonic_ns()) if self.subsystems.legions is None else None
        self.runtime.attempt(lambda: self._supervisor.settle(end))

    def _end_turn(self) -> None:
        """Do what nobody waits for: close what is over, write the lines."""
        attempt, supervisor = self.runtime.attempt, self._supervisor
        self._pacer.end_turn(
            monotonic_ns(),
            is_settled=supervisor.is_settled,
            posted=supervisor.posted,
            daemons=len(supervisor.states),
        )
        self.loop.max_timers = self._pacer.max_timers
        if supervisor.is_settled:  # else what is known of it may still be wanted
            if self.observer is not None:
                attempt(self.observer)
            attempt(self.runs.table.release_batch)
            if not is_replacing(supervisor.master):
                self.runs.table.reserve.release()
        phase = self._supervisor.master.phase
        if not self._supervisor.master.loading:  # which was told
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
        attempt(
            lambda: self.logs.end_tee(state.asked + state.impatient)
        )  # it is in our cgroup, too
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
        """Tell the operator nothing for now, or what was kept back: see `Log.hold`."""
        self.log.hold(is_held=is_held)

    def say_line(self, line: str) -> None:
        """Tell the operator something that no machine has decided."""
        self.log.put(line)

    def failed(
        self, name: str | None, action: DaemonAction | MasterAction, error: Exception
    ) -> None:
        """Tell of an error that an action of a daemon, or our own, has not foreseen."""
        if isinstance(action, DropPrivileges):
            raise RefusalError(error)
        what = f"{name or 'master'}: {type(action).__name__}"
        line = f"{what} has failed, the rest goes on: {format_traceback(error)}"
        self.say_line(line)
        if isinstance(action, LoadConfig) and self._answers is not None:
            self._answers.loaded(None, None, [line])  # for which clients wait
        if name is not None and isinstance(action, KillDomain):
            run, at = action.run, self.now() + AGAIN
            self.loop.set_timer(f"kill\0{name}", at, lambda: self.runs.kill(name, run))

    # Daemons.

    def post_daemon(self, name: str, event: DaemonEvent) -> None:
        """Queue an event for the machine of a daemon."""
        self._supervisor.post_daemon(name, event)

    def told_status(self, name: str) -> None:
        """Take note that a daemon has told another status of itself."""
        state = self._supervisor.states.get(name)
        if state is not None:
            self.moved(name, state)

    def moved(self, name: str, state: State) -> None:
        """Take note that a daemon is in another state now."""
        if self._answers is not None:
            self._answers.moved(name, state)
        self.runs.moved(name, state)
        self.subsystems.moved(name, state)

    def post_master(self, event: MasterEvent) -> None:
        """Queue an event for the master machine."""
        self._supervisor.post(event)

    def rename(self, name: str, new: str) -> None:
        """Let what runs of a daemon have another name from now on."""
        self.runs.rename(name, new)
        self.report.part(name, new)

    def forgot(self, name: str) -> None:
        """Take note that there is no such daemon any more."""
        self.report.forget(name)
        if self._answers is not None:
            self._answers.forgot(name)

    # What not every configuration needs: see `master.subsystems`.

    def next_run(self, name: str) -> Ns | None:
        """Return when a daemon runs next, CLOCK_REALTIME; None: at no certain time."""
        return self.subsystems.next_run(name)

    @property
    def legions(self) -> Mapping[str, View]:
        """What is known of each legion."""
        legions = self.subsystems.legions
        return {} if legions is None else legions.views

    # Hooks.

    def run_hook(self, hook: Hook) -> None:
        """Run a hook; HookEnded follows."""
        runtime, deed = self.runtime, hook.deed
        if isinstance(deed, ChangeDirectory | SetVariable):
            self.hook_ended(runtime.surroundings.change(deed))
            self.runs.forget_plans()
        else:
            runtime.reap()  # a hook that looks for what has ended finds no zombie of ours
            runtime.hooks.run(hook, runtime.surroundings.environment)

    def kill_hook(self) -> None:
        """SIGKILL the running hook; HookEnded follows whatever it does."""
        self.runtime.hooks.kill()

    def hook_ended(self, event: HookEnded) -> None:
        """Take the end of a hook."""
        self._supervisor.post(event)

    def put_over(self, life: Life) -> None:
        """Release a life after this turn."""
        self.runs.table.defer_release(life)

    # The configuration.

    def load(self, *, applies: bool) -> None:
        """Begin to read the files again, to apply them or all anew; `Supervisor.take` follows."""
        supervisor = self._supervisor
        self._reloading.begin(supervisor.spec, supervisor.specs, applies=applies)

    @property
    def is_offered(self) -> bool:
        """Whether there are daemons to apply, in a jail."""
        return self._gate is not None and self._gate.is_offered

    def use(self, spec: MasterSpec, differs: Changes) -> Iterator[None]:
        """Adopt a new configuration: identities, environment, directory, logs, watched files.

        Args:
            spec: the configuration.
            differs: from the one in force.

        Returns:
            Slices of that work, none of which takes long.
        """
        attempt = self.runtime.attempt  # what cannot be had leaves the rest as it shall be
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
        """Write the pidfiles for before or after the drop of privileges."""
        self.access.write_pidfiles(
            (spec.pidfile2,) if dropped else (spec.pidfile, spec.safe_pidfile)
        )

    def drop_privileges(self, spec: MasterSpec) -> None:
        """Become the configured user for good."""
        self._prepare_for_clients()
        preload_before_drop(
            reads_config=self._gate is None, has_control_socket=self.access.has_control_socket
        )
        self.config.drop_privileges(spec)

    def reopen_logs(self, rotate: bool) -> None:
        """Open the log file again, and those that the log process writes."""
        self.logs.reopen(rotate=rotate)

    def select_fifo(self, slot: int) -> None:
        """Listen to another master FIFO."""
        self.access.select_fifo(slot)

    def _prepare_for_clients(self) -> None:
        """Have what they want first thing, for which no daemon had to wait."""
        self.access.open_control_socket()
        self.report.chronicles  # noqa: B018  # imports what they are made of

    def announce(self) -> None:
        """Tell whoever waits for the start."""
        from lowsuper.master.release import settle

        settle()
        # Who waits may ask, or look at the log, first thing.
        self._prepare_for_clients()
        self.log.flush()
        self.on_started()

    def finish(self, code: int) -> None:
        """End after this turn."""
        self._exit_code = code
