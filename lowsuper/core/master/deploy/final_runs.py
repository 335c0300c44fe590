"""The runs of oneshots that `apply --release` does not retry.

A rollback follows their failure, and a second attempt could repeat the first half of a migration.
Only that one run is final: a later start of the oneshot is retried as its settings say.
"""

from __future__ import annotations

from lowsuper.core.daemon import Down
from lowsuper.core.master.conditions import has_failed
from lowsuper.core.reload.changes import IN_PLACE
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import has_restart_policy, is_scheduled
lazy from lowsuper.core.events import ConfigApplied
lazy from lowsuper.core.master.states import Daemons, MasterState, Names
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def record(
    spec: MasterSpec, state: MasterState, event: ConfigApplied, daemons: Daemons
) -> MasterState:
    """Note the runs that a plan begins. Any other `apply` allows retries again."""
    if not event.is_single_attempt:
        return state.with_deployment(final_runs=())
    runs = dict(state.deployment.final_runs)
    started = (each.name for each in event.replacements if each.method != IN_PLACE)
    for daemon in filter(_has_single_attempt, index_of(spec).select(started)):
        runs[daemon.name] = daemons.get(daemon.name, Down()).run + 1
    return state.with_deployment(final_runs=tuple(runs.items()))


def _has_single_attempt(daemon: DaemonSpec) -> bool:
    if daemon.kind != "oneshot" or not daemon.release or is_scheduled(daemon):
        return False
    ends_more_than_itself = daemon.control or daemon.on_give_up != "stop"
    return not (has_restart_policy(daemon) or ends_more_than_itself)


def forbid_retry(state: MasterState, oneshot: DaemonSpec, daemons: Daemons) -> DaemonSpec:
    """Return settings without a retry, if the oneshot's present run is final."""
    if (oneshot.name, daemons[oneshot.name].run) in state.deployment.final_runs:
        return oneshot.replace(restart="once")
    return oneshot


def list_failed(state: MasterState, daemons: Daemons) -> Names:
    """Return the oneshots that lack only a retry, which the next `apply` gives them."""
    return tuple(
        name
        for name, run in state.deployment.final_runs
        if has_failed(daemons.get(name)) and daemons[name].run == run
    )
