"""Keep a release that has failed the health check of its trial away from a shared socket.

Each retry would receive its share of the clients' requests. Unless it is reverted, the daemon
therefore stays down until a command starts it, or no other process serves that socket.

Once it is down, another process on the socket checks its own health. If that witness fails too, the
cause was an outage, as of a database, and the daemon gets a new trial when the witness passes.
"""

from __future__ import annotations

from lowsuper.core.daemon.states import UNREADY, Stopping, Up
from lowsuper.core.events import CheckHealth, Dispatch, Log
from lowsuper.core.master import start_order
from lowsuper.core.master.conditions import can_share_check, is_coming_up, is_inactive, is_serving
from lowsuper.core.master.pending import find_pending
from lowsuper.core.master.states import FAILED, TERMINATE, Inquiry
from lowsuper.core.report.log_events import RecoveryStarted
from lowsuper.core.spec.index import index_of
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master import stop_order
lazy from lowsuper.core.master.deploy import overlap, trials
lazy from lowsuper.core.master.states import Daemons, MasterState, NameSet, Result
lazy from lowsuper.core.spec.model import MasterSpec


def hold(
    spec: MasterSpec, state: MasterState, name: str, on_trial: NameSet, daemons: Daemons
) -> Result:
    """Stop a daemon that has failed its check, and the new replicas that may have answered it."""
    index = index_of(spec)
    if name not in on_trial or name in state.deployment.pinned:
        return state, ()
    daemon = index.by_name[name]
    names = on_trial & index.siblings(name) if can_share_check(daemon) else {name}
    is_covered = any(is_serving(daemons.get(n)) for n in _find_peers(spec, state, name) - names)
    if not is_covered or daemon.restart == "never":
        return state, ()
    state = trials.end(state, names).with_rejected(state.deployment.rejected - names)
    state = state.with_deployment(
        rejected=state.deployment.rejected | names,
        inquiries=(*state.deployment.inquiries, *map(Inquiry, sorted(names))),
    )
    state, stops = stop_order.stop(spec, state, names, TERMINATE, daemons)
    log = Log(RecoveryStarted(name, "not restarting while another process serves its socket"))
    return state, (log, *stops)


def advance(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Forget the daemons that a command has started, and start those that are needed again."""
    state, cleared = _hear_witnesses(state, daemons)
    held = set()
    needed = []
    for daemon in index_of(spec).select(state.deployment.rejected):
        name = daemon.name
        pending = find_pending(state, daemon.name)
        if pending.start or not (pending.stop or is_inactive(daemons.get(name))):
            continue
        is_covered = any(_covers(state, n, daemons) for n in _find_peers(spec, state, name))
        if pending.stop or (is_covered and name not in cleared):
            held.add(name)
        else:
            needed.append(daemon)
    state = state.with_rejected(frozenset(held))
    if not needed:
        return _ask_witnesses(spec, state, daemons)
    # Another trial stops them again if the other processes come back.
    names = [each.name for each in needed]
    state = trials.set_outcome(trials.begin(state, names), names, FAILED)
    state, starts = start_order.start(state, needed)
    state, more = start_order.start_waiting(spec, state, daemons)
    return state, (*starts, *more)


def _ask_witnesses(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Request a check for each inquiry that has no witness, once no rejected process can answer."""
    if not all(is_inactive(daemons.get(name)) for name in state.deployment.rejected):
        return state, ()
    inquiries = list[Inquiry]()
    checks = dict[str, Dispatch]()
    for each in state.deployment.inquiries:
        peers = () if each.witness else sorted(_find_peers(spec, state, each.name))
        witness = next((name for name in peers if is_serving(daemons.get(name))), "")
        if isinstance(current := daemons.get(witness), Up):
            checks[witness] = Dispatch(witness, CheckHealth(current.since))
        inquiries.append(each.replace(witness=each.witness or witness))
    return state.with_deployment(inquiries=tuple(inquiries)), tuple(checks.values())


def _hear_witnesses(state: MasterState, daemons: Daemons) -> tuple[MasterState, set[str]]:
    """End the inquiries whose witness has passed; also return the daemons whose outage is over."""
    inquiries = list[Inquiry]()
    cleared = set[str]()
    for each in state.deployment.inquiries:
        current = daemons.get(each.witness)
        if not isinstance(current, Up):  # another has to be asked
            inquiries.append(Inquiry(each.name, "", each.is_outage or _is_stopped_as_sick(current)))
        elif current.checked_from:  # it has not passed yet
            inquiries.append(each.replace(is_outage=each.is_outage or bool(current.detail)))
        elif each.is_outage:
            cleared.add(each.name)
    return state.with_deployment(inquiries=tuple(inquiries)), cleared


def _is_stopped_as_sick(current: State | None) -> bool:
    return isinstance(current, Stopping) and current.then == UNREADY


def _find_peers(spec: MasterSpec, state: MasterState, name: str) -> set[str]:
    """Return the other daemons and old instances that use one of a daemon's sockets."""
    index = index_of(spec)
    users = {n for each in index.by_name[name].listen for n in index.socket_users(each.endpoint)}
    return users.union(overlap.find_old_instances(state, users)) - {name}


def _covers(state: MasterState, name: str, daemons: Daemons) -> bool:
    """Return whether a daemon serves, or is being restarted without having failed a check."""
    current = daemons.get(name)
    if _is_stopped_as_sick(current):
        return False
    is_due = find_pending(state, name).start not in ("", "blocked")
    return is_serving(current) or is_coming_up(current) or is_due
