"""The master's handling of legion daemons when it loses or gives up the leadership."""

from __future__ import annotations

import signal

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Finished, Up
from lowsuper.core.events import LordChanged
from lowsuper.core.master.legion import find_resigned
from lowsuper.core.report.log_events import DaemonDied, RolloutFinished
from lowsuper.core.spec.model import MANUAL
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


def replicas(count, **fields):
    return [
        daemon(f"w-{n}", replica=n, groups=("w",), min_uptime=2 * SECOND, **fields)
        for n in range(1, count + 1)
    ]


@pytest.mark.parametrize("has_failed", [True, False])
def test_surplus_replica_of_an_unfinished_apply_stops_with_the_lease(has_failed):
    world = lead(*replicas(3, legion="l"))
    world.run(10 * SECOND)
    if has_failed:
        world.scripts["w-1"] = [Behaviour(lives=SECOND // 2, status=256)]
    world.apply(config(*replicas(2, legion="l", chdir="/new")))
    world.run(10 * SECOND if has_failed else SECOND)
    assert isinstance(world.state("w-3"), Up)
    world.ask(LOST)
    world.run(10 * SECOND)
    assert not world.supervisor.has_active_daemons("l")
    world.scripts.clear()
    world.ask(GAINED)
    world.run(10 * SECOND)
    assert {n: type(x) for n, x in world.supervisor.states.items()} == {"w-1": Up, "w-2": Up}
    assert not world.supervisor.master.deployment.is_unfinished


def test_replica_that_still_runs_in_the_legion_leaves_it_with_the_lease():
    world = lead(*replicas(2, legion="l"))
    world.run(10 * SECOND)
    world.scripts["w-1"] = [Behaviour(lives=SECOND // 2, status=256)]
    world.apply(config(*replicas(2, chdir="/new")))
    world.run(10 * SECOND)
    assert world.supervisor.has_active_daemons("l")
    world.ask(LOST)
    world.run(10 * SECOND)
    assert not world.supervisor.has_active_daemons("l")
    assert isinstance(world.state("w-2"), Up)


@pytest.mark.parametrize("absence", [0, 10 * SECOND])
@pytest.mark.parametrize("verb", ["", "reload", "stop"])
def test_manual_daemon_returns_with_the_lease_unless_it_was_stopped(verb, absence):
    daemons = daemon("m", legion="l", start=MANUAL), daemon("idle", legion="l", start=MANUAL)
    world = lead(*daemons, m=[Behaviour(stops_after=2 * SECOND)])
    world.steer("start", ("m",))
    world.run(2 * SECOND)
    if verb == "reload":
        world.reload(config(*daemons))
        world.run(SECOND // 2)
    world.ask(LOST)
    world.run(absence + SECOND // 2)
    if verb == "stop":
        world.steer("stop", ("m",))
    world.ask(GAINED)
    world.run(10 * SECOND)
    assert isinstance(world.state("m"), Down if verb == "stop" else Up)
    assert world.state("idle") == Down(0)


def test_only_the_first_run_of_an_interval_job_waits_for_the_election():
    job = daemon("job", legion="l", every=3600 * SECOND, kind="oneshot", restart="never")
    world = SimulatedMaster(config(job), scripts={"job": [Behaviour(lives=SECOND)]}).boot()
    for _ in range(2):
        world.call(("job",))
        world.run(SECOND)
        world.ask(GAINED)
        world.run(5 * SECOND)
        assert world.state("job").run == 1
        world.ask(LOST)
        world.run(SECOND)


def test_waiting_daemon_that_an_apply_moves_into_the_legion_needs_the_lease():
    database = daemon("db")
    spec = config(database, daemon("web", after=("db",)))
    world = SimulatedMaster(config(), scripts={"db": [Behaviour(exec_after=5 * SECOND)]}).boot()
    world.apply(spec)
    world.run(SECOND)
    world.apply(config(database, daemon("web", legion="l")))
    world.run(10 * SECOND)
    assert "web" not in world.spawned
    world.ask(GAINED)
    assert isinstance(world.run(SECOND).state("web"), Up)
