"""The daemon keys for when a daemon is started and replaced, and what is wrong with them. Pure.

Loaded when a configuration has such a key.
"""

from __future__ import annotations

from lowsuper.config.values import choose
from lowsuper.core.early import find_needs
from lowsuper.core.model import EARLY, MANUAL, ON_DEMAND, WITH_MASTER, is_timed, min_uptime_of
from lowsuper.core.units import format_duration

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from lowsuper.config.readiness import Finding
    from lowsuper.core.model import DaemonSpec

STARTS = (WITH_MASTER, EARLY, ON_DEMAND, MANUAL)
_SPELLINGS = {
    "on_demand": ON_DEMAND,
    "ondemand": ON_DEMAND,
    "demand": ON_DEMAND,
    "true": WITH_MASTER,
    "yes": WITH_MASTER,
    "false": MANUAL,
    "no": MANUAL,
}
_STAYS = ("pidfile", "legion", "stdin", "tty", "control")
_ALONE = (
    ("pidfile", "which names one process"),
    ("legion", "of which only one may run"),
    ("control", "whose end is that of the master"),
    ("tty", "which one program has at a time"),
    ("stdin", "which one program reads"),
)
"""What a daemon cannot have of which two run for a moment."""


def parse_start(text: str) -> str:
    """Return when a daemon is started: auto, early, on-demand or manual.

    Raises:
        ValueError: it is none of these.
    """
    return choose(text, STARTS, _SPELLINGS)


def find_problems(daemons: Iterable[DaemonSpec]) -> Iterator[Finding]:
    """Yield daemon, key, reason and advice of all that is wrong, and whether it is an error."""
    for daemon in daemons:
        if daemon.start != WITH_MASTER and is_timed(daemon):
            reason = "contradicts at and every, which say when it is started"
            yield daemon.name, "start", reason, "leave one out", True
        elif daemon.start == MANUAL and daemon.control:
            reason = "contradicts control, with which nothing runs without this daemon"
            yield daemon.name, "start", reason, "leave one out", True
        elif daemon.start == MANUAL and daemon.pidfile is not None:
            reason = "contradicts pidfile: a next master would have to start it to find it running"
            yield daemon.name, "start", reason, "leave one out", True
        elif daemon.start == ON_DEMAND:
            yield from _find_undemanded(daemon)
        elif daemon.start == EARLY:
            for need in find_needs(daemon):
                reason = f"contradicts {need}: at that time there is nothing but the daemon itself"
                yield daemon.name, "start", reason, "leave one out", True
        if daemon.overlap:
            yield from _find_clashes(daemon)
        yield from _find_ineffective(daemon)


def _find_ineffective(daemon: DaemonSpec) -> Iterator[Finding]:
    """Yield the keys that have no effect on this kind of daemon."""
    if daemon.min_uptime and (daemon.kind != "simple" or is_timed(daemon)):
        reason = "ignored for a oneshot or scheduled daemon, which succeeds by exiting"
        yield daemon.name, "min_uptime", reason, "remove it", False
    if daemon.idle_stop is not None and daemon.start != ON_DEMAND:
        reason = "does nothing here: nobody would start it again"
        yield daemon.name, "idle_stop", reason, "add start = on-demand", True


def _find_clashes(daemon: DaemonSpec) -> Iterator[Finding]:
    """Yield why two of a daemon cannot run for a moment."""
    for key, why in _ALONE:
        if getattr(daemon, key):
            yield daemon.name, "overlap", f"contradicts {key}, {why}", "leave one out", True
    if is_timed(daemon):
        return
    if daemon.kind != "simple":
        reason = "contradicts type = oneshot: it does something once, and ends"
        yield daemon.name, "overlap", reason, "leave one out", True
    elif daemon.ready is None:
        reason = "stops the old process once the new one has run for min_uptime, ready or not"
        yield daemon.name, "overlap", reason, "add ready = ...", False
    elif daemon.listen and daemon.ready.kind in ("tcp", "unix", "http"):
        reason = (
            "a probe of a shared socket cannot tell the old process from the new one, so with "
            f"overlap only min_uptime ({format_duration(min_uptime_of(daemon))}) detects a "
            "broken release"
        )
        yield daemon.name, "ready", reason, "use ready = notify, fd:N or log:REGEX", False


def _find_undemanded(daemon: DaemonSpec) -> Iterator[Finding]:
    """Yield why nobody can start a daemon by a connection."""
    if not daemon.listen:
        reason = "there is no socket at which it could be asked for"
        yield daemon.name, "start", reason, "add listen = ADDRESS", True
    if daemon.kind != "simple":
        reason = "contradicts type = oneshot, which serves nobody"
        yield daemon.name, "start", reason, "leave one out", True
    for key in _STAYS:
        if getattr(daemon, key):
            reason = f"contradicts {key}, which is for daemons that are there all the time"
            yield daemon.name, "start", reason, "leave one out", True
