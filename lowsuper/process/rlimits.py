"""Map resource limit names to their architecture-specific numbers; see setrlimit(2)."""

from __future__ import annotations

from lowsuper.process.plan import Limit

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.values import ResourceLimit


def find_limits(inherited: Iterable[Limit], wanted: Iterable[ResourceLimit]) -> tuple[Limit, ...]:
    """Merge a daemon's resource limits into the defaults. The last one per resource wins."""
    import resource  # already loaded at master start-up

    found = {limit.resource: limit for limit in inherited}
    for limit in wanted:
        number: int = getattr(resource, f"RLIMIT_{limit.resource.upper()}")
        found[number] = Limit(number, limit.soft, limit.hard, limit.resource)
    return tuple(found.values())
