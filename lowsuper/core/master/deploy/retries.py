"""The failed oneshots that `apply` tries again without waiting for their restart delay.

The operator may have repaired the cause, and the deployment would otherwise fail with the old
error. The run counts as an automatic restart, so repeating `apply` cannot defeat `max_restarts`.

After a crash, a changed daemon waits for a retry only while a deployment waits for it too; an
unchanged one waits only for the first attempt.
"""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff
from lowsuper.core.master.conditions import awaits_dependencies
from lowsuper.core.spec.index import index_of
lazy from lowsuper.core.master.dependencies import Availability
lazy from lowsuper.core.master.states import Daemons, MasterState, Names
lazy from lowsuper.core.reload.changes import START, Replacement
lazy from lowsuper.core.spec.backoff import max_restart_delay
lazy from lowsuper.core.spec.model import MasterSpec

MAX_SKIPPED_DELAY = 30 * SECOND  # a delay that can grow further may respect a rate limit


# A oneshot that has given up, or has a longer delay, needs `start` and another `apply`. An `apply`
# without changes succeeds without running a oneshot that has failed at boot.
def find_retries(
    spec: MasterSpec, state: MasterState, names: Iterable[str], daemons: Daemons
) -> Names:
    """Return the oneshots with a short delay among these daemons and what holds them back."""
    index = index_of(spec)
    if index.oneshots.isdisjoint(state.failed_oneshots):
        return ()
    nodes = Availability(spec, state, daemons)
    todo = [*names]
    seen = set[str]()
    for name in todo:  # grows; the failure behind an available dependency holds nothing back
        required = index.cohort_of[name].requires if name in index.cohort_of else ()
        missing = [node for node in required if node not in seen and not nodes.is_available(node)]
        seen.update(required)
        todo += index.expand(missing)
    return tuple(
        each.name
        for each in index.select(index.oneshots.intersection(todo))
        if isinstance(current := daemons.get(each.name), Backoff)
        if not awaits_dependencies(current) and max_restart_delay(each) <= MAX_SKIPPED_DELAY
    )


def list_planned(plan: Iterable[Replacement], daemons: Daemons) -> Names:
    """Return the retries in a plan that has not begun. They replace nothing."""
    # Any other daemon in its restart delay counts as active, so its method is not START.
    starts = (each.name for each in plan if each.method == START)
    return tuple(name for name in starts if isinstance(daemons.get(name), Backoff))
