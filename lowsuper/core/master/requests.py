"""Operator commands for individual daemons: start, stop, restart and reset-failed.

A manually stopped daemon stays stopped across reloads. A requested stop or restart never counts as
a crash, and resets the failure counters.
"""

from __future__ import annotations

from lowsuper.core.daemon import Backoff, Down, Over
from lowsuper.core.events import Halt, Reset, Restart, Say, Tell
from lowsuper.core.master import legion, order, throttle
from lowsuper.core.master.states import HALT, START, Master
from lowsuper.core.model import ON_DEMAND, is_timed
from lowsuper.core.notes import DaemonBusy

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.units import Ns


def ask(
    spec: MasterSpec,
    state: Master,
    verb: str,
    names: Names,
    daemons: Daemons,
    *,
    why: str = "restart",
) -> Result:
    """Apply a command to the named daemons; return the new state and the actions.

    Args:
        state: The master's state, which must not be shutting down.
        command: start, stop, restart, try-restart, reset-failed or allow. `allow` resumes the
            schedule of manually stopped daemons.
        names: Daemons that exist in `spec`.
        reason: The reason for a restart, for the log.
    """
    restarts = verb in ("restart", "try-restart") and START not in state.todo
    if not restarts or not has_overlap(spec):
        return _ask(spec, state, verb, names, daemons, why)
    from lowsuper.core.master import overlap

    state, actions, names, daemons = overlap.replace(spec, state, names, daemons)
    state, more = _ask(spec, state, verb, names, daemons, why)
    if not actions:
        return state, more
    state, starts = order.start_waiting(spec, state, daemons)
    return state, (*actions, *more, *starts)


def _ask(  # noqa: PLR0917
    spec: MasterSpec, state: Master, verb: str, names: Names, daemons: Daemons, why: str
) -> Result:
    if verb == "stop":
        return _stop(spec, state, names, daemons)
    if verb == "allow":
        return state.replace(held=tuple(name for name in state.held if name not in names)), ()
    if verb == "reset-failed":
        return state, tuple(Tell(name, Reset()) for name in names)
    if verb == "try-restart":
        names = tuple(
            name for name in names if name not in state.held and not is_absent(state, name, daemons)
        )
        return _restart(spec, state, names, daemons, why)
    if verb == "restart":
        there = tuple(name for name in names if not is_absent(state, name, daemons))
        rest = tuple(name for name in names if name not in there)
        state, actions = _restart(spec, state, there, daemons, why, rest)
        state, more = _start(spec, state, rest, daemons)
        return state, (*actions, *more)
    return _start(spec, state, names, daemons)


def has_overlap(spec: MasterSpec) -> bool:
    """Return whether any daemon is configured with `overlap`."""
    return any(each.overlap for each in spec.daemons)


def is_absent(state: Master, name: str, daemons: Daemons) -> bool:
    """Return whether a daemon is inactive and has not been sent a Start event."""
    return order.is_idle(daemons.get(name, Down())) and name not in state.coming


def _start(spec: MasterSpec, state: Master, names: Names, daemons: Daemons) -> Result:
    named = frozenset(names)
    names = order.with_required(spec, names)
    counted = legion.find_counted(spec, state, daemons)
    state = state.replace(held=tuple(name for name in state.held if name not in names))
    if START in state.todo:
        return state, ()  # the pending START task starts them
    asked = [
        daemon
        for daemon in spec.daemons
        if daemon.name in names
        and daemon.name not in state.waiting
        and daemon.name not in state.returning
        and (daemon.name in named or not order.has_finished(daemons.get(daemon.name)))
    ]
    barred = legion.say_barred(state, asked)
    wanted = legion.choose(state, asked)
    idle = [each for each in wanted if is_absent(state, each.name, daemons)]
    state = state.replace(unsettled=state.unsettled + len(idle))
    state, actions = order.start(state, idle)
    known = tuple(each.name for each in wanted)
    state = legion.bring_back(state, known, counted, daemons)
    state, ends = order.stay(spec, state, known)
    state, more = order.start_waiting(spec, state, daemons)
    # An explicit start skips the rest of the restart delay.
    now = tuple(Tell(name, Restart()) for name in known if isinstance(daemons.get(name), Backoff))
    return state, (*barred, *actions, *ends, *now, *more)


def begin_due(spec: MasterSpec, state: Master, daemons: Daemons, now: Ns) -> Result:
    """Start the daemons that are due; on-demand daemons over the rate limit remain due."""
    actions: Actions = ()
    delayed = []
    for each in spec.daemons:
        if each.start == ON_DEMAND and each.name in state.due:
            admitted, state, more = throttle.admit(state, f"on-demand start of {each.name}", now)
            actions = (*actions, *more)
            if not admitted:
                delayed.append(each.name)
    due = frozenset(state.due).difference(delayed)
    state, more = _start_due(spec, state.replace(due=tuple(delayed)), due, daemons)
    return state, (*actions, *more)


