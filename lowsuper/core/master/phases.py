# ruff: noqa: PLR0911, RET503  # exhaustive match statements that end in assert_never
"""The entry point of the master state machine: startup, reload and shutdown.

The state holds a list of tasks, such as running a hook, writing pidfiles, dropping privileges,
starting the daemons or waiting for them to stop. `step` performs tasks until one has to wait, and
continues when the awaited event arrives. Like `core.daemon`, this module performs no I/O.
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
    """Handle an event for the master; return the new state and the ordered actions.

    Args:
        spec: The active configuration; for `ConfigReloaded`, already the new one.
        daemons: The state of every daemon by name, in file order; not modified.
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
    """Run a deferred reload, apply or triggered start if that is now possible."""
    actions: Actions = ()
    if (state.again or state.applies) and _is_free(state, daemons):
        state, actions = _catch_up(spec, state, daemons, now)
    if state.due and _may_start_due(state, daemons):
        state, more = requests.begin_due(spec, state, daemons, now)
        actions = (*actions, *more)
    return state, actions


def has_told(actions: Actions) -> bool:
    """Return whether the actions send events to daemons.

    The daemon states are stale until those events are handled. The caller must then send
    `DaemonStateChanged` if `awaits_state_changes` is true.
    """
    return any(isinstance(each, Tell | TellAll) for each in actions)


def awaits_moves(state: Master) -> bool:
    """Return whether the master has deferred work and needs `DaemonStateChanged` events."""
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
            return state.replace(loading=False), ()  # a deferred reload still runs and may succeed
        case HookEnded():
            return _hook_ended(spec, state, event, daemons, now)
        case HookTouched():
            return _touched(spec, state, event.hook, daemons, now)
        case DaemonSettled() | DaemonDown() | DaemonConcluded() | DaemonWaits() | DaemonMoved():
            return _hear(spec, state, event, daemons, now)
        case DaemonEnded():
            if state.phase in (STOPPING, ENDED):
                return state, ()
            # Keep the exit code of an abandoned daemon even if the control daemon succeeded.
            ended = state.replace(code=exit_code(event.status) or state.code)
            why = f"{event.name} exited"
            return _stop(spec, ended, why, daemons, now, asked=False, gone=1)
        case LordChanged():
            if state.phase in (STOPPING, ENDED):
                return state, ()
            state, actions = legion.change(spec, state, event, daemons)
            # A cancelled start may have been the last one that the current task was waiting for.
            state, more = _advance(spec, state, daemons, now)
            return state, (*actions, *more)
        case Due(names=names):
            return state.replace(due=tuple(dict.fromkeys((*state.due, *names)))), ()
        case Asked():
            return _asked(spec, state, event, daemons, now)
        case _:
            assert_never(event)


def _boot(spec: MasterSpec) -> tuple[str | Hook, ...]:
    # As in uWSGI, in-jail hooks also run without a jail. The jail setup runs the post-jail hooks.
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
    """Perform pending tasks and touch hooks until one of them has to wait."""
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
    """Start a hook. The state machine handles `print` and `exit` hooks itself."""
    deed = hook.deed
    option, text = _title(hook)
    runs = Say(HookRuns(option, text))
    if isinstance(deed, Print):
        return state, (runs, Say(HookPrints(deed.text)))
    if not isinstance(deed, Exit):
        return state.replace(hook=hook), (runs, RunHook(hook))
    state = state.replace(code=deed.code)
    if state.phase == STOPPING:
        # uWSGI exits immediately here, so the remaining hooks are skipped.
        todo = tuple(task for task in state.todo if not isinstance(task, Hook))
        return state.replace(todo=todo), (runs,)
    state, actions = _stop(spec, state, option, daemons, now, asked=False)
    return state, (runs, *actions)


def _title(hook: Hook) -> tuple[str, str]:
    """Return a hook's option name and value for the log, hiding a private value."""
    return hook.origin.key, "(private)" if hook.private else hook.origin.value


def _perform(spec: MasterSpec, state: Master, task: str, daemons: Daemons, now: Ns) -> Result:
    """Perform one task whose preconditions are met."""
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
    """Return whether the master is configured to switch users or drop capabilities."""
    wanted = (spec.user, spec.group, spec.caps)
    return not spec.master_as_root and any(each is not None for each in wanted)


