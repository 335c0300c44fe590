"""The shell between the machines and the world: events in, actions out.

It holds the state of every daemon and of the master, hands each event to the machine it is for,
and performs what comes out through `Effects`, in order. It decides nothing: there is no branch on
a daemon's state here. `tests/sim` runs this very class in a simulated world.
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

    # For the daemon of that name, or the master; or what the shell itself has to do yet.
    Item = tuple[str | None, "DaemonEvent | MasterEvent | ConfigRead"]

    class Runs(Protocol):
        """What the shell can do to daemons. Results come back later, as events."""

        def spawn(self, spec: DaemonSpec, run: RunId) -> SpawnFailed | None:
            """Start a program; what failed at once is returned, the rest comes as events."""

        def signal(
            self, name: str, run: RunId, signal: int, *, group: bool = True, wakes: bool = False
        ) -> None:
            """Send a signal to a daemon and, with `group`, its group; or to what it left.

            With `wakes` they go on, if somebody has stopped them by SIGSTOP.
            """

        def await_ready(self, spec: DaemonSpec, run: RunId) -> None:
            """See when a daemon is ready; Unready and Ready follow. Its next state ends that."""

        def check(self, spec: DaemonSpec, run: RunId, at: Ns) -> None:
            """See at a time whether a daemon is well; Checked follows, unless it moves."""

        def kill(self, name: str, run: RunId) -> None:
            """SIGKILL everything of a daemon."""

        def look(self, spec: DaemonSpec, run: RunId) -> Found | Absent | Unseen | HeldBy:
            """See whether a smart daemon runs, and watch it if it does."""

        def name(self, spec: DaemonSpec, run: RunId) -> Found | NotNamed:
            """Write the pidfile of the program that runs."""

        def unname(self, spec: DaemonSpec, run: RunId) -> None:
            """Remove the pidfile that `name` has written, if it is still that one."""

        def leave(self, spec: DaemonSpec, run: RunId) -> None:
            """Let go of a smart daemon and of its pidfile."""

        def set_timer(self, name: str, run: RunId, at: Ns) -> None:
            """Set the daemon's only timer."""

        def cancel_timer(self, name: str) -> None:
            """Forget the daemon's timer."""

    class Effects(Protocol):
        """What the shell can do to the world. Results come back later, as events."""

        @property
        def runs(self) -> Runs:
            """The daemons' part."""

        def now(self) -> Ns:
            """Return CLOCK_MONOTONIC in nanoseconds."""

        def moved(self, name: str, state: State) -> None:
            """Take note that a daemon is in another state now."""

        def rename(self, name: str, new: str) -> None:
            """Let what runs of a daemon have another name from now on."""

        def forgot(self, name: str) -> None:
            """Take note that there is no such daemon any more."""

        def say(self, note: Note) -> None:
            """Tell the operator."""

        def say_stats(self, states: Mapping[str, State]) -> None:
            """Tell the operator the state of every daemon."""

        def failed(
            self, name: str | None, action: DaemonAction | MasterAction, error: Exception
        ) -> None:
            """Tell of an error that an action has not foreseen, or raise it if it is the end.

            Args:
                name: of the daemon; None: it is the master's.
                action: what has failed.
                error: why.
            """

        def run_hook(self, hook: Hook) -> None:
            """Run a hook; HookEnded follows."""

        def kill_hook(self) -> None:
            """SIGKILL the running hook; HookEnded follows whatever it does."""

        def load(self, *, applies: bool) -> None:
            """Begin to read the files again, to apply them or all anew; `Supervisor.take` follows.

            There the daemons have the names that `core.names` finds for them.
            """

        def cancel_load(self) -> None:
            """Read them no further; nothing follows."""

        def use(self, spec: MasterSpec, differs: Changes) -> Iterator[None]:
            """Adopt a new configuration: environment, directory, logs, watched files.

            Args:
                spec: the configuration.
                differs: from the one in force.

            Returns:
                Slices of that work, none of which takes long.
            """

        def write_pidfiles(self, spec: MasterSpec, dropped: bool) -> None:
            """Write the pidfiles for before or after the drop of privileges."""

        def drop_privileges(self, spec: MasterSpec) -> None:
            """Become the configured user for good."""

        def reopen_logs(self, rotate: bool) -> None:
            """Open the log file again."""

        def select_fifo(self, slot: int) -> None:
            """Listen to another master FIFO."""

        def announce(self) -> None:
            """Tell whoever waits for the start."""

        def finish(self, code: int) -> None:
            """Clean up; the program ends with `code` after this turn."""
else:
    from _collections import deque  # without all else that is in `collections`


EINVAL = 22


MASTER = ""
"""The name under which the master has its timer: no daemon has it."""


class ConfigRead(Record):
    """The files were read again and are good: what is in them is to take its place."""

    spec: MasterSpec
    applies: bool


class Daemon:
    """One daemon: the specification it was last started with, and its state."""

    __slots__ = ("spec", "state")

    def __init__(self, spec: DaemonSpec) -> None:
        """Begin down."""
        self.spec = spec
        self.state: State = machine.Down()


