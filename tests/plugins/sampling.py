"""With --sample, run only representatives of each slow matrix.

A matrix is a parametrized test. It is slow if each case starts a master, or if it has the mark
`slow_matrix`. A quarter of its cases run, rounded up.
"""

from __future__ import annotations

import math
from collections import Counter
from zlib import crc32

import pytest

from tests.support.effort import ON_DEMAND

SLOW_FIXTURES = frozenset(("masters", "open_masters", "host", "project"))
REASON = "further cases of slow matrices; LOWSUPER_REQUIRE_ALL=1 runs them"


def pytest_addoption(parser):
    parser.addoption("--sample", action="store_true", help="run only a part of each slow matrix")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow_matrix: --sample runs only some of the cases")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector, name):
    items = yield
    if collector.config.getoption("sample") and isinstance(items, list):
        matrix = [item for item in items if is_slow_case(item)]
        cases = [{(key, id(value)) for key, value in x.callspec.params.items()} for x in matrix]
        # Tests with the same parameter, such as the type of kill domain, get different values.
        for index in rank(cases, first=crc32(name.encode()))[math.ceil(len(cases) / 4) :]:
            matrix[index].add_marker(pytest.mark.skip(reason=REASON))
    return items


def is_slow_case(item) -> bool:
    if not hasattr(item, "callspec") or ON_DEMAND.mark in item.own_markers:
        return False
    return bool(item.get_closest_marker("slow_matrix") or SLOW_FIXTURES & {*item.fixturenames})


def rank(cases: list[set], first: int) -> list[int]:
    """Order the indexes of cases so that each has the values that were used least before it."""
    left = [(first + offset) % len(cases) for offset in range(len(cases))]
    uses, order = Counter(), []
    while left:
        index = min(left, key=lambda each: sum(uses[value] for value in cases[each]))
        left.remove(index)
        order.append(index)
        uses.update(cases[index])
    return order
