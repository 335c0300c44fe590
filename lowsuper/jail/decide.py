"""The state machine that decides when a jail is created, stopped and recreated.

The jailed master supervises the daemons. The outer process stays on the host with the
configuration, log, FIFO and pidfile. As in `core.daemon` and `core.master`, `step` is a pure
function from a state and an event to a new state and actions.
"""

from __future__ import annotations

from lowsuper.core.backoff import count_spawns, pause_before_start, take_token
from lowsuper.core.events import (
    Announce,
    Boot,
    FifoByte,
    Finish,
    HookEnded,
    KillHook,
    LoadConfig,
    Loaded,
    LoadRefused,
    ReloadTouched,
    ReopenLogs,
    RunHook,
    SelectFifo,
    Signalled,
    WritePidfiles,
)
from lowsuper.core.hook import Exec, Exit, Hook, Print
from lowsuper.core.messages import format_note, format_status
from lowsuper.core.notes import MasterThrottles
from lowsuper.core.record import Record
from lowsuper.core.units import (
    SECOND,
    SIGHUP,
    SIGINT,
    SIGQUIT,
    SIGTERM,
    SIGUSR1,
    Ns,
    exit_code,
    format_duration,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.model import MasterSpec

NAMES = {SIGHUP: "SIGHUP", SIGINT: "SIGINT", SIGQUIT: "SIGQUIT", SIGTERM: "SIGTERM"}

EXIT_HOOK, EXIT_FAILED = 1, 125
GRACE = Ns(10 * SECOND)  # from the second request to stop until the whole jail is killed

OUTSIDE_BEFORE = ("asap", "pre-jail")
AFTER = ("post-jail",)
OUTSIDE = (*OUTSIDE_BEFORE, *AFTER)

PREPARING, ALIVE, WAITING, ENDED = "preparing", "alive", "waiting", "ended"
RUN, RELOAD, STOP = "run", "reload", "stop"
MAKING, MADE, REMOVING = "making", "made", "removing"


# Events.


class JailEntered(Record):
    """The jail's mounts are set up, and its master is waiting for permission to start."""


class JailReady(Record):
    """The jailed master has started every daemon once."""


class JailAsksReload(Record):
    """A process inside the jail requested a reload."""


class JailEnded(Record):
    """All processes in the jail have exited."""

    status: int  # raw wait status
    code: int | None = None  # exit code reported by the jailed master; None if it crashed
    failure: str = ""  # error message if jail setup failed
    shared: bool = False  # the jail had joined another jail's PID namespace


class JailTimer(Record):
    """The timer set by `SetJailTimer` has expired."""


class NetworkMade(Record):
    """Creation of the jail's network links has finished; `problem` describes any failure."""

    problem: str = ""


class NetworkRemoved(Record):
    """Removal of the jail's network links has finished; `problem` describes any failure."""

    problem: str = ""


# Actions.


class MakeJail(Record):
    """Create the jail. The result is a `JailEntered` or `JailExited` event."""


class LetJailGo(Record):
    """Allow the jailed master to start."""


class SignalJail(Record):
    """Send a signal to the jailed master."""

    signal: int


class KillJail(Record):
    """Send SIGKILL to every process in the jail."""


class SetJailTimer(Record):
    """Set the state machine's single timer, or cancel it if `at` is None."""

    at: Ns | None


class SayLine(Record):
    """Write a line to the log."""

    text: str


class MakeNetwork(Record):
    """Create the jail's network links. The result is a `NetworkCreated` event."""


class KillNetwork(Record):
    """Abort the creation of network links. A `NetworkCreated` event still follows."""


class RemoveNetwork(Record):
    """Remove an exited jail's network links. The result is a `NetworkRemoved` event."""


class Outside(Record):
    """The state of a jail, as tracked by the outer process."""

    phase: str = PREPARING
    goal: str = RUN
    todo: tuple[Hook, ...] = ()
    hook: Hook | None = None  # currently running
    going: bool = False  # the jailed master was allowed to start
    ready: bool = False  # the jailed master has started every daemon
    announced: bool = False
    stops: int = 0  # number of stop requests
    spawns: int = 0  # starts that count towards the restart delay
    makings: int = 0
    since: Ns = Ns(0)  # when the jail was last created
    again: str = ""  # reason for a deferred reload
    bucket: Ns = Ns(0)  # rate limit on reloads: see `take_token`
    brutal: bool = False  # reload by killing the daemons instead of stopping them
    code: int | None = None  # overrides the jail's exit code
    network: str = ""  # CREATING, CREATED or REMOVING; "" if the jail has no links
    failure: str = ""  # error message if the links could not be created
    ended: JailEnded | None = None  # exit event, deferred until the links are removed


if TYPE_CHECKING:
    from lowsuper.core.events import MasterAction, MasterEvent

    JailEvent = JailEntered | JailReady | JailAsksReload | JailEnded | JailTimer
    Event = MasterEvent | JailEvent | NetworkMade | NetworkRemoved
    JailAction = MakeJail | LetJailGo | SignalJail | KillJail | SetJailTimer | SayLine
    Action = MasterAction | JailAction | MakeNetwork | KillNetwork | RemoveNetwork
    Result = tuple[Outside, tuple[Action, ...]]


def build_inner(spec: MasterSpec) -> MasterSpec:
    """Return the jailed master's configuration, minus options the outer process handles."""
    assert spec.jail is not None
    chdir, kill_domain = spec.chdir, spec.kill_domain
    if chdir is not None and spec.jail.is_elsewhere:
        chdir = "/" + chdir.lstrip("/")
    if not spec.jail.has_cgroups:
        kill_domain = "shim"
    return spec.replace(
        hooks=tuple(hook for hook in spec.hooks if hook.phase not in OUTSIDE),
        chdir=chdir,
        die_on_term=True,
        exit_on_reload=False,
        pidfile=None,
        pidfile2=None,
        safe_pidfile=None,
        daemonize=None,
        daemonize2=None,
        logto=None,
        logto2=None,
        touch_reload=(),
        cgroup=None,  # inherited from the outer process
        cgroup_settings=(),
        master_fifo=(),
        kill_domain=kill_domain,
        setns_socket=None,
    )


def step(spec: MasterSpec, state: Outside, event: Event, now: Ns) -> Result:  # noqa: C901, PLR0911, PLR0912
    """Handle one event; return the new state and the actions to perform in order.

    For a configuration-loaded event, `spec` is already the new configuration. `now` is
    CLOCK_MONOTONIC in nanoseconds.
    """
    match event:
        case Boot():
            state, actions = _prepare(spec, state, now)
            return state, (WritePidfiles(dropped=False), *actions)
        case Signalled(signal=signal):
            return _signalled(spec, state, signal, now)
        case FifoByte(command=command):
            return _fifo(spec, state, command, now)
        case ReloadTouched(path=path):
            return _reload(spec, state, f"touch-reload {path}", False, now)
        case JailAsksReload():
            return _reload(spec, state, "SIGHUP in the jail", False, now)
        case Loaded():
            return _loaded(spec, state, now)
        case LoadRefused():
            return state, ()
        case NetworkMade(problem=problem):
            return _network_made(spec, state, problem, now)
        case NetworkRemoved(problem=problem):
            return _network_removed(spec, state, problem, now)
        case JailEntered() if spec.jail is not None and spec.jail.links and not state.network:
            return state.replace(network=MAKING), (MakeNetwork(),)
        case JailEnded() if state.network:
            return _hold_end(state, event)
        case JailTimer() if state.ended is not None:
            return state, ()
        case HookEnded(status=status, problem=problem):
            return _hook_ended(spec, state, status, problem, now)
        case JailEntered():
            is_here = spec.jail is not None and spec.jail.post_jail == "outside"
            todo = _hooks(spec, AFTER) if is_here else ()
            return _advance(spec, state.replace(todo=todo), now)
        case JailReady():
            return _ready(spec, state, now)
        case JailEnded():
            return _ended(spec, state, event, now)
        case JailTimer() if state.phase == WAITING and state.hook is None:
            return _prepare(spec, state, now)
        case JailTimer() if state.phase == WAITING:
            return state, (SetJailTimer(Ns(now + SECOND)),)  # a killed hook has not exited yet
        case JailTimer() if state.phase == ALIVE and state.goal == RUN and state.again:
            return _reload(spec, state, state.again, state.brutal, now)
        case JailTimer() if state.phase == ALIVE and state.stops > 1:
            return state, (
                SayLine("timed out waiting for the jail to stop; killing it"),
                KillJail(),
            )
        case _:
            return state, ()


def describe_phase(state: Outside) -> str:
    """Return the jail's lifecycle phase, using the same names as an unjailed master."""
    if state.phase == ENDED:
        return "ended"
    if state.goal == STOP:
        return "stopping"
    if state.goal == RELOAD:
        return "reloading"
    return "running" if state.ready else "booting"


def _hooks(spec: MasterSpec, phases: tuple[str, ...]) -> tuple[Hook, ...]:
    return tuple(hook for phase in phases for hook in spec.hooks if hook.phase == phase)


def _prepare(spec: MasterSpec, state: Outside, now: Ns) -> Result:
    state = state.replace(phase=PREPARING, todo=_hooks(spec, OUTSIDE_BEFORE), going=False)
    return _advance(spec, state, now)


def _advance(spec: MasterSpec, state: Outside, now: Ns) -> Result:
    """Run the next hook; after the last one, create the jail or start its master."""
    done: list[Action] = []
    while state.todo:
        hook, state = state.todo[0], state.replace(todo=state.todo[1:])
        match hook.deed:
            case Print(text=text):
                done.append(SayLine(text))
            case Exit(code=code):
                done.append(SayLine(f"{hook.origin.key}: exit"))
                state, actions = _give_up(state, code)
                return state, (*done, *actions)
            case _:
                text = "" if hook.private else f": {hook.origin.value}"
                say = SayLine(f"running {hook.origin.key}{text}")
                return state.replace(hook=hook), (*done, say, RunHook(hook))
    if state.phase == ALIVE:
        return state.replace(going=True), (*done, LetJailGo())
    state = state.replace(
        phase=ALIVE,
        ready=False,
        since=now,
        spawns=state.spawns + 1,
        makings=state.makings + 1,
    )
    return state, (*done, MakeJail())


def _give_up(state: Outside, code: int) -> Result:
    """Kill the jail, if any, and exit with `code` once cleanup is complete."""
    state = state.replace(goal=STOP, code=code, todo=())
    if state.ended is not None:
        return state, ()  # exit after the network links are removed
    if state.phase == ALIVE:
        return state, (KillJail(),)
    return state.replace(phase=ENDED), (SetJailTimer(None), Finish(code))


def _hook_ended(spec: MasterSpec, state: Outside, status: int, problem: str, now: Ns) -> Result:
    hook = state.hook
    assert hook is not None
    state = state.replace(hook=None)
    if state.goal == STOP:
        return _give_up(state, 0 if state.code is None else state.code)
    if state.phase == WAITING:
        return state, ()  # the hook was killed because the jail exited
    if status == 0:
        return _advance(spec, state, now)
    why = problem or format_status(status)
    text = "" if hook.private else f": {hook.origin.value}"
    safe = isinstance(hook.deed, Exec) and hook.deed.safe
    consequence = "continuing" if safe else "stopping"
    say = SayLine(f"{hook.origin.key}{text}: {why}; {consequence}")
    state, actions = _advance(spec, state, now) if safe else _give_up(state, EXIT_HOOK)
    return state, (say, *actions)


def _signalled(spec: MasterSpec, state: Outside, signal: int, now: Ns) -> Result:
    name = NAMES.get(signal, f"signal {signal}")
    if signal == SIGHUP:
        return _reload(spec, state, name, False, now)
    if signal == SIGTERM and not spec.die_on_term and state.goal != STOP:
        return _reload(spec, state, f"{name} with die-on-term = false", True, now)
    if signal in (SIGTERM, SIGINT, SIGQUIT):
        return _stop(state, signal, name, now)
    if signal == SIGUSR1:
        return state, _say_state(state, now)
    return state, ()


def _say_state(state: Outside, now: Ns) -> tuple[Action, ...]:
    if state.phase != ALIVE:
        return (SayLine(f"jail: {state.phase}"),)
    line = SayLine(f"jail: up for {format_duration(Ns(now - state.since))}")
    return (line, SignalJail(SIGUSR1)) if state.going else (line,)


def _fifo(  # noqa: PLR0911  # one return per command
    spec: MasterSpec, state: Outside, command: str, now: Ns
) -> Result:
    why = f"master-fifo {command}"
    match command:
        case "q":
            return _stop(state, SIGTERM, why, now)
        case "Q":
            state, first = _stop(state, SIGTERM, why, now)
            if state.stops > 1:
                return state, first
            state, second = _stop(state, SIGTERM, why, now)
            return state, (*first, *second)
        case "r" | "R":
            return _reload(spec, state, why, command == "R", now)
        case "s":
            return state, _say_state(state, now)
        case "l" | "L":
            return state, (ReopenLogs(rotate=command == "L"),)
        case "P":
            return state, (WritePidfiles(dropped=False),)
        case _ if command in "0123456789":
            return state, (SelectFifo(int(command)),)
        case _:
            return state, ()


def _stop(  # noqa: PLR0911
    state: Outside, signal: int, why: str, now: Ns
) -> Result:
    """Handle a stop request, escalating on each repetition.

    The first request stops the master gracefully, the second makes it kill its daemons, and the
    third kills the whole jail.
    """
    if state.phase == ENDED:
        return state, ()
    was = state.goal
    state = state.replace(goal=STOP, stops=state.stops + 1)
    if state.phase == ALIVE and not state.going and state.code is None:
        state = state.replace(code=0)  # no daemon has run, so none has failed
    if state.hook is not None:
        kill: tuple[Action, ...] = (KillJail(),) if state.phase == ALIVE else ()
        return state, (SayLine(f"{why}: stopping"), KillHook(), *kill)
    if state.phase != ALIVE:
        state, actions = _give_up(state, 0)
        return state, (SayLine(f"{why}: stopping"), *actions)
    if not state.going or state.stops > 2:
        return state, (SayLine(f"{why}: killing the jail"), KillJail())
    if was == RELOAD and state.stops == 1:
        return state, (SayLine(f"{why}: stopping"),)  # the reload already signalled it
    if state.stops == 2:
        # Use a different signal, because identical pending signals are merged.
        other = SIGTERM if signal == SIGINT else SIGINT
        return state, (SignalJail(other), SetJailTimer(Ns(now + GRACE)))
    return state, (SignalJail(signal),)


def _reload(spec: MasterSpec, state: Outside, why: str, brutal: bool, now: Ns) -> Result:
    if state.goal == STOP or state.phase == ENDED:
        return state, (SayLine(f"reload ({why}) ignored during shutdown"),)
    if spec.exit_on_reload:
        return _stop(state, SIGTERM, f"{why} with exit-on-reload", now)
    busy = state.goal == RELOAD or state.phase == PREPARING or state.ended is not None
    if busy or (state.phase == ALIVE and not state.ready):
        return state.replace(again=why, brutal=state.brutal or brutal), ()
    bucket, delay = take_token(state.bucket, now)
    if delay and state.phase == ALIVE:  # in other phases the timer is taken and no daemon runs
        say = SayLine(format_note(MasterThrottles("reload", delay)))
        brutal = brutal or (state.brutal and bool(state.again))
        return state.replace(again=why, brutal=brutal), (say, SetJailTimer(Ns(now + delay)))
    state = state.replace(brutal=brutal, again="", bucket=bucket)
    return state, (SayLine(f"{why}: reloading"), LoadConfig())


def _loaded(spec: MasterSpec, state: Outside, now: Ns) -> Result:
    """Apply a reloaded configuration by stopping the jail so that it is recreated."""
    if state.ended is not None:
        return state.replace(goal=RELOAD if state.goal == RUN else state.goal), ()
    if state.phase == WAITING:
        state, actions = _prepare(spec, state.replace(spawns=0), now)
        return state, (SetJailTimer(None), *actions)
    if state.phase != ALIVE or state.goal != RUN:
        return state, ()
    state = state.replace(goal=RELOAD)
    say = SayLine("stopping the jail to recreate it")
    return state, (say, KillJail() if state.brutal else SignalJail(SIGTERM))


def _ready(spec: MasterSpec, state: Outside, now: Ns) -> Result:
    actions: tuple[Action, ...] = () if state.announced else (Announce(),)
    state = state.replace(ready=True, announced=True)
    if not state.again or state.goal != RUN:
        return state, actions
    state, more = _reload(spec, state, state.again, state.brutal, now)
    return state, (*actions, *more)


def _network_made(spec: MasterSpec, state: Outside, problem: str, now: Ns) -> Result:
    """Continue startup after network setup, or kill the jail if the setup failed."""
    if state.ended is not None:  # the jail exited during network setup
        return state.replace(network=REMOVING), (RemoveNetwork(),)
    state = state.replace(network=MADE)
    if state.goal == STOP:
        return state, ()  # the jail is already being killed
    if problem:
        return state.replace(failure=f"jail: {problem}"), (KillJail(),)
    return step(spec, state, JailEntered(), now)


def _hold_end(state: Outside, event: JailEnded) -> Result:
    """Defer a jail's exit event until its network links are removed.

    The kernel removes them only asynchronously, so they could conflict with those of a new jail.
    """
    done: list[Action] = [SetJailTimer(None)]
    if state.hook is not None:
        done.append(KillHook())
    if state.failure:
        event = event.replace(code=EXIT_FAILED, failure=state.failure)
    state = state.replace(phase=WAITING, going=False, todo=(), ended=event)
    if state.network == MAKING:
        return state, (*done, KillNetwork())
    return state.replace(network=REMOVING), (*done, RemoveNetwork())


def _network_removed(spec: MasterSpec, state: Outside, problem: str, now: Ns) -> Result:
    event = state.ended
    assert event is not None
    say: list[Action] = [SayLine(problem)] if problem else []
    state = state.replace(network="", failure="", ended=None)
    return _then(say, _ended(spec, state, event, now))


def _ended(spec: MasterSpec, state: Outside, event: JailEnded, now: Ns) -> Result:
    """Handle the jail's exit by either exiting or recreating the jail."""
    done: list[Action] = [SetJailTimer(None)]
    if state.hook is not None:  # a post-jail hook is still running
        done.append(KillHook())
    if event.failure:
        done.append(SayLine(event.failure))
    state = state.replace(phase=WAITING, going=False, todo=())
    code = exit_code(event.status) if event.code is None else event.code
    if state.goal == STOP:
        if state.code is not None:
            code = state.code
        elif event.code is None and not state.stops:
            code = EXIT_FAILED
        return _finish(state, code, done)
    if state.goal == RELOAD:
        return _then(done, _prepare(spec, state.replace(goal=RUN, spawns=0), now))
    if _is_final(spec, state, event):
        return _finish(state, code, done)
    age = Ns(now - state.since)
    spawns = count_spawns(state.spawns, age)
    pause = pause_before_start(spawns, age, None)
    state = state.replace(spawns=spawns)
    how = "setup failed" if event.failure else f"died ({format_status(event.status)})"
    if event.code == 0:
        how = "exited with its shared PID namespace"
    after = f"in {format_duration(pause)}" if pause else "now"
    done.append(SayLine(f"jail {how} after {format_duration(age)}; recreating it {after}"))
    if state.hook is None and not pause:
        return _then(done, _prepare(spec, state, now))
    return state, (*done, SetJailTimer(Ns(now + max(pause, 1))))


def _is_final(spec: MasterSpec, state: Outside, event: JailEnded) -> bool:
    """Return whether a jail that exited on its own should stay stopped."""
    if event.code is None or (event.failure and state.makings > 1):
        return False
    # A jail that shuts down sends SIGTERM to its whole PID namespace, including joined jails.
    control = any(daemon.control for daemon in spec.daemons)
    return event.code != 0 or control or not event.shared


def _finish(state: Outside, code: int, done: list[Action]) -> Result:
    if state.hook is not None:
        return state.replace(goal=STOP, code=code), tuple(done)
    return state.replace(phase=ENDED), (*done, Finish(code))


def _then(done: list[Action], result: Result) -> Result:
    state, actions = result
    return state, (*done, *actions)
