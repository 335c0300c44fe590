"""Warnings about timing settings that are valid but unlikely to work as intended."""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.core.base.units import SECOND, format_duration
from lowsuper.core.spec.backoff import QUICK_EXIT, restart_delay
from lowsuper.core.spec.legion import margin
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.spec.legion import LegionSpec
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

MIN_LEGION_SLACK = SECOND
"""A busy host can delay a process for about this long."""


def timing_warnings(spec: MasterSpec) -> Iterator[ConfigProblem]:
    """Yield warnings about restart limits, jitter and legion timings."""
    for daemon in spec.daemons:
        yield from _check_restart_limit(daemon)
        if daemon.every and daemon.jitter and daemon.jitter > daemon.every:
            reason = f"jitter exceeds the interval; limited to {format_duration(daemon.every)}"
            yield ConfigProblem(daemon.origin, reason, daemon.name, is_error=False)
    for legion in spec.legions:
        if legion.etcd is not None:
            continue
        slack = _legion_slack(spec, legion)
        if slack >= MIN_LEGION_SLACK:
            continue
        origins = [each for each in spec.origins if each.key in ("legion-tolerance", "legion-freq")]
        reason = (
            f"the timings of legion {legion.name} are too tight: a delay of more than "
            f"{format_duration(max(0, slack))} on a busy host causes a spurious restart"
        )
        advice = "use legion-freq = 1 or more, and a legion-tolerance of at least five times that"
        origin = origins[-1] if origins else legion.origin
        yield ConfigProblem(origin, reason, advice=advice, is_error=False)


def _check_restart_limit(daemon: DaemonSpec) -> Iterator[ConfigProblem]:
    """Warn if a daemon that always fails immediately would never reach `max_restarts`."""
    if daemon.max_restarts is None or daemon.restart == "never":
        return
    limit, window = daemon.max_restarts
    delays = sum(restart_delay(daemon, count + 1, 0, count) for count in range(limit))
    if limit and delays >= window:
        reason = (
            f"the limit cannot be reached within {format_duration(window)}: after immediate "
            f"failures, the restart delays add up to {format_duration(delays)}"
        )
        minutes = (delays + limit * QUICK_EXIT) // (60 * SECOND) + 1  # the runs take time too
        origin = daemon.origin.of_key("max_restarts", str(limit))
        advice = f"{limit}/{minutes}m"
        yield ConfigProblem(
            origin, reason, daemon.name, f"use max_restarts = {advice}", is_error=False
        )


def _legion_slack(spec: MasterSpec, legion: LegionSpec) -> Ns:
    """Return how late a lease renewal may be before the lord begins to stop its daemons."""
    timeouts = [each.stop_timeout or 0 for each in spec.daemons if each.legion == legion.name]
    return legion.tolerance - margin(legion.tolerance) - legion.freq - max(timeouts, default=0)
