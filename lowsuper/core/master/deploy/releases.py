"""A release is one unit: once a daemon has failed in it, no other daemon moves to it.

The daemons whose `release` leads into the same directory are treated like the replicas of a set.
Those that wait for their turn are skipped, and `recovery` sends those back that are on trial.
"""

from __future__ import annotations

from lowsuper.core.events import Log
from lowsuper.core.master.conditions import has_failed
from lowsuper.core.master.pending import replacements_of
from lowsuper.core.master.states import UNCONFIRMED
from lowsuper.core.report.log_events import RolloutFinished
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import starts_with_master
lazy from lowsuper.core.events import RunFailed
lazy from lowsuper.core.master.deploy import rollout, trials
lazy from lowsuper.core.master.states import Daemons, MasterState, Names, Result
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def is_rejection(spec: MasterSpec, state: MasterState, event: RunFailed, daemons: Daemons) -> bool:
    """Return whether a failed run speaks against the release that the file names."""
    name = event.name
    daemon = index_of(spec).by_name.get(name)
    if daemon is None or not daemon.release or name in state.deployment.pinned:
        return False
    if name in state.order.restarting or name in state.order.stop_queue:
        return False  # the run was being ended anyway, and may be one of the earlier release
    if name in state.deployment.on_trial:
        return not event.is_spared
    if event.is_recycled or not starts_with_master(daemon):
        return False
    # A migration may fail once, and succeed when it is retried.
    return daemon.kind != "oneshot" or has_failed(daemons.get(name))


def list_movers(spec: MasterSpec, state: MasterState, failed: str) -> Names:
    """Return the daemons of other sets that are moving to the release of a failed daemon."""
    index = index_of(spec)
    release = _identify_release(index.by_name[failed])
    deployment = state.deployment
    candidates = replacements_of(state).keys() - deployment.undone - index.siblings(failed)
    movers = []
    for daemon in index.select(candidates):
        change = replacements_of(state)[daemon.name]
        # In a rollback, the last process to start may have been that of the rejected release.
        earlier = change.previous or change.started
        has_left_another = earlier is not None and earlier.chdir != daemon.chdir
        if daemon.release and _identify_release(daemon) == release and has_left_another:
            movers.append(daemon.name)
    return tuple(movers)


def _identify_release(daemon: DaemonSpec) -> list[str]:
    """Return the components of the link's target, without the subdirectory of a daemon."""
    link = (daemon.release or "").rstrip("/").split("/")
    target = (daemon.chdir or "").split("/")
    if link == target:  # it leads through no link
        return target
    while link and target and link[-1] == target[-1]:
        link.pop()
        target.pop()
    return target


def halt(state: MasterState, failed: str, movers: Names) -> Result:
    """End the rollouts and the trials of these daemons, so that no old process is stopped."""
    names = frozenset(movers)
    logs = []
    for each in state.deployment.rollouts:
        if names.isdisjoint((*each.queue, *each.updated)):
            continue
        state = rollout.end(state, each)
        name = each.queue[0] if each.queue else each.updated[-1]
        reason = f"{failed} has failed in the same release"
        logs.append(Log(RolloutFinished(name, False, each.queue, reason)))
    tried = state.deployment.on_trial & names
    return trials.set_outcome(trials.end(state, tried), tried, UNCONFIRMED), tuple(logs)
