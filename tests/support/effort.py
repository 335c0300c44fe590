"""Scale the randomized tests, and mark cases as slow; see docs/testing.rst."""

from __future__ import annotations

import math
import os

import pytest

EFFORT = float(os.environ.get("LOWSUPER_EFFORT", "0.25"))


def times(count: int) -> int:
    """Return an example count multiplied by LOWSUPER_EFFORT."""
    return math.ceil(count * EFFORT)


def slow_except(cases, *quick) -> list:
    """Return the parameters of a test, with the mark `slow` on all but the given ones."""
    return [case if case in quick else pytest.param(case, marks=pytest.mark.slow) for case in cases]
