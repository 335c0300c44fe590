# ruff: noqa: PLR0911, RET503  # tables of cases that end in assert_never
"""The master machine: phases, order, reload, shutdown and the exit code.

What is to be done is a list of tasks in the state: a hook, the pidfiles, the drop of privileges,
"start the daemons", "wait until none is left". `step` works through it until a task has to wait;
the event that ends the wait goes on from there. Pure like `core.daemon`; the daemons' states are
handed in to be read.
"""

from __future__ import annotations

from lowsuper.core.daemon import Backoff, Down, Over
from lowsuper.core.errors import assert_never
from lowsuper.core.events import (
    Announce,
    Applied,
    Asked,
    Boot,
    CancelLoad,
    DaemonConcluded,
    DaemonDown,
    DaemonEnded,
    DaemonMoved,
    DaemonSettled,
    DaemonWaits,
    DropPrivileges,
    Due,
    FifoByte,
    Finish,
    HookEnded,
    HookTouched,
    Kill,
    KillHook,
    LoadConfig,
    Loaded,
    LoadRefused,
    LordChanged,
    ReloadTouched,
    ReopenLogs,
    RunHook,
    Say,
    SayStats,
    SelectFifo,
    Signalled,
    Stop,
    Tell,
    TellAll,
    Timer,
    Touched,
    WritePidfiles,
)
from lowsuper.core.hook import Exec, Exit, Hook, Print
from lowsuper.core.master import legion, order, outcomes, replacing, requests, throttle
from lowsuper.core.master.replacing import find_hooks
from lowsuper.core.master.states import (
    BOOTING,
    DRAIN,
    DROP,
    ENDED,
    FINISH,
    PIDFILES,
    PIDFILES2,
    RUNNING,
    START,
    STARTED,
    STOP,
    STOPPING,
    Master,
)
from lowsuper.core.notes import (
    AllStarted,
    HookFailed,
    HookPrints,
    HookRuns,
    MasterEnds,
    MasterIgnores,
    MasterKills,
    MasterReloaded,
    MasterReloads,
    MasterStops,
)
from lowsuper.core.units import SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, exit_code

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.events import MasterAction, MasterEvent
    from lowsuper.core.master.states import Actions, Daemons, Result
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.units import Ns

NAMES = {SIGHUP: "SIGHUP", SIGINT: "SIGINT", SIGQUIT: "SIGQUIT", SIGTERM: "SIGTERM"}

EXIT_ABANDONED = 125
EXIT_HOOK = 1


def step(spec: MasterSpec, state: Master, event: MasterEvent, daemons: Daemons, now: Ns) -> Result:
    """Return the new state and what is to be done, in order.

    Args:
        spec: the configuration in force; at `Loaded` already the new one.
        state: the master's state.
        event: what happened.
        daemons: every daemon there is, by name, in file order; read only.
        now: CLOCK_MONOTONIC in nanoseconds.
    """
    state, actions = _answer(spec, state, event, daemons, now)
    if awaits_moves(state) and not has_told(actions):
        state, more = _go_on(spec, state, daemons, now)
        actions = (*actions, *more)
    if spec.exit_when_done and order.is_done(spec, state, daemons):
        state = state.replace(code=order.judge(spec, daemons))
        why = "all daemons have finished"
        state, more = _stop(spec, state, why, daemons, now, asked=False)
        actions = (*actions, *more)
    return state, actions


