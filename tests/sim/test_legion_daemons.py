"""The master's handling of legion daemons when it loses or gives up the leadership."""

from __future__ import annotations

import signal

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Finished, Up
from lowsuper.core.events import LordChanged
from lowsuper.core.master.legion import find_resigned
from lowsuper.core.report.log_events import DaemonDied, RolloutFinished
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

GAINED, LOST = LordChanged("l", True), LordChanged("l", False, "the lease has expired")
FRAGILE = {"legion": "l", "restart": "never", "on_give_up": "exit"}


def lead(*daemons, **scripts):
    world = SimulatedMaster(config(*daemons), scripts=scripts).boot()
    world.ask(GAINED)
    world.run(2 * SECOND)
    return world


def test_exit_before_its_turn_in_the_stop_order_is_no_failure():
    world = lead(
        daemon("db", **FRAGILE),
        daemon("web", requires=("db",), **FRAGILE),
        db=[Behaviour(lives=3 * SECOND, status=signal.SIGKILL)],
        web=[Behaviour(stops_after=3 * SECOND)],
    )
    world.ask(LOST)
    world.run(10 * SECOND)
    assert world.code is None
    assert not world.logged(DaemonDied)
    assert [type(world.state(name)) for name in ("db", "web")] == [Down, Down]


def test_leadership_that_is_lost_before_it_is_handled_starts_nothing():
    world = SimulatedMaster(config(daemon("a", **FRAGILE))).boot()
    world.ask(GAINED)
    world.ask(LOST)
    world.run(SECOND)
    assert world.state("a") == Down(0)


def test_lost_leadership_cancels_only_the_legions_part_of_a_rollout():
    world = lead(daemon("a", legion="l"), daemon("b", legion="l"), daemon("c"))
    world.steer("rolling-restart", ("a", "b", "c"))
    world.ended |= dict.fromkeys("abc", world.time)
    world.run(SECOND)
    world.ask(LOST)
    world.run(20 * SECOND)
    cancelled, completed = world.logged(RolloutFinished)
    assert (cancelled.last, cancelled.skipped, bool(cancelled.reason)) == ("a", ("b",), True)
    assert (completed.last, completed.succeeded) == ("c", True)
    assert not world.supervisor.master.deployment.is_unfinished


@pytest.mark.parametrize(
    ("verb", "name", "resigned"),
    [("reset-failed", "a", set()), ("reset-failed", "b", {"l"}), ("stop", "a", {"l"})],
)
def test_resignation_lasts_until_the_failure_is_reset(verb, name, resigned):
    world = lead(
        daemon("a", legion="l", restart="never", on_give_up="resign"),
        daemon("b"),
        a=[Behaviour(lives=SECOND, status=256)],
    )
    assert isinstance(world.state("a"), Finished)
    assert find_resigned(world.supervisor.master) == {"l"}
    world.ask(LOST)
    world.steer(verb, (name,))
    world.run(SECOND)
    assert find_resigned(world.supervisor.master) == resigned
    assert isinstance(world.state("b"), Up)
