"""Scale the property tests: LOWSUPER_EFFORT=20 runs twenty times as many examples."""

from __future__ import annotations

import os

EFFORT = int(os.environ.get("LOWSUPER_EFFORT", "1"))


def times(count: int) -> int:
    """Return an example count multiplied by LOWSUPER_EFFORT."""
    return count * EFFORT
