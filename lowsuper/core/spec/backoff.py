"""Restart delays, and the token bucket that limits triggered actions.

The default follows uWSGI's `uwsgi_spawn_daemon`. A daemon that exits within 3 s waits one second
per previous start, minus its uptime: at least 1 s, and at most `max_throttle` (default: 300 s).
Unlike in uWSGI, the uptime excludes the preceding delay, and a run of `STABLE_UPTIME` resets the
count. If `backoff` is configured, the delay instead doubles with each counted start. With
`exponential_backoff` it also doubles, but only after an immediate first restart.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.spec.model import has_succeeded, min_uptime_of
lazy from lowsuper.core.spec.model import DaemonSpec

QUICK_EXIT = 3 * SECOND
STABLE_UPTIME = 30 * SECOND
DEFAULT_MAX_DELAY = 300 * SECOND
EXPONENTIAL_DELAYS = SECOND // 2, 30 * SECOND
MAX_DOUBLINGS = 40  # a daemon may have failed millions of times

CRASH_LOOP_FAILURES = 5  # exits within CRASH_LOOP_WINDOW
CRASH_LOOP_WINDOW = 60 * SECOND

BURST = 10  # repetitions of a triggered action that are allowed without delay
INTERVAL = SECOND  # between further repetitions


def take_token(full: Ns, now: Ns) -> tuple[Ns, Ns]:
    """Take a token from the bucket that limits a triggered action, such as a reload.

    Args:
        full: when the bucket is full again; 0 for an unused one.
        now: CLOCK_MONOTONIC in nanoseconds.

    Returns:
        The new value of `full`, and the delay until a token is available; 0: one was taken.
    """
    later = max(full, now) + INTERVAL
    delay = later - BURST * INTERVAL - now
    return (full, delay) if delay > 0 else (later, 0)


def default_restart_delay(spawns: int, age: Ns, max_delay: Ns | None) -> Ns:
    """Return the default, uWSGI-style restart delay in nanoseconds.

    Args:
        spawns: The number of starts since the last stable run; at least 1.
        age: The duration of the last run.
        max_delay: The configured `max_throttle`; None or 0 means 300 s.
    """
    if age > QUICK_EXIT:
        return 0
    delay = max(1, spawns - age // SECOND) * SECOND
    return min(delay, max_delay or DEFAULT_MAX_DELAY)


def count_spawns(spawns: int, age: Ns) -> int:
    """Return the start count after a run of duration `age`; a stable run resets it to 0."""
    return 0 if age >= STABLE_UPTIME else spawns


def is_completed_batch(spec: DaemonSpec, status: int | None, age: Ns) -> bool:
    """Return whether a run has ended by design, like that of a worker after a number of jobs."""
    return age > QUICK_EXIT and age >= min_uptime_of(spec) and has_succeeded(spec, status)


def restart_delay(spec: DaemonSpec, spawns: int, age: Ns, restarts: int = 0) -> Ns:
    """Return a daemon's restart delay in nanoseconds.

    `spawns` and `age` are as in `default_restart_delay`. `restarts` is the number of recorded
    restarts. Unless it is less than `spawns`, the first of those starts was a restart too.
    """
    if spec.backoff is not None:
        return _double(*spec.backoff, spawns - 1)
    if not spec.exponential_backoff:
        return default_restart_delay(max(spawns, 1), age, spec.max_throttle)
    earlier = spawns if restarts >= spawns else spawns - 1
    initial_delay, max_delay = EXPONENTIAL_DELAYS
    return _double(initial_delay, spec.max_throttle or max_delay, earlier - 1) if earlier else 0


def max_restart_delay(spec: DaemonSpec) -> Ns:
    """Return the length to which a daemon's restart delay can grow."""
    if spec.backoff is not None:
        return spec.backoff[1]
    default = EXPONENTIAL_DELAYS[1] if spec.exponential_backoff else DEFAULT_MAX_DELAY
    return spec.max_throttle or default


def _double(initial_delay: Ns, max_delay: Ns, times: int) -> Ns:
    return Ns(min(initial_delay << min(max(times, 0), MAX_DOUBLINGS), max_delay))
