"""The running attempts of oneshots, which `apply` lets finish before it replaces or removes them.

A migration that is killed halfway can leave a schema that neither release understands. But an
attempt may also hang, and then the `apply` is the repair. The wait therefore has a limit.
"""

from __future__ import annotations

from collections.abc import Collection

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Starting, Stopping, Up
from lowsuper.core.master.pending import select_enabled
from lowsuper.core.master.states import TERMINATE
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.master import stop_order, throttle
lazy from lowsuper.core.master.states import Daemons, MasterState, Result
lazy from lowsuper.core.reload.changes import Attempt
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def stop_afterwards(
    spec: MasterSpec, state: MasterState, attempts: Collection[Attempt], daemons: Daemons, now: Ns
) -> Result:
    """Queue the stops of these oneshots, and the restarts of those that are still configured."""
    if not attempts:
        return state, ()
    names = {each.name for each in attempts}
    enabled = select_enabled(state, index_of(spec).select(names))
    restarted = (each for each in enabled if not is_scheduled(each))  # a job awaits its time
    state = stop_order.enqueue(spec, state, names, TERMINATE, daemons)
    state = state.with_order(
        attempts=(*state.order.attempts, *attempts),
        restarting=state.order.restarting.union(each.name for each in restarted),
    )
    return throttle.wake_at(state, now, "attempt", *(each.deadline for each in attempts))


def advance(spec: MasterSpec, state: MasterState, daemons: Daemons, now: Ns) -> Result:
    """Go on with the stops of the oneshots whose attempt is over or overdue."""
    remaining = []
    for each in state.order.attempts:
        current = daemons.get(each.name)
        # While it is stopping, its `post_stop` may be running.
        is_running = isinstance(current, Starting | Up | Stopping) and current.run == each.run
        if is_running and now < each.deadline and each.name in state.order.stop_queue:
            remaining.append(each)
    if len(remaining) == len(state.order.attempts):
        return state, ()
    return stop_order.advance(spec, state.with_order(attempts=tuple(remaining)))


def delay_retry(state: MasterState, oneshot: DaemonSpec) -> DaemonSpec:
    """Return settings without an immediate retry, if that would be stopped as soon as it began."""
    if any(each.name == oneshot.name for each in state.order.attempts):
        return oneshot.replace(backoff=(SECOND, SECOND))
    return oneshot
