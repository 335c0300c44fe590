"""The event dispatcher that connects the state machines to the operating system.

`Supervisor` holds the states of the master and the daemons, routes each event to its state machine,
and performs the resulting actions in order through `Effects`. Policy decisions belong in the state
machines. `tests/sim` runs the same class against a simulated system.
"""

from __future__ import annotations

from lowsuper.core import daemon as machine
from lowsuper.core import master
from lowsuper.core.errors import assert_never
from lowsuper.core.events import (
    Announce,
    Applied,
    Asked,
    AwaitReady,
    CancelLoad,
    CancelTimer,
    Check,
    DaemonConcluded,
    DaemonDown,
    DaemonEnded,
    DaemonMoved,
    DaemonSettled,
    DaemonWaits,
    DropPrivileges,
    Expel,
    FifoByte,
    Finish,
    Forget,
    HookEnded,
    KillDomain,
    KillHook,
    Leave,
    LoadConfig,
    Loaded,
    LoadRefused,
    Look,
    Name,
    NotNamed,
    Rechecked,
    Reload,
    ReopenLogs,
    RunHook,
    Say,
    SayStats,
    SelectFifo,
    SetAside,
    SetTimer,
    Signal,
    Signalled,
    Spawn,
    SpawnFailed,
    Start,
    Tell,
    TellAll,
    Unname,
    Unseen,
    WritePidfiles,
)
from lowsuper.core.model import differs_in_health
from lowsuper.core.record import Record
from lowsuper.core.units import SIGINT, SIGQUIT, SIGTERM

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections import deque
    from collections.abc import Iterable, Iterator, Mapping
    from typing import Protocol

    from lowsuper.core.changes import Changes
    from lowsuper.core.daemon import State
    from lowsuper.core.events import (
        Absent,
        DaemonAction,
        DaemonEvent,
        Found,
        HeldBy,
        MasterAction,
        MasterEvent,
    )
    from lowsuper.core.hook import Hook
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.units import Ns, RunId

    # A queued event and its recipient: a daemon name, or None for the master or the supervisor.
    Item = tuple[str | None, "DaemonEvent | MasterEvent | ConfigRead"]

    class Runs(Protocol):
        """Operations on daemon processes. Asynchronous results arrive as events."""

        def spawn(self, spec: DaemonSpec, run: RunId) -> SpawnFailed | None:
            """Start a daemon's program. Return an immediate failure; other results are events."""

        def signal(
            self, name: str, run: RunId, signal: int, *, group: bool = True, wakes: bool = False
        ) -> None:
            """Signal a daemon's main process or, if that has exited, its remaining processes.

            `group` includes the process group. `send_cont` also sends SIGCONT, in case the
            processes are suspended.
            """

        def await_ready(self, spec: DaemonSpec, run: RunId) -> None:
            """Monitor readiness until the state changes, posting NotReady and Ready events."""

        def check(self, spec: DaemonSpec, run: RunId, at: Ns) -> None:
            """Schedule a health check. HealthCheckResult follows unless the state changes."""

        def kill(self, name: str, run: RunId) -> None:
            """Send SIGKILL to all processes of a daemon."""

        def look(self, spec: DaemonSpec, run: RunId) -> Found | Absent | Unseen | HeldBy:
            """Check whether a smart daemon is running and, if so, start watching it."""

        def name(self, spec: DaemonSpec, run: RunId) -> Found | NotNamed:
            """Write the pidfile on behalf of a running daemon."""

        def unname(self, spec: DaemonSpec, run: RunId) -> None:
            """Remove the file created by `write_pidfile`, unless it has been replaced."""

        def leave(self, spec: DaemonSpec, run: RunId) -> None:
            """Stop watching a smart daemon and unlock its pidfile."""

        def set_timer(self, name: str, run: RunId, at: Ns) -> None:
            """Set the daemon's timer, replacing any earlier deadline."""

        def cancel_timer(self, name: str) -> None:
            """Cancel the daemon's timer."""

    class Effects(Protocol):
        """The side effects available to the supervisor. Asynchronous results are events."""

        @property
        def runs(self) -> Runs:
            """The operations on daemon processes."""

        def now(self) -> Ns:
            """Return CLOCK_MONOTONIC in nanoseconds."""

        def moved(self, name: str, state: State) -> None:
            """Handle a change of a daemon's state."""

        def rename(self, name: str, new: str) -> None:
            """Transfer a daemon's running processes to a new name."""

        def forgot(self, name: str) -> None:
            """Release the resources of a daemon that has been removed."""

        def say(self, note: Note) -> None:
            """Write an event to the log."""

        def say_stats(self, states: Mapping[str, State]) -> None:
            """Log the state of every daemon."""

        def failed(
            self, name: str | None, action: DaemonAction | MasterAction, error: Exception
        ) -> None:
            """Log an unexpected error from an action, or raise it if it is fatal.

            `name` is the affected daemon, or None for an action of the master.
            """

        def run_hook(self, hook: Hook) -> None:
            """Run a hook; HookFinished follows."""

        def kill_hook(self) -> None:
            """Send SIGKILL to the running hook; HookFinished always follows."""

        def load(self, *, applies: bool) -> None:
            """Start rereading the configuration, for an apply if `incremental` is true.

            The result goes to `Supervisor.post_config`, with daemon names assigned by `keep_names`.
            """

        def cancel_load(self) -> None:
            """Cancel the pending `load_config`; no result is posted."""

        def use(self, spec: MasterSpec, differs: Changes) -> Iterator[None]:
            """Switch to a new configuration's environment, directory, logs and watched files.

            The returned iterator performs the work in short steps.
            """

        def write_pidfiles(self, spec: MasterSpec, dropped: bool) -> None:
            """Write the master's pidfiles that are due before or after dropping privileges."""

        def drop_privileges(self, spec: MasterSpec) -> None:
            """Switch permanently to the configured user."""

        def reopen_logs(self, rotate: bool) -> None:
            """Reopen the log file, rotating it first if `rotate` is true."""

        def select_fifo(self, slot: int) -> None:
            """Switch to the master FIFO in the given slot."""

        def announce(self) -> None:
            """Notify the parent process or service manager that startup is complete."""

        def finish(self, code: int) -> None:
            """Clean up, and exit with `code` after this event loop iteration."""
