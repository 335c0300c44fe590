"""With `overlap`, the old process serves until a new one has run for `min_uptime`."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff, Up
from lowsuper.core.master import RUNNING
from lowsuper.core.spec.values import Command
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon
from tests.support.pure.sim_setups import BROKEN, GOOD, LAYOUTS, running

WEB = daemon("web", overlap=True)
PROXY = daemon("proxy", requires=("web",))
DEPLOYMENTS = {
    "restart": lambda world: world.steer("restart", ("web",)),
    "touch": lambda world: world.touch("web"),
    "reload": lambda world: world.reload(world.spec_now),
    "apply": lambda world: world.apply(
        config(world.spec_now.daemons[0].replace(chdir=f"/{world.time}"))
    ),
}


def deploy_broken(spec):
    world = SimulatedMaster(spec, scripts={"web": [GOOD, BROKEN]}).boot().run(10 * SECOND)
    world.steer("restart", ("web",))
    return world.run(SECOND)


@pytest.mark.parametrize("start", ["auto", "manual"])
@pytest.mark.parametrize("how", DEPLOYMENTS)
def test_old_process_serves_until_a_new_one_reaches_min_uptime(how, start):
    world = SimulatedMaster(
        config(WEB.replace(start=start)), scripts={"web": [GOOD, BROKEN]}
    ).boot()
    world.steer("start", ("web",))
    world.run(10 * SECOND)
    for seconds in (1, 2, 60):
        DEPLOYMENTS[how](world)
        assert running(world.run(seconds * SECOND)) - {"web"} == {"web~1"}
    world.scripts["web"] = [GOOD]
    DEPLOYMENTS[how](world)
    assert running(world.run(5 * SECOND - 1)) == {"web", "web~1"}
    assert running(world.run(2)) == {"web"}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_covering_process_survives_reloads_but_not_the_shutdown(layout):
    world = deploy_broken(LAYOUTS[layout](WEB))
    for _ in range(3):
        world.reload(world.spec_now)
        assert {"web", "web~1"} <= running(world.run(SECOND))
        assert world.supervisor.master.phase == RUNNING
    world.terminate()
    assert world.run(SECOND).code == 0


def test_covering_process_is_stopped_when_its_daemon_is_removed():
    world = deploy_broken(config(WEB))
    world.reload(config(daemon("other")))
    assert running(world.run(SECOND)) == {"other"}


@pytest.mark.parametrize("load", [SimulatedMaster.apply, SimulatedMaster.reload])
def test_rollback_does_not_wait_for_the_covering_process(load):
    world = (
        SimulatedMaster(config(WEB), scripts={"web": [GOOD, BROKEN, GOOD]}).boot().run(10 * SECOND)
    )
    load(world, config(WEB.replace(command=Command("new", ("new",)))))
    load(world.run(SECOND), config(WEB))
    assert running(world.run(10 * SECOND)) == {"web"}


def test_overlap_works_while_another_daemon_is_still_starting():
    assert "web~1" in running(deploy_broken(config(WEB, daemon("slow", kind="oneshot"))))


def test_dependents_run_as_long_as_the_covering_process():
    scripts = {"web": [Behaviour(lives=60 * SECOND), BROKEN]}
    world = SimulatedMaster(config(WEB.replace(restart="never"), PROXY), scripts=scripts).boot()
    assert running(world.run(SECOND)) == {"web", "proxy"}, "min_uptime delays no dependent"
    for _ in range(2):
        world.steer("restart", ("web",))
        world.run(SECOND)
    assert running(world.run(30 * SECOND)) == {"web~1", "proxy"}
    assert world.state("proxy").run == 1
    assert not running(world.run(30 * SECOND))


@pytest.mark.parametrize(("min_uptime", "state"), [(None, Up), (5 * SECOND, Backoff)])
def test_exit_before_min_uptime_is_followed_by_a_restart_delay(min_uptime, state):
    world = SimulatedMaster(
        config(daemon("a", min_uptime=min_uptime)), scripts={"a": [BROKEN]}
    ).boot()
    assert isinstance(world.run(4 * SECOND + 1).state("a"), state)
