"""The runs of jobs and oneshots that finish although a change replaces or removes them.

A migration that is killed halfway can leave a schema that neither release understands. But an
attempt may also hang, and then the `apply` is the repair. It therefore has a limit, unless it is a
run of a job or no deployment waits for it. The plan chooses the attempts; see `attempt_limits`.

A removed job is not in the stop queue, where it would hold up every restart of its dependencies.
"""

from __future__ import annotations

from collections.abc import Collection

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Starting, Stopping, Up
from lowsuper.core.daemon.states import CRASHED, UNREADY
from lowsuper.core.master.pending import find_owner, select_enabled
from lowsuper.core.master.states import TERMINATE
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled, starts_with_master
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master import stop_order, throttle
lazy from lowsuper.core.master.states import Daemons, MasterState, Names, Result
lazy from lowsuper.core.reload.changes import Attempt
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

NO_DEADLINE: Ns = 0  # as `Attempt.deadline`


def is_task(daemon: DaemonSpec) -> bool:
    """Return whether a daemon is a job or a manual oneshot, which a change alone does not start."""
    return daemon.kind == "oneshot" and not starts_with_master(daemon)


def is_in_progress(current: State | None) -> bool:
    """Return whether a run goes on, or has ended by itself and is in its `post_stop`."""
    if isinstance(current, Stopping):
        return current.then in (CRASHED, UNREADY)
    return isinstance(current, Starting | Up)


def add(state: MasterState, attempts: Collection[Attempt]) -> MasterState:
    """Let these runs finish, in place of what an earlier change has decided for them."""
    merged = {each.name: each for each in (*state.order.attempts, *attempts)}
    return state.with_order(attempts=tuple(merged.values()))


def stop_afterwards(
    spec: MasterSpec, state: MasterState, attempts: Collection[Attempt], daemons: Daemons, now: Ns
) -> Result:
    """Queue the stops of these oneshots, and the restarts of those that are still configured."""
    if not attempts:
        return state, ()
    index = index_of(spec)
    queued = {each.name for each in attempts if each.deadline or each.name in index.by_name}
    enabled = select_enabled(state, index.select(queued))
    restarted = (each.name for each in enabled if not is_scheduled(each))  # a job awaits its time
    state = stop_order.enqueue(spec, state, queued, TERMINATE, daemons)
    state = add(state, attempts).with_order(restarting=state.order.restarting.union(restarted))
    deadlines = [each.deadline for each in attempts if each.deadline]
    return throttle.wake_at(state, now, "attempt", *deadlines) if deadlines else (state, ())


def cancel_repetitions(spec: MasterSpec, state: MasterState, replaced: Names) -> Result:
    """Take back the queued stop and restart of the runs whose change has been undone."""
    configured = index_of(spec).by_name.keys()
    order = state.order
    undone = {each.name for each in order.attempts} & order.stop_queue & configured
    undone.difference_update(replaced)
    if spec.ahead:  # the plan says nothing about the others
        undone.intersection_update(spec.ahead)
    for wait in order.waits:
        if not configured.isdisjoint(wait.starts):
            undone.difference_update(wait.exits)
    if not undone:
        return state, ()
    return stop_order.cancel_stop(
        spec, state.with_order(restarting=order.restarting - undone), undone
    )


def advance(spec: MasterSpec, state: MasterState, daemons: Daemons, now: Ns) -> Result:
    """Go on with the stops of the oneshots whose attempt is over or overdue."""
    remaining = []
    removed = set()
    for each in state.order.attempts:
        current = daemons.get(each.name)
        # While it is stopping, its `post_stop` may be running.
        is_running = isinstance(current, Starting | Up | Stopping) and current.run == each.run
        is_overdue = each.deadline != NO_DEADLINE and now >= each.deadline
        if is_running and not is_overdue:
            remaining.append(each)
        elif each.name not in index_of(spec).by_name:
            removed.add(each.name)  # it must not be retried
    if len(remaining) == len(state.order.attempts):
        return state, ()
    state = state.with_order(attempts=tuple(remaining))
    state = stop_order.enqueue(spec, state, removed - state.order.stopping, TERMINATE, daemons)
    return stop_order.advance(spec, state)


def find_needed(state: MasterState) -> set[str]:
    """Return the removed daemons that must stay until a run has finished."""
    if not state.order.attempts:
        return set()
    runs = {each.name for each in state.order.attempts}
    runs |= {find_owner(state, name) or name for name in runs}  # the next run may have begun
    return {each.name for each in state.deployment.removals if not runs.isdisjoint(each.dependents)}


def is_last(spec: MasterSpec, state: MasterState, name: str) -> bool:
    """Return whether a daemon is stopped when its attempt is over, so that no retry follows."""
    if all(each.name != name for each in state.order.attempts):
        return False
    return name in state.order.stop_queue or name not in index_of(spec).by_name


def delay_retry(spec: MasterSpec, state: MasterState, oneshot: DaemonSpec) -> DaemonSpec:
    """Return settings without an immediate retry, if that would be stopped as soon as it began."""
    if is_last(spec, state, oneshot.name):
        return oneshot.replace(backoff=(SECOND, SECOND))
    return oneshot