else:
    from _collections import deque  # avoids the cost of importing `collections`


EINVAL = 22


MASTER = ""
"""The name of the master's timer, which cannot be the name of a daemon."""


class ConfigRead(Record):
    """A validated new configuration that is queued for activation."""

    spec: MasterSpec
    applies: bool


class Daemon:
    """A daemon's state and the specification it was last started with."""

    __slots__ = ("spec", "state")

    def __init__(self, spec: DaemonSpec) -> None:
        self.spec = spec
        self.state: State = machine.Down()


class Supervisor:
    """Routes events to the state machines and performs their actions.

    Queue events with `post` or `post_daemon`, then call `process_events`.
    """

    def __init__(self, spec: MasterSpec, effects: Effects) -> None:
        """Create a supervisor with all daemons down; post a Boot event to start them."""
        self._effects = effects
        self._daemons: dict[str, Daemon] = {}
        self._states: dict[str, State] = {}
        self._specs: dict[str, DaemonSpec] = {}
        self._queue: deque[Item] = deque()
        self._inner: deque[Item] = deque()
        self._adopting: Iterator[None] | None = None  # activation of a new configuration
        self._is_ending = False  # a shutdown request has been queued
        self._late: list[str] = []  # starts skipped because of that request
        self._moved = False
        self._tells = False  # a DaemonStateChanged event is queued
        self.posted = 0  # total number of events queued by `post` and `post_daemon`
        self.master = master.Master()
        self._place(spec)

    @property
    def states(self) -> Mapping[str, State]:
        """The state of every daemon by name, in file order; read only."""
        return self._states

    @property
    def specs(self) -> Mapping[str, DaemonSpec]:
        """The specification that each daemon was last started with, by name; read only."""
        return self._specs

    @property
    def is_settled(self) -> bool:
        """Whether all queued events and their consequences have been handled."""
        return not (self._queue or self._inner or self._adopting)

    def resume(self, state: master.Master, daemons: Iterable[tuple[DaemonSpec, State]]) -> None:
        """Restore the states saved before a re-exec, without performing any action.

        Args:
            daemons: Each daemon's last started specification and its state, in file order.
        """
        self.master = state
        for spec, there in daemons:
            daemon = self._daemons.setdefault(spec.name, Daemon(spec))
            daemon.spec, daemon.state = spec, there
        self._states = {name: daemon.state for name, daemon in self._daemons.items()}
        self._specs = {name: daemon.spec for name, daemon in self._daemons.items()}

    def has_any_of(self, legion: str) -> bool:
        """Return whether any daemon of a legion may still have processes."""
        return any(
            daemon.spec.legion == legion and not master.is_idle(daemon.state)
            for daemon in self._daemons.values()
        )

    def legion_of(self, name: str) -> str | None:
        """Return a daemon's legion, or None if it has none."""
        return self._daemons[name].spec.legion

    def post(self, event: MasterEvent) -> None:
        """Queue an event for the master state machine."""
        self.posted += 1
        self._queue.append((None, event))
        self._is_ending = self._is_ending or _ends(self.spec, event)

    def post_daemon(self, name: str, event: DaemonEvent) -> None:
        """Queue an event for a daemon. The event is dropped if the daemon no longer exists."""
        self.posted += 1
        self._queue.append((name or None, event))

    def settle(self, until: Ns | None = None) -> None:
        """Handle queued events, completing all consequences of each before the next.

        Args:
            until: The time at which to leave the rest for the next call; None for no limit.
        """
        queue, inner = self._queue, self._inner
        while (self._adopting or inner or queue) and (until is None or self._effects.now() < until):
            if self._adopting is not None:
                self._go_on_adopting()
                continue
            name, event = (inner or queue).popleft()
            if type(event) is ConfigRead:
                if self.master.loading:  # otherwise a shutdown has just begun
                    self._adopting = self._adopt(event.spec, applies=event.applies)
            elif name is None:
                self._step_master(event)  # type: ignore[arg-type]  # the queue holds both kinds
            elif (daemon := self._daemons.get(name)) is None:
                continue
            elif type(event) is Start and self._is_ending and master.is_idle(daemon.state):
                self._late.append(name)  # do not delay the shutdown with further starts
            else:
                self._step_daemon(name, daemon, event)  # type: ignore[arg-type]

    def _place(self, spec: MasterSpec) -> None:
        """Install a configuration. Removed daemons are kept until they are down."""
        self.spec = spec
        self._wanted = {daemon.name: daemon for daemon in spec.daemons}
        _import_decisions(spec)
        rest = [daemon for name, daemon in self._daemons.items() if name not in self._wanted]
        placed = {
            name: self._daemons.get(name) or Daemon(wanted) for name, wanted in self._wanted.items()
        }
        self._daemons = placed | {daemon.spec.name: daemon for daemon in rest}
        for name, daemon in placed.items():
            self._renew(name, daemon)
        self._states = {name: daemon.state for name, daemon in self._daemons.items()}
        self._specs = {name: daemon.spec for name, daemon in self._daemons.items()}

    def _renew(self, name: str, daemon: Daemon) -> None:
        """Switch an inactive daemon to its newly configured specification.

        An active daemon keeps the specification it was started with, unless only its health check
        settings have changed.
        """
        wanted = self._wanted.get(name)
        if wanted is None or wanted is daemon.spec:
            return
        if master.is_idle(daemon.state):
            daemon.spec = self._specs[name] = wanted
        elif differs_in_health(daemon.spec, wanted):
            daemon.spec = self._specs[name] = wanted
            self._inner.append((name, Rechecked()))

    def _step_daemon(self, name: str, daemon: Daemon, event: DaemonEvent) -> None:
        state, actions = machine.step(daemon.spec, daemon.state, event, self._effects.now())
        if state is not daemon.state:
            daemon.state = self._states[name] = state
            self._effects.moved(name, state)
            if master.awaits_moves(self.master):
                self._tell_moves()
        for action in actions:
            try:
                self._perform_daemon(name, daemon.spec, action)
            except Exception as error:  # one daemon's error must not affect the others
                self._effects.failed(name, action, error)
                answer = _excuse_daemon(action, error)
                if answer is not None:
                    self._inner.append((name, answer))
        if type(state) is machine.Down:
            self._renew(name, daemon)

    def _tell_moves(self) -> None:
        """Queue DaemonStateChanged, to be handled once the current event is complete."""
        if not self._tells:
            self._tells = True
            self._queue.appendleft((None, DaemonMoved()))

    def _perform_daemon(  # noqa: C901, PLR0912
        self, name: str, spec: DaemonSpec, action: DaemonAction
    ) -> None:
        effects, runs = self._effects, self._effects.runs
        match action:
            case Spawn(run=run):
                failure = runs.spawn(spec, run)
                if failure is not None:
                    self._inner.append((name, failure))
            case SetTimer(run=run, at=at):
                runs.set_timer(name, run, at)
            case CancelTimer():
                runs.cancel_timer(name)
            case Say(note=note):
                effects.say(note)
            case DaemonSettled(ok=ok, first=first):
                self._inner.append((None, DaemonSettled(name, ok, first)))
            case Signal(run=run, signal=signal, group=group, wakes=wakes):
                runs.signal(name, run, signal, group=group, wakes=wakes)
            case AwaitReady(run=run):
                runs.await_ready(spec, run)
            case Check(run=run, at=at):
                runs.check(spec, run, at)
            case KillDomain(run=run):
                runs.kill(name, run)
            case Look() | Name() | Unname() | Leave():
                self._perform_smart(name, spec, action)
            case DaemonWaits():
                self._inner.append((None, DaemonWaits(name)))
            case DaemonDown(abandoned=abandoned):
                self._inner.append((None, DaemonDown(name, abandoned)))
            case DaemonConcluded(failed=failed, status=status):
                self._inner.append((None, DaemonConcluded(name, failed, status)))
            case DaemonEnded(status=status):
                self._inner.append((None, DaemonEnded(name, status)))
            case _:
                assert_never(action)

    def _perform_smart(
        self, name: str, spec: DaemonSpec, action: Look | Name | Unname | Leave
    ) -> None:
        """Perform an action on a smart daemon's pidfile."""
        runs = self._effects.runs
        match action:
            case Look(run=run):
                self._inner.append((name, runs.look(spec, run)))
            case Name(run=run):
                self._inner.append((name, runs.name(spec, run)))
            case Unname(run=run):
                runs.unname(spec, run)
            case Leave(run=run):
                runs.leave(spec, run)
            case _:
                assert_never(action)

    def _step_master(self, event: MasterEvent) -> None:
        if type(event) is DaemonMoved:
            self._tells = False
        now = self._effects.now()
        self.master, actions = master.step(self.spec, self.master, event, self._states, now)
        for action in actions:
            try:
                self._perform_master(action)
            except Exception as error:  # a failed action must not skip the remaining ones
                self._effects.failed(None, action, error)
                answer = _excuse_master(action, error)
                if answer is not None:
                    self._inner.append((None, answer))
        if master.awaits_moves(self.master) and master.has_told(actions):
            self._tell_moves()
        if self._late and self.master.phase == master.STOPPING:
            late, self._late = self._late, []
            self._inner.extend((None, DaemonDown(name)) for name in late)

    def _perform_master(self, action: MasterAction) -> None:  # noqa: C901
        effects = self._effects
        match action:
            case Tell(name=name, event=event):
                if isinstance(event, Start | Expel) and name in self._wanted:
                    # The old specification was only needed to stop the previous run.
                    self._daemons[name].spec = self._specs[name] = self._wanted[name]
                if name in self._daemons:
                    self._inner.append((name, self._complete(name, event)))
            case TellAll(event=event):
                self._inner.extend(
                    (name, self._complete(name, event)) for name in reversed(self._daemons)
                )
            case SetAside(name=name, place=place):
                self._set_aside(name, place)
            case Forget(name=name):
                del self._daemons[name], self._states[name], self._specs[name]
                effects.forgot(name)
            case RunHook(hook=hook):
                effects.run_hook(hook)
            case KillHook():
                effects.kill_hook()
            case Say(note=note):
                effects.say(note)
            case SayStats():
                effects.say_stats(self._states)
            case SetTimer(run=run, at=at):
                effects.runs.set_timer(MASTER, run, at)
            case _:
                self._perform_process(action)

    def _set_aside(self, name: str, place: str) -> None:
        """Move a daemon's running instance to `alias` and mark the daemon as down."""
        there = self._daemons[name]
        # The old instance is never restarted or health-checked.
        spec = there.spec.replace(
            name=place, restart="never", on_give_up="stop", health=None, groups=()
        )
        self._effects.rename(name, place)
        for queue in (self._queue, self._inner):
            for _ in range(len(queue)):  # redirect the queued events of this run
                owner, event = queue.popleft()
                is_its = owner == name and getattr(event, "run", None) == there.state.run
                queue.append((place if is_its else owner, event))
        for key, its_spec, state in (
            (place, spec, there.state),
            (name, self._wanted[name], machine.Down(there.state.run)),
        ):
            daemon = self._daemons[key] = Daemon(its_spec)
            daemon.state = self._states[key] = state
            self._specs[key] = its_spec
            self._effects.moved(key, state)

    def _complete(self, name: str, event: DaemonEvent) -> DaemonEvent:
        """Set `pidfile_changed` on a Reload event; return other events unchanged."""
        wanted = self._wanted.get(name)
        if not isinstance(event, Reload) or wanted is None:
            return event
        pidfile = self._daemons[name].spec.pidfile
        if pidfile is None and wanted.pidfile is None:
            return event
        moved = self._moved and pidfile is not None and not pidfile.startswith("/")
        return Reload(changes=moved or wanted.pidfile != pidfile)

    def _perform_process(
        self,
        action: LoadConfig
        | CancelLoad
        | WritePidfiles
        | DropPrivileges
        | ReopenLogs
        | SelectFifo
        | Announce
        | Finish,
    ) -> None:
        """Perform an action that affects the master process itself."""
        effects = self._effects
        match action:
            case LoadConfig(applies=applies):
                effects.load(applies=applies)
            case CancelLoad():
                effects.cancel_load()
            case WritePidfiles(dropped=dropped):
                effects.write_pidfiles(self.spec, dropped)
            case DropPrivileges():
                effects.drop_privileges(self.spec)
            case ReopenLogs(rotate=rotate):
                effects.reopen_logs(rotate)
            case SelectFifo(slot=slot):
                effects.select_fifo(slot)
            case Announce():
                effects.announce()
            case Finish(code=code):
                effects.finish(code)
            case _:
                assert_never(action)

    def take(self, spec: MasterSpec | None, *, applies: bool) -> None:
        """Queue the result of `Effects.load_config`; None means an invalid configuration."""
        self._queue.append((None, LoadRefused() if spec is None else ConfigRead(spec, applies)))

    def _adopt(self, spec: MasterSpec, *, applies: bool) -> Iterator[None]:
        """Activate a configuration in short steps. No events are handled in the meantime."""
        from lowsuper.core import changes, succession

        differs = changes.compare(self.spec, self._specs, spec)
        yield
        heirs = succession.find_successions(self._specs, spec)
        yield
        yield from self._effects.use(spec, differs)
        self._moved = spec.chdir != self.spec.chdir  # affects relative pidfile paths
        self._place(spec)
        yield
        loaded = Applied(differs.added, differs.removed, differs.restarted, heirs, differs.spared)
        self._inner.append((None, loaded if applies else Loaded(heirs)))

    def _go_on_adopting(self) -> None:
        assert self._adopting is not None
        try:
            next(self._adopting)
        except StopIteration:
            self._adopting = None
        except Exception as error:
            self._adopting = None
            self._effects.failed(None, LoadConfig(), error)
            self._inner.append((None, LoadRefused()))


