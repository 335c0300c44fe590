"""Scale the randomized tests and the slow matrices; see LOWSUPER_EFFORT in docs/testing.rst."""

from __future__ import annotations

import math
import os

import pytest

EFFORT = float(os.environ.get("LOWSUPER_EFFORT", "0.25"))

thorough = pytest.mark.skipif(EFFORT < 1, reason="on demand: LOWSUPER_EFFORT=1")
"""Marks the cases of a slow matrix other than its representative."""


def times(count: int) -> int:
    """Return an example count multiplied by LOWSUPER_EFFORT."""
    return math.ceil(count * EFFORT)
