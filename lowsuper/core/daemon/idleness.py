"""Decide when an on-demand daemon has been idle for `idle_stop`. Pure.

The master samples the daemon's sockets several times per timeout, and before and after each health
check. Activity during a check may be the check or a client, so it always delays the stop. To keep
checks from delaying it forever, they are skipped when they explain all recent activity.

The sockets are briefly unobserved during a sample, a reload and a re-exec. A master that is
suspended at such a moment misses every connection, so a long-overdue sample counts as activity.

The stop can be 25% late, or about 50% with a health check, and waits for a start or deployment.
Without `start_timeout`, however, an idle daemon that never becomes ready is stopped.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
lazy from lowsuper.core.base.units import Ns

SAMPLES = 4  # per timeout


class IdleState(Record):
    """The connection activity of a running daemon. Times are CLOCK_MONOTONIC."""

    since: Ns  # no connection has been seen after this time
    at: Ns  # the next sample
    is_busy: bool = False  # a connection is known to have existed since the last sample
    used: Ns = 0  # the last activity that no health check explains
    is_checking: bool = False  # a health check has been running since the last sample


def initial_state(now: Ns, timeout: Ns) -> IdleState:
    """Return the state of a daemon that has just started."""
    return IdleState(now, now + timeout // SAMPLES, used=now)


def sample(
    state: IdleState, now: Ns, timeout: Ns, *, has_arrived: bool, is_connected: bool
) -> IdleState:
    """Update the idle time from the latest connection check, and schedule the next check.

    Args:
        state: the previous state.
        now: the time.
        timeout: the value of `idle_stop`.
        has_arrived: whether a connection arrived since the last sample.
        is_connected: whether a connection is open now.
    """
    is_overdue = now - state.at > timeout // 2
    if has_arrived or is_connected or state.is_busy or is_overdue:
        state = state.replace(since=now, used=state.used if state.is_checking else now)
    at = min(now + timeout // SAMPLES, state.since + timeout)
    return state.replace(at=at, is_busy=is_connected)


def is_idle(state: IdleState, now: Ns, timeout: Ns) -> bool:
    """Return whether the daemon may be stopped, given a sample taken at `now`."""
    return now - state.since >= timeout


def allows_check(state: IdleState, now: Ns, timeout: Ns) -> bool:
    """Return whether a health check may run, given a sample taken at `now`."""
    return state.since <= state.used or now - state.used < timeout // 2
