"""Restart backoff, and how it differs from uWSGI's throttling."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon.backoff import (
    DEFAULT_MAX_DELAY,
    QUICK_EXIT,
    STABLE_UPTIME,
    count_spawns,
    default_restart_delay,
)


@pytest.mark.parametrize(
    ("spawns", "age", "pause"),
    [
        (1, 0, 1),
        (2, 0, 2),
        (10, 0, 10),
        (10, SECOND - 1, 10),
        (10, SECOND, 9),
        (10, 3 * SECOND, 7),
        (1, 3 * SECOND, 1),
        (0, 0, 1),
        (10, 3 * SECOND + 1, 0),
        (300, 0, 300),
        (301, 0, 300),
        (10**9, 0, 300),
    ],
)
def test_delay_is_the_start_count_minus_the_uptime(spawns, age, pause):
    assert default_restart_delay(spawns, age, None) == pause * SECOND


@pytest.mark.parametrize(
    ("longest", "pause"),
    [(None, 300), (0, 300), (SECOND, 1), (7 * SECOND, 7), (900 * SECOND, 900)],
)
def test_max_throttle_caps_the_delay(longest, pause):
    assert default_restart_delay(1000, 0, longest) == pause * SECOND


def test_max_throttle_may_be_below_one_second():
    assert default_restart_delay(1, 0, SECOND // 2) == SECOND // 2


@pytest.mark.parametrize(
    ("age", "count"), [(0, 5), (STABLE_UPTIME - 1, 5), (STABLE_UPTIME, 0), (STABLE_UPTIME * 9, 0)]
)
def test_stable_run_resets_the_count(age, count):
    assert count_spawns(5, age) == count


def test_limits_match_the_manual():
    assert (QUICK_EXIT, STABLE_UPTIME, DEFAULT_MAX_DELAY) == (3 * SECOND, 30 * SECOND, 300 * SECOND)
