"""Map resource limit names to their architecture-specific numbers; see setrlimit(2)."""

from __future__ import annotations

import resource

from lowsuper.process.plan import SpawnLimit

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.spec.values import ResourceLimit


def merge_limits(
    inherited: Iterable[SpawnLimit], configured: Iterable[ResourceLimit]
) -> tuple[SpawnLimit, ...]:
    """Merge a daemon's resource limits into the defaults. The last one per resource wins."""
    limits = {limit.resource: limit for limit in inherited}
    for limit in configured:
        number: int = getattr(resource, f"RLIMIT_{limit.resource.upper()}")
        limits[number] = SpawnLimit(number, limit.soft, limit.hard, limit.resource)
    return tuple(limits.values())