def _go_on(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Do what had to wait until now."""
    actions: Actions = ()
    if (state.again or state.applies) and _is_free(state, daemons):
        state, actions = _catch_up(spec, state, daemons, now)
    if state.due and _is_free(state, daemons):
        state, more = requests.begin_due(spec, state, daemons, now)
        actions = (*actions, *more)
    return state, actions


def has_told(actions: Actions) -> bool:
    """Return whether daemons are told something: until it is done, their states are out of date.

    Whoever performs it sends `DaemonMoved` afterwards, if the master `awaits_moves`.
    """
    return any(isinstance(each, Tell | TellAll) for each in actions)


def awaits_moves(state: Master) -> bool:
    """Return whether the master waits for something that a daemon does not tell it by itself."""
    return bool(state.resting or state.again or state.applies or state.due)


def _answer(  # noqa: C901, PLR0912
    spec: MasterSpec, state: Master, event: MasterEvent, daemons: Daemons, now: Ns
) -> Result:
    match event:
        case Boot():
            return _advance(spec, state.replace(since=now, todo=_boot(spec)), daemons, now)
        case Signalled():
            return _signalled(spec, state, event.signal, daemons, now)
        case FifoByte():
            return _fifo(spec, state, event.command, daemons, now)
        case ReloadTouched() | Touched():
            if state.phase in (STOPPING, ENDED):
                return state, ()
            from lowsuper.core.master import touches

            return touches.note(spec, state, event, now)
        case Timer():
            return _timer_expired(spec, state, daemons, now)
        case Loaded() | Applied():
            return _loaded(spec, state, event, daemons, now)
        case LoadRefused():
            return state.replace(loading=False), ()  # they may be good by now: see `_catch_up`
        case HookEnded():
            return _hook_ended(spec, state, event, daemons, now)
        case HookTouched():
            return _touched(spec, state, event.hook, daemons, now)
        case DaemonSettled() | DaemonDown() | DaemonConcluded() | DaemonWaits() | DaemonMoved():
            return _hear(spec, state, event, daemons, now)
        case DaemonEnded():
            if state.phase in (STOPPING, ENDED):
                return state, ()
            # What could not be ended counts, however well this one has.
            ended = state.replace(code=exit_code(event.status) or state.code)
            why = f"{event.name} has ended"
            return _stop(spec, ended, why, daemons, now, asked=False, gone=1)
        case LordChanged():
            if state.phase in (STOPPING, ENDED):
                return state, ()
            state, actions = legion.change(spec, state, event, daemons)
            # What was to settle, and does not now, may have been the last one.
            state, more = _advance(spec, state, daemons, now)
            return state, (*actions, *more)
        case Due(names=names):
            return state.replace(due=tuple(dict.fromkeys((*state.due, *names)))), ()
        case Asked():
            return _asked(spec, state, event, daemons, now)
        case _:
            assert_never(event)


def _boot(spec: MasterSpec) -> tuple[str | Hook, ...]:
    # As in uWSGI, in-jail hooks need no jail; those of post-jail are run by who makes one.
    return (
        *find_hooks(spec, "asap", "pre-jail", "in-jail"),
        PIDFILES,
        *find_hooks(spec, "as-root"),
        DROP,
        PIDFILES2,
        *find_hooks(spec, "as-user"),
        START,
    )


def _advance(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Work through the tasks until one has to wait."""
    done: list[MasterAction] = []
    while state.hook is None and (state.todo or state.touched):
        if not state.todo:
            admitted, state, actions = throttle.admit(state, "touch hook", now)
            if not admitted:
                return state, (*done, *actions)
            hook, *touched = state.touched
            state, actions = _run(spec, state.replace(touched=tuple(touched)), hook, daemons, now)
            done += actions
            continue
        task, rest = state.todo[0], state.todo[1:]
        if isinstance(task, Hook):
            state, actions = _run(spec, state.replace(todo=rest), task, daemons, now)
            done += actions
            continue
        if task == DRAIN and not replacing.is_drained(state, daemons):
            break
        if task == STARTED and (state.unsettled > len(state.begun) or state.returning):
            break
        state, actions = _perform(spec, state.replace(todo=rest), task, daemons, now)
        done += actions
    return state, tuple(done)


def _run(spec: MasterSpec, state: Master, hook: Hook, daemons: Daemons, now: Ns) -> Result:
    """Begin with a hook, or do what it says if that is the machine's own business."""
    deed = hook.deed
    option, text = _title(hook)
    runs = Say(HookRuns(option, text))
    if isinstance(deed, Print):
        return state, (runs, Say(HookPrints(deed.text)))
    if not isinstance(deed, Exit):
        return state.replace(hook=hook), (runs, RunHook(hook))
    state = state.replace(code=deed.code)
    if state.phase == STOPPING:
        # As in uWSGI, where this is the end at once: no other hook comes after it.
        todo = tuple(task for task in state.todo if not isinstance(task, Hook))
        return state.replace(todo=todo), (runs,)
    state, actions = _stop(spec, state, option, daemons, now, asked=False)
    return state, (runs, *actions)


def _title(hook: Hook) -> tuple[str, str]:
    """Return the option and the text of a hook as messages have them."""
    return hook.origin.key, "(private)" if hook.private else hook.origin.value


def _perform(spec: MasterSpec, state: Master, task: str, daemons: Daemons, now: Ns) -> Result:
    """Do one task that need not wait."""
    match task:
        case "pidfiles" | "pidfiles2":
            return state, (WritePidfiles(dropped=task == PIDFILES2),)
        case "drop":
            if not _drops(spec):
                return state, ()
            return state.replace(dropped=True), (DropPrivileges(),)
        case "start":
            wanted = legion.choose_lasting(state, spec.daemons)
            todo = (STARTED, *state.todo)
            jobs = tuple(n for n in state.survivors if replacing.has_no_outcome(daemons.get(n)))
            unsettled = len(wanted) + len(jobs)
            state = state.replace(unsettled=unsettled, todo=todo, returning=(), begun=jobs)
            state, ends = legion.expel(state, spec.daemons, daemons)
            state, actions = order.start(state, wanted)
            state, more = order.start_waiting(spec, state, daemons)
            return state, (*ends, *actions, *more)
        case "started":
            return _started(spec, state, daemons, now)
        case "finish":
            return state.replace(phase=ENDED), (
                Say(MasterEnds(state.code)),
                Finish(state.code),
            )
        case _:
            return state, ()


def _drops(spec: MasterSpec) -> bool:
    """Return whether the master becomes another user, or gives up capabilities."""
    wanted = (spec.user, spec.group, spec.caps)
    return not spec.master_as_root and any(each is not None for each in wanted)


def _started(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Every daemon has been started once."""
    took = now - state.since
    wanted = legion.choose_lasting(state, spec.daemons)
    failed = sum(not order.is_ready(daemons.get(each.name, Down())) for each in wanted)
    # A reload may have come before the end of the first start.
    first = state.phase == BOOTING
    note = AllStarted(len(wanted), failed, took) if first else MasterReloaded(took)
    # Whoever acts on the line finds that all others know it, too.
    say: Actions = (Say(note),) if state.booted else (Announce(), Say(note))
    return state.replace(phase=RUNNING, booted=True), say


def _is_free(state: Master, daemons: Daemons) -> bool:
    """Return whether files can be read again: no start or reload is under way that ends soon."""
    is_calm = state.phase == RUNNING or replacing.lacks_readiness(state, daemons)
    return is_calm and not state.loading


def _catch_up(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Do what was asked for while it could not be done."""
    again, brutal = state.again, state.again_brutal
    state = state.replace(again=False, again_brutal=False, applies=False)
    if again:  # which brings in all that differs
        return _reload(spec, state, "asked for meanwhile", brutal, daemons, now)
    return _apply(state, daemons)


def _signalled(spec: MasterSpec, state: Master, signal: int, daemons: Daemons, now: Ns) -> Result:
    name = NAMES.get(signal, f"signal {signal}")
    if signal == SIGHUP:
        return _reload(spec, state, name, False, daemons, now)
    if signal == SIGTERM and not spec.die_on_term and state.phase != STOPPING:
        return _reload(spec, state, f"{name} with die-on-term = false", True, daemons, now)
    if signal in (SIGTERM, SIGINT, SIGQUIT):
        return _stop(spec, state, name, daemons, now)
    if signal == SIGUSR1:
        return state, (SayStats(),)
    return state, ()


def _fifo(spec: MasterSpec, state: Master, command: str, daemons: Daemons, now: Ns) -> Result:
    why = f"master-fifo {command}"
    match command:
        case "q":
            return _stop(spec, state, why, daemons, now)
        case "Q":
            return _kill(spec, state, why, daemons, now)
        case "r" | "R":
            return _reload(spec, state, why, command == "R", daemons, now)
        case "s":
            return state, (SayStats(),)
        case "l" | "L":
            return state, (ReopenLogs(rotate=command == "L"),)
        case "P":
            return state, (WritePidfiles(dropped=state.dropped),)
        case "p":
            return state, (Say(MasterIgnores(why, "there are no workers to pause")),)
        case _ if command in "0123456789":
            return state, (SelectFifo(int(command)),)
        case _:
            return state, ()


def _kill(spec: MasterSpec, state: Master, why: str, daemons: Daemons, now: Ns) -> Result:
    """Stop everything without waiting for anybody."""
    state, first = _stop(spec, state, why, daemons, now)
    if state.impatient or state.phase != STOPPING:
        return state, first
    state, second = _stop(spec, state, why, daemons, now)
    return state, (*first, *second)


def _asked(spec: MasterSpec, state: Master, event: Asked, daemons: Daemons, now: Ns) -> Result:
    """Do what somebody asked for through the control socket."""
    match event.verb:
        case "reload":
            return _reload(spec, state, f"reload ({event.who})", False, daemons, now)
        case "apply" if state.phase not in (STOPPING, ENDED):
            return _apply(state, daemons)
        case "shutdown":
            return _stop(spec, state, f"shutdown ({event.who})", daemons, now)
        case "kill":
            return _kill(spec, state, f"kill ({event.who})", daemons, now)
        case _ if state.phase in (STOPPING, ENDED):
            what = f"{' '.join((event.verb, *event.names))} ({event.who})"
            return state, (Say(MasterIgnores(what, "it is stopping")),)
        case _:
            known = {daemon.name for daemon in spec.daemons}
            names = tuple(name for name in event.names if name in known)
            state, actions = requests.ask(spec, state, event.verb, names, daemons)
            # A daemon that waited, and waits no more, may have been the last one to settle.
            state, more = _advance(spec, state, daemons, now)
            return state, (*actions, *more)


def _reload(  # noqa: PLR0917
    spec: MasterSpec, state: Master, why: str, brutal: bool, daemons: Daemons, now: Ns
) -> Result:
    """Begin a reload by reading the files; nothing else happens until they are known good."""
    if state.phase in (STOPPING, ENDED):
        return state, (Say(MasterIgnores(f"reload ({why})", "it is stopping")),)
    if spec.exit_on_reload:
        return _stop(spec, state, f"{why} with exit-on-reload", daemons, now)
    pending = state.replace(again=True, again_brutal=state.again_brutal or brutal)
    if not _is_free(state, daemons):
        return pending, ()
    admitted, state, actions = throttle.admit(state, "reload", now)
    if not admitted:
        return pending.replace(delayed=state.delayed), actions
    if state.again:  # this reload also satisfies the delayed one
        brutal = pending.again_brutal
        state = state.replace(again=False, again_brutal=False)
    parting = find_hooks(spec, "as-user-atexit")
    state = state.replace(loading=True, brutal=brutal, parting=parting)
    return state, (Say(MasterReloads(why, brutal)), LoadConfig())


def _apply(state: Master, daemons: Daemons) -> Result:
    """Begin to bring in what differs in the files, by reading them, as soon as that can be."""
    if not _is_free(state, daemons):
        return state.replace(applies=True), ()
    return state.replace(loading=True, brutal=False), (LoadConfig(applies=True),)


def _loaded(
    spec: MasterSpec, state: Master, event: Loaded | Applied, daemons: Daemons, now: Ns
) -> Result:
    """Let the daemons follow the new configuration, which is in place."""
    state = state.replace(loading=False)
    if state.phase in (STOPPING, ENDED):
        return state, ()
    if isinstance(event, Loaded):
        state, actions = replacing.replace_all(spec, state, event, daemons, now)
    else:
        state, actions = replacing.apply(spec, state, event, daemons)
    state, more = _advance(spec, state, daemons, now)
    return state, (*actions, *more)


def _hear(
    spec: MasterSpec,
    state: Master,
    event: DaemonSettled | DaemonDown | DaemonConcluded | DaemonWaits | DaemonMoved,
    daemons: Daemons,
    now: Ns,
) -> Result:
    """Do what becomes of others, and of the master, when a daemon is up, down or at its end."""
    ends_all = isinstance(event, DaemonConcluded) and outcomes.is_fatal(spec, state, event)
    state, actions = outcomes.hear(spec, state, event, daemons)
    if isinstance(event, DaemonConcluded) and ends_all:
        code = 1 if event.status is None else exit_code(event.status) or 1
        why = f"{event.name} was given up"
        state, more = _stop(spec, state.replace(code=code), why, daemons, now, asked=False)
    else:
        state, more = _advance(spec, state, daemons, now)
    return state, (*actions, *more)


def _stop(
    spec: MasterSpec,
    state: Master,
    why: str,
    daemons: Daemons,
    now: Ns,
    *,
    asked: bool = True,
    gone: int = 0,
) -> Result:
    """Stop everything; asked a second time, do not wait any more.

    Without `asked` it is the master itself that has to stop. `gone` daemons are down but have not
    been counted so yet.
    """
    if state.phase == ENDED:
        return state, ()
    hook: Actions = (KillHook(),) if state.hook is not None else ()
    load: Actions = (CancelLoad(),) if state.loading else ()
    if state.phase == STOPPING and state.impatient:
        return state, hook  # there may be several, and each may hang
    if state.phase == STOPPING and not state.asked:
        # Race: what made the master stop can have come along with the first request, as when an
        # init signals a whole cgroup.
        return state.replace(asked=True), (Say(MasterIgnores(why, "it is stopping already")),)
    if state.phase == STOPPING:
        # Some were not told to end yet, as others come first; and smart ones heed no Kill.
        stop = (TellAll(Stop()),) if order.has_order(spec) else ()
        state = state.replace(impatient=True, ending=())
        return state, (Say(MasterKills(why)), *stop, TellAll(Kill()), *hook)
    stay = sum(
        each.pidfile is not None
        and each.legion is None
        and each.survives
        and not isinstance(daemons.get(each.name, Down()), Down | Over | Backoff)
        for each in spec.daemons
    )
    smart = min(state.alive - gone, stay)
    stops = MasterStops(why, state.alive - gone - smart, smart)
    if order.has_order(spec):
        state, ends = order.end(spec, state, tuple(daemons), STOP, daemons)
    else:
        ends = (TellAll(Stop()),)
    say: Actions = (Say(stops), *load, *ends, *hook)
    # What is for the unprivileged user is not done by a master that never became it.
    hooks = () if DROP in state.todo and _drops(spec) else find_hooks(spec, "as-user-atexit")
    todo = (DRAIN, *hooks, FINISH)
    state = state.replace(
        phase=STOPPING,
        since=now,
        todo=todo,
        touched=(),
        loading=False,
        waiting=(),
        blocked=(),
        returning=(),
        successions=(),
        resting=(),
        changed=(),
        reloads="",
        applies=False,
        due=(),
        survivors=(),
        asked=asked,
    )
    if state.hook is not None or state.alive:
        return state, say
    state, actions = _advance(spec, state, daemons, now)
    return state, (*say, *actions)


def _timer_expired(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Handle changed files and delayed hooks; `step` retries delayed starts and reloads."""
    if state.phase in (STOPPING, ENDED):
        return state, ()
    state, timer = throttle.set_timer(state, now)
    handle = _advance if now < state.calm else _calmed
    state, actions = handle(spec, state, daemons, now)
    return state, (*timer, *actions)


def _calmed(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """No more files change: do what follows from those that did."""
    from lowsuper.core.master import touches

    if state.changed:
        admitted, state, actions = throttle.admit(state, "restart by touch", now)
        if not admitted:
            return state, actions
    path = state.reloads
    state, actions = touches.restart(spec, state, daemons)
    state, more = _advance(spec, state, daemons, now)
    if path:
        state, rest = _reload(spec, state, f"touch-reload {path}", False, daemons, now)
        more = (*more, *rest)
    return state, (*actions, *more)


def _touched(spec: MasterSpec, state: Master, hook: Hook, daemons: Daemons, now: Ns) -> Result:
    """Run a touch hook, after others; as in uWSGI, only while everything just runs."""
    if state.phase != RUNNING or hook not in spec.hooks or hook in state.touched:
        return state, ()
    return _advance(spec, state.replace(touched=(*state.touched, hook)), daemons, now)


def _hook_ended(
    spec: MasterSpec, state: Master, event: HookEnded, daemons: Daemons, now: Ns
) -> Result:
    hook = state.hook
    assert hook is not None, "only a hook that runs can end"
    state = state.replace(hook=None)
    if event.status == 0:
        return _advance(spec, state, daemons, now)
    safe = isinstance(hook.deed, Exec) and hook.deed.safe
    harmless = hook.phase in ("touch", "as-user-atexit")
    fatal = not safe and state.phase != STOPPING and not harmless
    option, text = _title(hook)
    note = HookFailed(option, text, event.status, fatal, event.problem)
    if fatal:
        why = f"the {hook.phase} hook failed"
        state, actions = _stop(spec, state.replace(code=EXIT_HOOK), why, daemons, now, asked=False)
    else:
        state, actions = _advance(spec, state, daemons, now)
    return state, (Say(note), *actions)
