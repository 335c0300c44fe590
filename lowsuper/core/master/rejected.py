"""Keep a release that has failed the health check of its trial away from a shared socket.

Each retry would receive its share of the clients' requests. Unless it is reverted, the daemon
therefore stays down until a command starts it, or no other process serves that socket.
"""

from __future__ import annotations

from lowsuper.core.daemon.states import UNREADY, Stopping
from lowsuper.core.events import Log
from lowsuper.core.master import overlap, start_order, stop_order, trials
from lowsuper.core.master.conditions import can_share_check, is_coming_up, is_inactive, is_serving
from lowsuper.core.master.pending import find_pending
from lowsuper.core.master.states import FAILED, TERMINATE
from lowsuper.core.report.log_events import RecoveryStarted
from lowsuper.core.spec.index import index_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.master.states import Daemons, MasterState, Result
    from lowsuper.core.spec.model import MasterSpec


def hold(
    spec: MasterSpec, state: MasterState, name: str, on_trial: set[str], daemons: Daemons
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
    state = trials.end(state, names).with_deployment(rejected=state.deployment.rejected | names)
    state, stops = stop_order.stop(spec, state, names, TERMINATE, daemons)
    log = Log(RecoveryStarted(name, "not restarting while another process serves its socket"))
    return state, (log, *stops)


def advance(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Forget the daemons that a command has started, and start those that are needed again."""
    held, needed = set(), []
    for daemon in index_of(spec).select(state.deployment.rejected):
        name, pending = daemon.name, find_pending(state, daemon.name)
        if pending.start or not (pending.stop or is_inactive(daemons.get(name))):
            continue
        if pending.stop or any(_covers(state, n, daemons) for n in _find_peers(spec, state, name)):
            held.add(name)
        else:
            needed.append(daemon)
    state = state.with_deployment(rejected=frozenset(held))
    if not needed:
        return state, ()
    # Another trial stops them again if the other processes come back.
    names = [each.name for each in needed]
    state = trials.set_outcome(trials.begin(state, names), names, FAILED)
    state, starts = start_order.start(state, needed)
    state, more = start_order.start_waiting(spec, state, daemons)
    return state, (*starts, *more)


def _find_peers(spec: MasterSpec, state: MasterState, name: str) -> set[str]:
    """Return the other daemons and old instances that use one of a daemon's sockets."""
    index = index_of(spec)
    users = {n for each in index.by_name[name].listen for n in index.socket_users(each.endpoint)}
    return users.union(overlap.find_old_instances(state, users)) - {name}


def _covers(state: MasterState, name: str, daemons: Daemons) -> bool:
    """Return whether a daemon serves, or is being restarted without having failed a check."""
    current = daemons.get(name)
    if isinstance(current, Stopping) and current.then == UNREADY:
        return False
    is_due = find_pending(state, name).start not in ("", "blocked")
    return is_serving(current) or is_coming_up(current) or is_due
