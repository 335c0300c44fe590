"""The rate limit on actions that can trigger themselves.

An on-demand daemon may exit without accepting the connection that started it. A daemon or hook may
modify a file that is watched for it, or reload the master. Each such action passes through `admit`.
An action over the limit is delayed, never dropped. `core.spec.backoff` defines the limit.
"""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.events import Log, SetTimer
from lowsuper.core.report.log_events import ActionThrottled
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.master.states import Actions, MasterState, Result
lazy from lowsuper.core.spec.backoff import INTERVAL, take_token

type Buckets = tuple[tuple[str, Ns], ...]


def admit(buckets: Buckets, action: str, now: Ns) -> Buckets | ActionThrottled:
    """Return the new buckets if an action may run now, and otherwise how long it must wait.

    Args:
        buckets: when each action's bucket is full again.
        action: identifies the bucket and names the action in the log.
        now: CLOCK_MONOTONIC in nanoseconds.
    """
    in_use = {key: full for key, full in buckets if full > now}
    in_use[action], delay = take_token(in_use.get(action, 0), now)
    return ActionThrottled(action, delay) if delay else tuple(in_use.items())


def admit_or_delay(state: MasterState, action: str, now: Ns) -> tuple[bool, MasterState, Actions]:
    """Return whether an action may run now; if not, set the master's timer for the next attempt."""
    result = admit(state.buckets, action, now)
    if not isinstance(result, ActionThrottled):
        return True, state.replace(buckets=result), ()
    delayed = action, now + result.delay
    if delayed in state.delayed:
        return False, state, ()
    state, timer = wake_at(state, now, *delayed)
    return False, state, (Log(result), *timer)


def refund(state: MasterState, actions: Iterable[str]) -> MasterState:
    """Return the last token of each action, which has turned out to do useful work."""
    useful = set(actions)
    buckets = tuple(
        (key, full - INTERVAL if key in useful else full) for key, full in state.buckets
    )
    return state.replace(buckets=buckets)


def on_demand_start(name: str) -> str:
    """Return the action for the on-demand starts of a daemon."""
    return f"on-demand start of {name}"


def wake_at(state: MasterState, now: Ns, action: str, *times: Ns) -> Result:
    """Let the master's timer expire at each of these times too."""
    return set_timer(state.replace(delayed=(*state.delayed, *((action, at) for at in times))), now)


def set_timer(state: MasterState, now: Ns, *deadlines: Ns) -> Result:
    """Set the master's only timer for the next delayed action, file change or given deadline."""
    delayed = tuple(pair for pair in state.delayed if pair[1] > now)
    times = [*deadlines, *(at for _, at in delayed)]
    if state.files.deadline > now:
        times.append(state.files.deadline)
    return state.replace(delayed=delayed), ((SetTimer(0, min(times)),) if times else ())