def _start_due(spec: MasterSpec, state: Master, due: frozenset[str], daemons: Daemons) -> Result:
    """Start the triggered daemons, except those that were stopped manually."""
    wanted = legion.choose(state, (each for each in spec.daemons if each.name in due))
    idle = [
        each
        for each in wanted
        if is_absent(state, each.name, daemons) and each.name not in state.waiting
    ]
    begun = (*state.begun, *(each.name for each in idle))
    state = state.replace(begun=begun, unsettled=state.unsettled + len(idle))
    state, actions = order.start(state, idle)
    busy = [each for each in wanted if each not in idle and is_timed(each)]
    doubled: Names = ()
    if any(each.overlap for each in busy):
        from lowsuper.core.master import overlap

        names = tuple(each.name for each in busy if each.overlap)
        doubled = overlap.find_runs(state, names, daemons)
        state, more, daemons = overlap.begin_next(spec, state, doubled, daemons)
        state = state.replace(begun=(*state.begun, *doubled))
        actions = (*actions, *more)
    says = tuple(Say(DaemonBusy(each.name)) for each in busy if each.name not in doubled)
    state, more = order.start_waiting(spec, state, daemons)
    return state, (*says, *actions, *more)


def _stop(spec: MasterSpec, state: Master, names: Names, daemons: Daemons) -> Result:
    held = tuple(name for name in names if name not in state.held)
    if state.aside:
        from lowsuper.core.master import overlap

        names = (*names, *overlap.find_aside(state, names))
    # A reload in progress must no longer wait for these daemons to start again.
    lost = sum(name in held for name in legion.find_counted(spec, state, daemons))
    state = state.replace(
        unsettled=max(0, state.unsettled - lost),
        held=(*state.held, *held),
        returning=tuple(name for name in state.returning if name not in names),
    )
    forgiven = tuple(Tell(name, Halt()) for name in names if isinstance(daemons.get(name), Over))
    state, actions = order.end_with_dependents(spec, state, names, HALT, daemons)
    return state, (*forgiven, *actions)


def replace(spec: MasterSpec, state: Master, names: Names, daemons: Daemons) -> Result:
    """Stop these active daemons and start them again with the current configuration."""
    missing = {*names}.difference(state.returning)
    wanted = (each for each in spec.daemons if each.name in missing and not is_timed(each))
    back = legion.choose(state, wanted)
    state = state.replace(returning=(*state.returning, *(each.name for each in back)))
    return order.end(spec, state, names, HALT, daemons)


def _restart(  # noqa: PLR0917
    spec: MasterSpec,
    state: Master,
    names: Names,
    daemons: Daemons,
    why: str,
    others: Names = (),
) -> Result:
    """Restart the named daemons. `others` are started next and may have to wait for them."""
    counted = legion.find_counted(spec, state, daemons)
    state = state.replace(held=tuple(name for name in state.held if name not in names))
    if START in state.todo:
        return state, ()
    asked = [daemon for daemon in spec.daemons if daemon.name in names]
    barred = legion.say_barred(state, asked)
    names = tuple(daemon.name for daemon in legion.choose(state, asked))
    state = legion.bring_back(
        state, (name for name in names if name not in state.returning), counted, daemons
    )
    state, actions = _restart_chosen(spec, state, names, daemons, why, others)
    return state, (*barred, *actions)


def _restart_chosen(  # noqa: PLR0917
    spec: MasterSpec, state: Master, names: Names, daemons: Daemons, why: str, others: Names
) -> Result:
    needed = set(names) - order.spares_dependents(spec, state, daemons)
    affected = {*names, *order.with_dependents(spec, needed)}
    ended = tuple(
        name
        for name in (daemon.name for daemon in spec.daemons)
        if name in affected and not is_absent(state, name, daemons) and name not in state.returning
    )
    concerned = {*ended, *others, *state.waiting}  # any of these may depend on a restarted daemon
    if set(ended) <= set(names) and not any(
        order.is_ordered(daemon) for daemon in spec.daemons if daemon.name in concerned
    ):
        # A Restart event produces no DaemonDown. Daemons in the stop queue, and predecessors that
        # no reload is replacing, therefore complete their stop and are then started again.
        heard = {n for n in order.find_leavers(state) if not legion.is_reloaded(daemons.get(n))}
        heard.update(name for name, _ in state.ending)
        later = tuple(name for name in ended if name in heard)
        alone = tuple(
            name
            for name in names
            if name in ended
            and name not in later
            and not (name in state.coming and order.is_idle(daemons.get(name, Down())))
        )
        state, ends = order.stay(spec, state, alone)
        state = state.replace(returning=(*state.returning, *later))
        return state, (*(Tell(name, Restart(why)) for name in alone), *ends)
    back = legion.choose(state, (daemon for daemon in spec.daemons if daemon.name in ended))
    state = state.replace(returning=(*state.returning, *(daemon.name for daemon in back)))
    return order.end(spec, state, ended, why, daemons)