def _import_decisions(spec: MasterSpec) -> None:
    """Import the optional modules that a configuration needs.

    An import during a step could fail for lack of descriptors, and the event would be lost.
    """
    if any(daemon.overlap for daemon in spec.daemons):
        import lowsuper.core.master.overlap
    if spec.touch_reload or any(daemon.touch for daemon in spec.daemons):
        import lowsuper.core.master.touches  # noqa: F401


def _ends(spec: MasterSpec, event: MasterEvent) -> bool:
    """Return whether an event shuts the master down in every phase."""
    match event:
        case Signalled(signal=signal):
            return signal in (SIGINT, SIGQUIT) or (signal == SIGTERM and spec.die_on_term)
        case FifoByte(command=command):
            return command in ("q", "Q")
        case Asked(verb=verb):
            return verb in ("shutdown", "kill")
        case _:
            return False


def _excuse_daemon(action: DaemonAction, error: Exception) -> DaemonEvent | None:
    """Return the event that reports a failed daemon action, or None if none is needed."""
    match action:
        case Spawn(run=run):
            number = error.errno if isinstance(error, OSError) else None
            advice = "" if number else f"{type(error).__name__}: {error}"
            return SpawnFailed(run, "start", number or EINVAL, "", cloned=False, advice=advice)
        case Look(run=run):
            return Unseen(run, str(error))
        case Name(run=run):
            return NotNamed(run, str(error))
        case _:
            return None


def _excuse_master(action: MasterAction, error: Exception) -> MasterEvent | None:
    """Return the event that reports a failed master action, or None if none is needed."""
    match action:
        case RunHook():
            return HookEnded(-1, str(error))
        case LoadConfig():
            return LoadRefused()
        case _:
            return None
