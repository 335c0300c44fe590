"""Parse and validate the keys that control when a daemon is started and replaced."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from lowsuper.config.key_problem import KeyProblem
from lowsuper.config.values import parse_choice
from lowsuper.core.base.units import format_duration
from lowsuper.core.daemon.early_start import unsupported_fields
from lowsuper.core.spec.model import (
    EARLY,
    MANUAL,
    ON_DEMAND,
    WITH_MASTER,
    is_scheduled,
    min_uptime_of,
)
from lowsuper.core.spec.values import CONNECTING_PROBES
lazy from lowsuper.core.spec.model import DaemonSpec

START_MODES = (WITH_MASTER, EARLY, ON_DEMAND, MANUAL)
_ALIASES = {
    "on_demand": ON_DEMAND,
    "ondemand": ON_DEMAND,
    "demand": ON_DEMAND,
    "true": WITH_MASTER,
    "yes": WITH_MASTER,
    "false": MANUAL,
    "no": MANUAL,
}
_ON_DEMAND_CONFLICTS = ("pidfile", "legion", "stdin", "tty", "control")
_OVERLAP_CONFLICTS = (
    ("pidfile", "because a pidfile can identify only one process"),
    ("legion", "because a legion allows only one running instance"),
    ("control", "because the exit of the old process would stop the master"),
    ("tty", "because two processes cannot share a terminal"),
    ("stdin", "because only one process can read standard input"),
)
"""The keys that conflict with `overlap`, each with the reason."""


def parse_start(text: str) -> str:
    """Parse the start mode: auto, early, on-demand or manual."""
    return parse_choice(text, START_MODES, _ALIASES)


def find_problems(daemons: Iterable[DaemonSpec]) -> Iterator[KeyProblem]:
    """Yield a problem for each invalid start setting."""
    for daemon in daemons:
        if daemon.start != WITH_MASTER and is_scheduled(daemon):
            reason = "conflicts with `at` and `every`, which schedule the daemon's starts"
            yield KeyProblem("start", reason, advice="remove one of them", daemon=daemon.name)
        elif daemon.start == MANUAL and daemon.control:
            reason = "conflicts with the control key, which requires the daemon to be running"
            yield KeyProblem("start", reason, advice="remove one of them", daemon=daemon.name)
        elif daemon.start == MANUAL and daemon.pidfile is not None:
            reason = (
                "conflicts with pidfile: a new master would not adopt a manually started daemon"
            )
            yield KeyProblem("start", reason, advice="remove one of them", daemon=daemon.name)
        elif daemon.start == ON_DEMAND:
            yield from _check_on_demand(daemon)
        elif daemon.start == EARLY:
            for need in unsupported_fields(daemon):
                reason = f"conflicts with {need}, which is unavailable during early boot"
                yield KeyProblem("start", reason, advice="remove one of them", daemon=daemon.name)
        if daemon.overlap:
            yield from _check_overlap(daemon)
        yield from _find_ineffective(daemon)


def _find_ineffective(daemon: DaemonSpec) -> Iterator[KeyProblem]:
    """Yield the keys that have no effect on this kind of daemon."""
    if daemon.min_uptime and (daemon.kind != "simple" or is_scheduled(daemon)):
        reason = "ignored for a oneshot or scheduled daemon, which is expected to exit"
        yield KeyProblem(
            "min_uptime", reason, advice="remove it", daemon=daemon.name, is_error=False
        )
    if daemon.idle_stop is not None and daemon.start != ON_DEMAND:
        reason = "requires on-demand start, or the daemon would never be started again"
        yield KeyProblem("idle_stop", reason, advice="add start = on-demand", daemon=daemon.name)


def _uses(daemon: DaemonSpec, key: str) -> bool:
    """Return whether a conflicting key is set. With `stdin = pipe`, runs share no input."""
    return daemon.stdin is True if key == "stdin" else bool(getattr(daemon, key))


def _check_overlap(daemon: DaemonSpec) -> Iterator[KeyProblem]:
    """Yield the errors and warnings for a daemon that uses `overlap`."""
    for key, explanation in _OVERLAP_CONFLICTS:
        if _uses(daemon, key):
            yield KeyProblem(
                "overlap",
                f"conflicts with {key}, {explanation}",
                advice="remove one of them",
                daemon=daemon.name,
            )
    if is_scheduled(daemon):
        return
    if daemon.kind != "simple":
        reason = "conflicts with type = oneshot, which runs once and exits"
        yield KeyProblem("overlap", reason, advice="remove one of them", daemon=daemon.name)
    elif daemon.ready is None:
        reason = (
            "stops the old process once the new one has run for min_uptime, even if it is not ready"
        )
        yield KeyProblem(
            "overlap", reason, advice="add ready = ...", daemon=daemon.name, is_error=False
        )
    elif daemon.listen and daemon.ready.kind in CONNECTING_PROBES:
        reason = (
            "a probe of a shared socket cannot tell the old process from the new one, so with "
            f"overlap only min_uptime ({format_duration(min_uptime_of(daemon))}) detects a "
            "broken release"
        )
        yield KeyProblem(
            "ready",
            reason,
            advice="use ready = notify, fd:N or log:REGEX",
            daemon=daemon.name,
            is_error=False,
        )


def _check_on_demand(daemon: DaemonSpec) -> Iterator[KeyProblem]:
    """Yield the errors that prevent socket activation of a daemon."""
    if not daemon.listen:
        reason = "on-demand start requires a listening socket"
        yield KeyProblem("start", reason, advice="add listen = ADDRESS", daemon=daemon.name)
    if daemon.kind != "simple":
        reason = "conflicts with type = oneshot, which does not serve connections"
        yield KeyProblem("start", reason, advice="remove one of them", daemon=daemon.name)
    for key in _ON_DEMAND_CONFLICTS:
        if _uses(daemon, key):
            reason = f"conflicts with {key}, which requires a continuously running daemon"
            yield KeyProblem("start", reason, advice="remove one of them", daemon=daemon.name)
