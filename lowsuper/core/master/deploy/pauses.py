"""What a rollout does about replicas that pause after a successful exit.

A server that exits soon after its trial looks like a batch worker. With a long `backoff`, it could
leave no replica running, so `apply` keeps the last replica of the old release for a while. A real
batch worker gives itself away, because its old release pauses too.

A pausing replica is awaited only if no other on the new release serves, and its `backoff` is at
most 30 seconds. With a longer one, `apply` fails if a pause ends before the proof is complete.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff, Up
from lowsuper.core.master.conditions import is_between_batches, is_serving
from lowsuper.core.master.pending import find_previous, replacements_of
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import OVERLAP_MIN_UPTIME
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.master import throttle
lazy from lowsuper.core.master.deploy.retries import MAX_SKIPPED_DELAY
lazy from lowsuper.core.master.states import Daemons, MasterState, Result, Rollout
lazy from lowsuper.core.reload.changes import IN_PLACE
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

_EXTRA_UPTIME = 10 * SECOND  # beyond its trial, before a new release replaces the last old replica
_TIMER = "pause"


# With a `backoff` of over 30 seconds, `restart --rolling` may stop the last replica that works.
# `apply` instead keeps the last old one until a new one has run for 10 seconds beyond its trial.
def awaits_batch(spec: MasterSpec, rollout: Rollout, name: str, daemons: Daemons) -> bool:
    """Return whether no peer on the new release serves, but the short pause of one will end."""
    index = index_of(spec)
    # A rolling restart can include other daemons, which cannot cover for a replica.
    peers = index.siblings(name).intersection(rollout.updated) or rollout.updated
    if any(is_serving(daemons.get(each)) for each in peers):
        return False
    paused = index.select(each for each in peers if is_between_batches(daemons.get(each)))
    return not all(map(_has_long_pauses, paused))


def keep_last_replica(
    spec: MasterSpec, state: MasterState, rollout: Rollout, name: str, daemons: Daemons, *, now: Ns
) -> Result | None:
    """Delay the turn of a daemon, or fail its deployment. Return None if it may be replaced."""
    index = index_of(spec)
    daemon = index.by_name[name]
    if not (_has_long_pauses(daemon) and _is_last_old_replica(spec, state, rollout, name, daemons)):
        return None
    updated = {n: daemons.get(n) for n in rollout.updated if n in index.siblings(name)}
    paused = [(x.until, n) for n, x in updated.items() if type(x) is Backoff and x.is_recycled]
    if rollout.has_batches:
        return (state, ()) if paused else None
    trial = OVERLAP_MIN_UPTIME if daemon.min_uptime is None else daemon.min_uptime
    proven_at = [x.since + trial + _EXTRA_UPTIME for x in updated.values() if type(x) is Up]
    if any(at <= now for at in proven_at) or not (proven_at or paused):
        return None
    if not paused:
        return _wait_until(state, min(proven_at), now)
    end, first = min(paused)
    deadline = end - SECOND  # its next run would hide the pause
    if now < deadline:
        return _wait_until(state, min([deadline, *proven_at]), now)
    return _replace_rollout(state, rollout, rollout.replace(overdue=first)), ()


def take_overdue(state: MasterState) -> tuple[MasterState, str]:
    """Return a replica whose pause has failed its deployment, or "". Each is returned once."""
    for rollout in state.deployment.rollouts:
        if rollout.overdue:
            return _replace_rollout(state, rollout, rollout.replace(overdue="")), rollout.overdue
    return state, ""


def _replace_rollout(state: MasterState, old: Rollout, new: Rollout) -> MasterState:
    rollouts = tuple(new if each == old else each for each in state.deployment.rollouts)
    return state.with_deployment(rollouts=rollouts)


def _is_last_old_replica(
    spec: MasterSpec, state: MasterState, rollout: Rollout, name: str, daemons: Daemons
) -> bool:
    """Return whether only this replica serves on the old release, and its turn would end that."""
    change = replacements_of(state).get(name)
    if name not in state.deployment.pinned or find_previous(state, name):
        return False  # there is no earlier release to keep
    if change and change.method == IN_PLACE:
        return False
    siblings = index_of(spec).siblings(name)
    return [n for n in rollout.queue if n in siblings and is_serving(daemons.get(n))] == [name]


def _has_long_pauses(daemon: DaemonSpec) -> bool:
    is_long = daemon.backoff is not None and daemon.backoff[0] > MAX_SKIPPED_DELAY
    return is_long and daemon.restart == "always"


def _wait_until(state: MasterState, at: Ns, now: Ns) -> Result:
    if (_TIMER, at) in state.delayed:
        return state, ()
    return throttle.wake_at(state, now, _TIMER, at)
