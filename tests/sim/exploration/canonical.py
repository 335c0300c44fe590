"""Rewrite states so that those which differ only in times and run IDs become equal.

No field is known by name. Times and run IDs are recognized by their magnitude: the clock always
reads `NOW`, and each daemon counts its runs in a separate range.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.model import DaemonSpec, MasterSpec

NOW = 10**6 * SECOND
TICK = 5 * SECOND
NEVER = NOW + 600 * SECOND  # later deadlines do not expire

RUNS_PER_DAEMON = 1000
DAEMONS = (
    "db",
    "migrate",
    "web",
    "web-1",
    "web-2",
    "web-3",
    "proxy",
    "pg",
    "app-1",
    "app-2",
    "exporter",
)
RUN_IDS = range(RUNS_PER_DAEMON, (len(DAEMONS) + 1) * RUNS_PER_DAEMON)
CACHE_SIZE = 1 << 17


class Shared:
    """A large record, hashed and compared by identity; see `share`."""

    __slots__ = ("value",)

    def __init__(self, value: Record) -> None:
        self.value = value


_by_value: dict[Record, Shared] = {}
_by_id: dict[int, Shared] = {}


def share(value: Record) -> Shared:
    """Return the one `Shared` object for all records that equal `value`."""
    shared = _by_id.get(id(value))
    if shared is None:
        shared = _by_value.setdefault(value, Shared(value))
        _by_id[id(shared.value)] = shared
    return shared


def clear_caches() -> None:
    """Release the cached states, which every later garbage collection would have to scan."""
    for function in (pass_time, _find_runs, _renumber):
        function.cache_clear()


def latest_run(name: str) -> int:
    """Return the ID that a daemon's latest run has in a canonical state."""
    return (DAEMONS.index(name) + 1) * RUNS_PER_DAEMON + RUNS_PER_DAEMON // 2


def _parts(value) -> list | tuple:
    if isinstance(value, Record):
        is_spec = isinstance(value, DaemonSpec | MasterSpec)
        return () if is_spec else [getattr(value, field) for field in value.__match_args__]
    return value if isinstance(value, tuple | frozenset) else ()


def _rewrite(value, change: Callable[[int], int], rewrite_part: Callable):
    """Apply `change` to a number, or to the run ID in the name of an old instance (NAME~RUN)."""
    kind = type(value)
    if kind is int:
        return change(value)
    if kind is str:
        name, _, run = value.partition("~")
        return f"{name}~{change(int(run))}" if run else value
    if kind is Shared:
        return share(_rewrite(value.value, change, rewrite_part))
    if kind is DaemonSpec:
        return value.replace(name=rewrite_part(value.name)) if "~" in value.name else value
    if not (parts := _parts(value)):
        return value
    parts = [part and rewrite_part(part) for part in parts]
    return kind(parts) if kind in (tuple, frozenset) else kind(*parts)


@lru_cache(CACHE_SIZE, typed=True)
def pass_time(value, earliest: int = NOW):
    """Move all times back by a tick, but no further than `earliest`."""

    def change(time: int) -> int:
        return max(earliest, time - TICK) if earliest <= time < NEVER else time

    return _rewrite(value, change, lambda part: pass_time(part, earliest))


def renumber_runs(value):
    """Give each daemon's latest run the same ID, keeping the order and adjacency of the others."""
    changes, previous, new = [], 0, 0
    for run in sorted(_find_runs(value), reverse=True):
        if run // RUNS_PER_DAEMON == previous // RUNS_PER_DAEMON:
            new -= min(previous - run, 2)
        else:
            new = latest_run(DAEMONS[run // RUNS_PER_DAEMON - 1])
        previous = run
        if new != run:
            changes.append((run, new))
    return _renumber(value, tuple(changes)) if changes else value


@lru_cache(CACHE_SIZE, typed=True)
def _find_runs(value) -> frozenset[int]:
    if type(value) is int:
        return frozenset((value,) if value in RUN_IDS else ())
    return frozenset().union(*[_find_runs(part) for part in _parts(value) if part])


@lru_cache(CACHE_SIZE, typed=True)
def _renumber(value, changes: tuple[tuple[int, int], ...]):
    new = dict(changes)
    return _rewrite(value, lambda run: new.get(run, run), lambda part: _renumber(part, changes))
