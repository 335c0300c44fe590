"""Read resource limits and map their names to architecture-specific numbers; see setrlimit(2)."""

from __future__ import annotations

import resource
from collections.abc import Iterable

from lowsuper.process.plan import SpawnLimit
lazy from lowsuper.core.spec.values import ResourceLimit


def read_limit(number: int) -> tuple[int, int]:
    """Return a soft and a hard limit of this process; -1 means unlimited, as in a configuration."""
    soft, hard = (-1 if x == resource.RLIM_INFINITY else x for x in resource.getrlimit(number))
    return soft, hard


def merge_limits(
    inherited: Iterable[SpawnLimit], configured: Iterable[ResourceLimit]
) -> tuple[SpawnLimit, ...]:
    """Merge a daemon's resource limits into the defaults. The last one per resource wins."""
    limits = {limit.resource: limit for limit in inherited}
    for limit in configured:
        number: int = getattr(resource, f"RLIMIT_{limit.resource.upper()}")
        limits[number] = SpawnLimit(number, limit.soft, limit.hard, limit.resource)
    return tuple(limits.values())
