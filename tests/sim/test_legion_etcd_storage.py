"""Every node reports an etcd whose database is filling up, or is full."""

from __future__ import annotations

import random

import pytest

from lowsuper.commands.legion import format_legion
from lowsuper.control.describe import describe_legion
from lowsuper.core.base.units import SECOND
from lowsuper.legion.etcd import storage
from lowsuper.legion.etcd.states import Storage
from lowsuper.legion.etcd.status import build_status
from tests.sim.test_legion_etcd_election import Plan, World

TTL = 15 * SECOND


@pytest.fixture
def world():
    plan = Plan(random.Random(0))
    vars(plan).update(size=3, valors=[2, 1, 0], ttl=TTL, stop_timeout=SECOND, hook_fails=0)
    world = World(0, plan)
    for low in world.lows:
        low.start()
    world.run(2 * TTL)
    return world


def count_showing(world, text):
    """Return the number of nodes on which `lowsuper legion` prints a text."""
    views = (build_status(low.rules, low.node, low.now()) for low in world.lows)
    return sum(text in format_legion(describe_legion(view, 0)) for view in views)


def count_logged(world, text):
    return [sum(text in line for line in low.log_lines) for low in world.lows]


def test_long_history_is_reported_until_it_is_compacted(world):
    assert count_showing(world, storage.NEVER_COMPACTED) == 0
    world.etcd.revision += 100_000
    world.run(4 * TTL)
    assert count_showing(world, storage.NEVER_COMPACTED) == 3
    world.etcd.is_compacted = True
    world.run(2 * TTL)
    assert count_showing(world, storage.NEVER_COMPACTED) == 0
    assert count_logged(world, storage.NEVER_COMPACTED) == [1, 1, 1]


def test_warning_is_repeated_daily():
    state = Storage()
    for hour in range(50):
        state, warning = storage.on_history_checked(state, hour * 3600 * SECOND, is_compacted=False)
        assert bool(warning) == (hour % 24 == 0)


def test_every_node_reports_a_full_database_and_recovers(world):
    world.etcd.is_full = True
    for _ in range(3):
        world.run(TTL)
        assert count_showing(world, storage.FULL) == 3
    world.etcd.is_full = False
    world.run(2 * TTL)
    assert world.running
    assert count_showing(world, storage.FULL) == 0
    assert count_logged(world, storage.FULL) == [1, 1, 1]
