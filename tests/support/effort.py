"""Scale the randomized tests and the largest matrices; see LOWSUPER_EFFORT in docs/testing.rst."""

from __future__ import annotations

import math
import os

import pytest

EFFORT = float(os.environ.get("LOWSUPER_EFFORT", "0.25"))
ON_DEMAND = pytest.mark.skipif(EFFORT < 1, reason="on demand: LOWSUPER_EFFORT=1")


def times(count: int) -> int:
    """Return an example count multiplied by LOWSUPER_EFFORT."""
    return math.ceil(count * EFFORT)


def sample(cases, *representatives) -> list:
    """Return the parameters of a test. All but the representatives need an effort of 1."""
    return [
        case if case in representatives else pytest.param(case, marks=ON_DEMAND) for case in cases
    ]
