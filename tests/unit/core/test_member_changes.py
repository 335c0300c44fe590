"""How the master follows the routing rules and the firewall inside a private network."""

from __future__ import annotations

from itertools import repeat
from socket import AF_INET, AF_INET6

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.network import firewall
from lowsuper.network.change_watch import pace
from lowsuper.network.firewall import Rule, input_overlooks_mark, overlooks_mark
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


def test_endless_firewall_is_not_read_to_its_end():
    assert overlooks_mark(repeat(b"rule"))
    assert not overlooks_mark(())


INET = 1
PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING = range(5)


@pytest.mark.parametrize(
    ("family", "hook", "is_overlooked"),
    [
        (AF_INET, INPUT, False),
        (AF_INET, PREROUTING, False),
        (AF_INET, None, False),
        (INET, INPUT, False),
        (AF_INET6, INPUT, True),
        (AF_INET, FORWARD, True),
        (AF_INET, OUTPUT, True),
        (INET, POSTROUTING, True),
    ],
)
def test_mark_counts_only_on_the_way_in_and_in_the_family_of_the_port(family, hook, is_overlooked):
    marked = Rule(family, hook, firewall._NFTABLES_MARK)
    assert input_overlooks_mark([Rule(AF_INET, INPUT, b""), marked], AF_INET) == is_overlooked


def test_family_without_input_rules_overlooks_nothing():
    rules = [Rule(AF_INET6, INPUT, b""), Rule(AF_INET, PREROUTING, b"")]
    assert not input_overlooks_mark(rules, AF_INET)