class Supervisor:
    """Holds the states and routes events and actions. `post` events, then `settle`."""

    def __init__(self, spec: MasterSpec, effects: Effects) -> None:
        """Begin with nothing started; post a Boot to begin."""
        self._effects = effects
        self._daemons: dict[str, Daemon] = {}
        self._states: dict[str, State] = {}
        self._specs: dict[str, DaemonSpec] = {}
        self._queue: deque[Item] = deque()
        self._inner: deque[Item] = deque()
        self._adopting: Iterator[None] | None = None  # a configuration that takes its place
        self._is_ending = False  # it will stop, as soon as it comes to that
        self._late: list[str] = []  # daemons that are not started any more
        self._moved = False
        self._tells = False  # the master machine is about to hear that daemons have moved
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
        """Whether nothing is left to be done of what has happened."""
        return not (self._queue or self._inner or self._adopting)

    def resume(self, state: master.Master, daemons: Iterable[tuple[DaemonSpec, State]]) -> None:
        """Go on as a supervisor that was where this one is now: nothing is done for that.

        Args:
            state: of the master.
            daemons: with the specification that each was last started with, in their order.
        """
        self.master = state
        for spec, there in daemons:
            daemon = self._daemons.setdefault(spec.name, Daemon(spec))
            daemon.spec, daemon.state = spec, there
        self._states = {name: daemon.state for name, daemon in self._daemons.items()}
        self._specs = {name: daemon.spec for name, daemon in self._daemons.items()}

    def has_any_of(self, legion: str) -> bool:
        """Return whether anything of a legion's daemons may be there."""
        return any(
            daemon.spec.legion == legion and not master.is_idle(daemon.state)
            for daemon in self._daemons.values()
        )

    def legion_of(self, name: str) -> str | None:
        """Return the legion of a daemon; None: it runs on every node."""
        return self._daemons[name].spec.legion

    def post(self, event: MasterEvent) -> None:
        """Queue an event for the master machine."""
        self.posted += 1
        self._queue.append((None, event))
        self._is_ending = self._is_ending or _ends(self.spec, event)

    def post_daemon(self, name: str, event: DaemonEvent) -> None:
        """Queue an event for one daemon; one that does not exist any more misses nothing."""
        self.posted += 1
        self._queue.append((name or None, event))

    def settle(self, until: Ns | None = None) -> None:
        """Handle every queued event, each with all that follows from it before the next one.

        Args:
            until: when to leave the rest for the next call; None: never.
        """
        queue, inner = self._queue, self._inner
        while (self._adopting or inner or queue) and (until is None or self._effects.now() < until):
            if self._adopting is not None:
                self._go_on_adopting()
                continue
            name, event = (inner or queue).popleft()
            if type(event) is ConfigRead:
                if self.master.loading:  # else it stops, since a moment ago
                    self._adopting = self._adopt(event.spec, applies=event.applies)
            elif name is None:
                self._step_master(event)  # type: ignore[arg-type]  # the queue holds both kinds
            elif (daemon := self._daemons.get(name)) is None:
                continue
            elif type(event) is Start and self._is_ending and master.is_idle(daemon.state):
                self._late.append(name)  # a stop does not wait for the start of a thousand
            else:
                self._step_daemon(name, daemon, event)  # type: ignore[arg-type]

    def _place(self, spec: MasterSpec) -> None:
        """Take a configuration; daemons that it does not have stay until they are down."""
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
        """Let one of which nothing is there be what it is to be at its next start.

        Any other is ended with what it was started with, but its checks are others at once.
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
            except Exception as error:  # it is this daemon's trouble, and no other's
                self._effects.failed(name, action, error)
                answer = _excuse_daemon(action, error)
                if answer is not None:
                    self._inner.append((name, answer))
        if type(state) is machine.Down:
            self._renew(name, daemon)

    def _tell_moves(self) -> None:
        """Let the master hear that daemons have moved, once they have done all that follows."""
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
        """Perform what concerns a daemon's pidfile."""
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
            except Exception as error:  # as above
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
                    # Until now it was ended with the specification that it was started with.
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
        """Let what runs of a daemon have another name, and the daemon be down."""
        there = self._daemons[name]
        # It is there to end well: nobody starts it again, or looks at it.
        spec = there.spec.replace(
            name=place, restart="never", on_give_up="stop", health=None, groups=()
        )
        self._effects.rename(name, place)
        for queue in (self._queue, self._inner):
            for _ in range(len(queue)):  # what has happened to it and is not heard yet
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
        """Tell a Reload what becomes of the daemon's pidfile."""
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
        """Perform what concerns the master's own process."""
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
        """Take what `Effects.load` has read; None: it is bad, as was said."""
        self._queue.append((None, LoadRefused() if spec is None else ConfigRead(spec, applies)))

    def _adopt(self, spec: MasterSpec, *, applies: bool) -> Iterator[None]:
        """Let a configuration take its place, slice by slice; no event is handled meanwhile."""
        from lowsuper.core import changes, succession

        differs = changes.compare(self.spec, self._specs, spec)
        yield
        heirs = succession.find_successions(self._specs, spec)
        yield
        yield from self._effects.use(spec, differs)
        self._moved = spec.chdir != self.spec.chdir  # relative pidfiles are others now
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
    """Return whether an event makes the master stop, whatever it is at."""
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
    """Return what an action that has failed means to its machine; None: it awaits no answer."""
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
    """Return the same of an action of the master."""
    match action:
        case RunHook():
            return HookEnded(-1, str(error))
        case LoadConfig():
            return LoadRefused()
        case _:
            return None
