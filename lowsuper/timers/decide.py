"""Pure functions that compute when a run is due and how clock changes affect it.

Calendar schedules use the wall clock, which can be set. Intervals use CLOCK_BOOTTIME, which cannot.
Both advance during system suspend, so a daemon that missed runs is started once on resume.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND, Ns

MINUTE: Ns = 60 * SECOND
# If the clock is set forward by less than this, a job catches up with one run. If it is set back by
# less, no job with a fixed hour is repeated.
CORRECTION_THRESHOLD: Ns = 180 * MINUTE
"""A clock step this large is a correction, and skipped runs are not made up, as in cron(8)."""


class ClockReading(Record):
    """Simultaneous readings of the wall clock and the boot clock."""

    wall: Ns  # CLOCK_REALTIME
    boot: Ns  # CLOCK_BOOTTIME


class NextRun(Record):
    """The next scheduled run of a daemon."""

    planned: Ns  # CLOCK_BOOTTIME for an interval schedule, otherwise CLOCK_REALTIME
    every: Ns = 0  # the interval, or 0 for a calendar schedule
    delay: Ns = 0  # random jitter


def clock_step(before: ClockReading, now: ClockReading) -> Ns:
    """Return how far the wall clock was stepped between two readings; negative is backward."""
    return (now.wall - before.wall) - (now.boot - before.boot)


def needs_rescheduling(step: Ns) -> bool:
    """Return whether a clock step requires calendar schedules to be recomputed.

    A small forward step does not, because the skipped runs simply become overdue.
    """
    return step <= -MINUTE or step >= CORRECTION_THRESHOLD


def latest_time_reached(previous: Ns, step: Ns, now: ClockReading) -> Ns:
    """Return the latest wall-clock time reached before the clock was set back, or 0.

    Args:
        previous: The result after the previous clock step.
        step: The result of `clock_step`.
        now: The time after the step.
    """
    if abs(step) >= CORRECTION_THRESHOLD:
        return Ns(0)
    return max(previous, now.wall - step) if step < 0 else previous


def due_time(run: NextRun, now: ClockReading) -> Ns:
    """Return the wall-clock time at which a run is due."""
    due = run.planned + run.delay
    return due + now.wall - now.boot if run.every else due


def next_interval_run(run: NextRun, now: ClockReading, delay: Ns) -> NextRun:
    """Return the run that follows `run` in an interval schedule, with `delay` as jitter.

    The interval is counted from the planned time, so the schedule does not drift.
    """
    missed = max(0, now.boot - run.planned) // run.every
    return NextRun(run.planned + (missed + 1) * run.every, run.every, delay)
