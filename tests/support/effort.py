"""Scale the randomized tests and the slow matrices; see LOWSUPER_EFFORT in docs/testing.rst."""

from __future__ import annotations

import math
import os

import pytest

EFFORT = float(os.environ.get("LOWSUPER_EFFORT", "0.25"))


def times(count: int) -> int:
    """Return an example count multiplied by LOWSUPER_EFFORT."""
    return math.ceil(count * EFFORT)


def sample(cases, *representatives) -> list:
    """Return the parameters of a slow matrix. All but the representatives need an effort of 1."""
    mark = pytest.mark.skipif(EFFORT < 1, reason="on demand: LOWSUPER_EFFORT=1")
    return [case if case in representatives else pytest.param(case, marks=mark) for case in cases]
