"""What a shutdown does with smart daemons, in a container and while systemd is slow to answer."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Up
from lowsuper.core.events import SmartFateChanged
from lowsuper.core.master.states import LEAVE, STOP, UNDECIDED
from lowsuper.core.report.log_events import DaemonStopping
from tests.sim.host import Program, SimulatedHost
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

DB = daemon("db", pidfile="/db.pid")
CACHE = daemon("cache", pidfile="/cache.pid", requires=("db",))
WEB = daemon("web", requires=("cache",))


def boot(fate, *daemons, **scripts):
    scripts |= {each.name: [Program()] for each in daemons if each.pidfile}
    world = SimulatedMaster(config(*daemons), 0, scripts, host=SimulatedHost(0))
    world.ask(SmartFateChanged(fate))
    return world.boot().run(10 * SECOND)


def stopped(world):
    return [each.name for each in world.run(30 * SECOND).logged(DaemonStopping)]


def test_container_stops_smart_daemons_in_order():
    world = boot(STOP, DB, CACHE, WEB)
    world.terminate()
    assert (stopped(world), world.code) == (["web", "cache", "db"], 0)


def test_container_stops_smart_daemons_when_its_control_daemon_exits():
    world = boot(STOP, DB, daemon("job", control=True), job=[Behaviour(lives=12 * SECOND)])
    assert stopped(world) == ["db"]


def test_reload_in_a_container_leaves_smart_daemons_running():
    world = boot(STOP, DB)
    world.reload(world.spec_now)
    assert (stopped(world), world.host.launches) == ([], {"/db.pid": 1})


def test_container_stops_a_smart_daemon_that_a_reload_has_yet_to_adopt():
    world = boot(STOP, DB)
    world.reload(config(daemon("setup", kind="oneshot"), DB.replace(requires=("setup",))))
    assert isinstance(world.run(10 * SECOND).state("db"), Down)
    world.terminate()
    assert (sorted(stopped(world)), world.code) == (["db", "setup"], 0)


@pytest.mark.parametrize(
    ("answer", "smart"),
    [(SmartFateChanged(STOP, "system"), ["cache", "db"]), (SmartFateChanged(LEAVE), [])],
)
def test_only_smart_daemons_and_the_exit_await_a_late_answer(answer, smart):
    world = boot(UNDECIDED, DB, CACHE, WEB)
    world.terminate()
    assert (stopped(world), world.code) == (["web"], None)
    assert isinstance(world.state("db"), Up)
    world.ask(answer)
    assert (stopped(world), world.code) == (["web", *smart], 0)


def test_second_request_ends_the_wait_for_an_answer():
    world = boot(UNDECIDED, DB)
    world.terminate()
    world.terminate()
    assert (stopped(world), world.code) == ([], 0)
