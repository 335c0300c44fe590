"""Scale the randomized tests and the slow matrices; see LOWSUPER_EFFORT in docs/testing.rst."""

from __future__ import annotations

import itertools
import math
import os

import pytest

EFFORT = float(os.environ.get("LOWSUPER_EFFORT", "0.25"))
_ON_DEMAND = pytest.mark.skipif(EFFORT < 1, reason="on demand: LOWSUPER_EFFORT=1")


def times(count: int) -> int:
    """Return an example count multiplied by LOWSUPER_EFFORT."""
    return math.ceil(count * EFFORT)


def sample(cases, *representatives) -> list:
    """Return the parameters of a slow matrix. All but the representatives need an effort of 1."""
    return [
        case if case in representatives else pytest.param(case, marks=_ON_DEMAND) for case in cases
    ]


def each_once(*axes) -> list:
    """Return all combinations of several parameters.

    Below an effort of 1, only as many of them run as are needed to use every value of every axis.
    """
    diagonal = [tuple(axis[n % len(axis)] for axis in axes) for n in range(max(map(len, axes)))]
    return [
        pytest.param(*case, marks=() if case in diagonal else _ON_DEMAND)
        for case in itertools.product(*axes)
    ]