def _started(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Complete a startup or reload after every daemon has had its first start attempt."""
    took = now - state.since
    wanted = legion.choose_lasting(state, spec.daemons)
    failed = sum(not order.is_ready(daemons.get(each.name, Down())) for each in wanted)
    # A reload may have interrupted the initial startup.
    first = state.phase == BOOTING
    note = AllStarted(len(wanted), failed, took) if first else MasterReloaded(took)
    # Announce readiness first, so that it is visible to any program that reacts to the log line.
    say: Actions = (Say(note),) if state.booted else (Announce(), Say(note))
    return state.replace(phase=RUNNING, booted=True), say


def _is_free(state: Master, daemons: Daemons) -> bool:
    """Return whether a reload may begin without interrupting a startup or another reload."""
    is_calm = state.phase == RUNNING or replacing.lacks_readiness(state, daemons)
    return is_calm and not state.loading


def _may_start_due(state: Master, daemons: Daemons) -> bool:
    """Return whether triggered starts may begin. A slow `lowsuper stop` does not delay them."""
    if state.phase != RUNNING and state.held:
        daemons = {name: each for name, each in daemons.items() if name not in state.held}
    return _is_free(state, daemons)


def _catch_up(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Start the deferred reload or apply."""
    again, brutal = state.again, state.again_brutal
    state = state.replace(again=False, again_brutal=False, applies=False)
    if again:  # a reload includes everything that an apply would do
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
    """Shut down immediately, as if two shutdown requests had arrived."""
    state, first = _stop(spec, state, why, daemons, now)
    if state.impatient or state.phase != STOPPING:
        return state, first
    state, second = _stop(spec, state, why, daemons, now)
    return state, (*first, *second)


def _asked(spec: MasterSpec, state: Master, event: Asked, daemons: Daemons, now: Ns) -> Result:
    """Handle a command from the control socket."""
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
            return state, (Say(MasterIgnores(what, "the master is shutting down")),)
        case _:
            known = {daemon.name for daemon in spec.daemons}
            names = tuple(name for name in event.names if name in known)
            state, actions = requests.ask(spec, state, event.verb, names, daemons)
            # A cancelled start may have been the last one that the current task was waiting for.
            state, more = _advance(spec, state, daemons, now)
            return state, (*actions, *more)


def _reload(  # noqa: PLR0917
    spec: MasterSpec, state: Master, why: str, brutal: bool, daemons: Daemons, now: Ns
) -> Result:
    """Start or defer a reload. Daemons are unaffected until the new files are validated."""
    if state.phase in (STOPPING, ENDED):
        return state, (Say(MasterIgnores(f"reload ({why})", "the master is shutting down")),)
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
    """Start an apply by reading the configuration, or defer it if the master is busy."""
    if not _is_free(state, daemons):
        return state.replace(applies=True), ()
    return state.replace(loading=True, brutal=False), (LoadConfig(applies=True),)


def _loaded(
    spec: MasterSpec, state: Master, event: Loaded | Applied, daemons: Daemons, now: Ns
) -> Result:
    """Update the daemons to match the newly activated configuration."""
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
    """Handle a notification from a daemon, and shut down if it reports a fatal failure."""
    ends_all = isinstance(event, DaemonConcluded) and outcomes.is_fatal(spec, state, event)
    state, actions = outcomes.hear(spec, state, event, daemons)
    if isinstance(event, DaemonConcluded) and ends_all:
        code = 1 if event.status is None else exit_code(event.status) or 1
        why = f"{event.name} failed"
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
    """Start a graceful shutdown or, on the second request, kill the remaining daemons.

    Args:
        requested: False if the master initiates the shutdown itself.
        already_down: The number of stopped daemons that `active_count` still includes.
    """
    if state.phase == ENDED:
        return state, ()
    hook: Actions = (KillHook(),) if state.hook is not None else ()
    load: Actions = (CancelLoad(),) if state.loading else ()
    if state.phase == STOPPING and state.impatient:
        return state, hook  # each further request kills one hook, since any of them may hang
    if state.phase == STOPPING and not state.asked:
        # Race: the cause of the shutdown can coincide with the first request, as when an init
        # system signals the whole cgroup.
        return state.replace(asked=True), (
            Say(MasterIgnores(why, "the master is already shutting down")),
        )
    if state.phase == STOPPING:
        # Send Stop too: some daemons are still in the stop queue, and smart daemons ignore Kill.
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
    # Hooks meant for the unprivileged user must not run if privileges were never dropped.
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
    """Restart daemons or reload now that the watched files have stopped changing."""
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
    """Queue a touch hook. As in uWSGI, it is ignored outside the running phase."""
    if state.phase != RUNNING or hook not in spec.hooks or hook in state.touched:
        return state, ()
    return _advance(spec, state.replace(touched=(*state.touched, hook)), daemons, now)


def _hook_ended(
    spec: MasterSpec, state: Master, event: HookEnded, daemons: Daemons, now: Ns
) -> Result:
    hook = state.hook
    assert hook is not None, "no hook is running"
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
