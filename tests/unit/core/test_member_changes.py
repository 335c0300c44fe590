"""How the master follows the routing rules and the servers inside a private network."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.network.change_watch import pace
from lowsuper.network.listeners import is_loopback
from lowsuper.network.return_path import choose_priority

START = 1000 * SECOND


@pytest.mark.parametrize(
    ("others", "priority"),
    [((), 32765), ((0, 32766, 32767), 32765), ((0, 0, 32764, 5210), 5209), ((0, 1), 0)],
)
def test_rule_is_just_ahead_of_the_others(others, priority):
    assert choose_priority(others) == priority


def list_reactions(cost):
    """Return the times of the reactions to changes that go on for a minute."""
    times = [START]
    allowed_at = 0
    while times[-1] < START + 60 * SECOND:
        allowed_at = pace(allowed_at, times[-1], cost)
        times.append(max(allowed_at, times[-1]))
    return times


def test_a_burst_of_changes_is_followed_immediately():
    assert list_reactions(1000)[20] == START


@pytest.mark.parametrize("cost", [1000, SECOND // 1000, SECOND // 20])
def test_endless_changes_take_little_time(cost):
    count = len(list_reactions(cost))
    assert count < 700
    assert count * cost < 2 * SECOND


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        *((each, True) for each in ("127.0.0.1", "127.0.1.1", "::1", "::ffff:127.0.0.1")),
        *((each, False) for each in ("0.0.0.0", "192.0.0.2", "::", "7f00::1")),
    ],
)
def test_loopback_addresses_are_recognized(address, expected):
    assert is_loopback(ip_address(address).packed) == expected
