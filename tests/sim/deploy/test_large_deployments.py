"""A deployment of many daemons is judged in batches, with the same results."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.master.conditions import is_serving
from lowsuper.core.master.deploy import trials
from tests.sim.scenario import Operator
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

MILLISECOND = SECOND // 1000
MIGRATE = daemon("migrate", kind="oneshot")


def deploy(count, *, migrates=False, **scripts):
    """Change daemons whose processes take different times to stop."""

    def release(number):
        keys = {"nice": number, "auto_revert": True, "requires": ("migrate",) * migrates}
        daemons = (daemon(f"d{n}", **keys) for n in range(count))
        return config(*daemons, *[MIGRATE.replace(nice=number)] * migrates)

    default = {f"d{n}": [Behaviour(stops_after=n * MILLISECOND)] for n in range(count)}
    scripts = {**default, "migrate": [Behaviour(lives=SECOND)], **scripts}
    world = SimulatedMaster(release(1), 0, scripts, audited=False).boot().run(60 * SECOND)
    world.apply(release(2))
    return world


def find_releases(world):
    specs, states = world.supervisor.specs, world.supervisor.states
    return {name: specs[name].nice for name in specs if is_serving(states[name])}


@pytest.mark.parametrize("migrates", [False, True])
def test_trials_are_examined_no_more_often_for_more_daemons(monkeypatch, migrates):
    def count_examinations(count):
        judge, sizes = trials.judge, []

        def record(spec, state, *arguments):
            sizes.append(len(state.deployment.trials))
            return judge(spec, state, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(trials, "judge", record)
            world = deploy(count, migrates=migrates).run(10 * SECOND)
        assert find_releases(world) == {f"d{n}": 2 for n in range(count)}
        assert not world.supervisor.master.deployment.is_unfinished
        return sum(sizes) / count

    assert count_examinations(160) < 1.5 * count_examinations(40)


def test_failure_is_reverted_among_many():
    world = deploy(40, d0=[Behaviour(), Behaviour(lives=SECOND, status=256), Behaviour()])
    assert find_releases(world.run(20 * SECOND)) == {"d0": 1, **{f"d{n}": 2 for n in range(1, 40)}}


def test_restart_between_two_batches_begins_the_trial_again():
    world = deploy(40).run(4 * SECOND)
    world.steer("restart", ("d0",))
    assert trials.find_names(world.run(3 * SECOND).supervisor.master) == {"d0"}


def test_master_sleeps_while_many_trials_hang():
    hangs = {f"d{n}": [Behaviour(), Behaviour(exec_after=None)] for n in range(40)}
    world = deploy(40, **hangs).run(SECOND)
    assert len(trials.find_names(world.supervisor.master)) == 40
    assert "" not in world.timers


def test_rejected_release_reaches_none_of_the_rollouts_that_are_left():
    def release(number):
        keys = {"chdir": f"/srv/{number}", "release": "/srv/current", "nice": number}
        daemons = (daemon(f"d{n}", requires=("migrate",), **keys) for n in range(120))
        return config(*daemons, MIGRATE.replace(nice=number))

    scripts = {"migrate": [Behaviour(lives=SECOND)]}
    scripts["d0"] = [Behaviour(), Behaviour(lives=0, status=256), Behaviour()]
    world = SimulatedMaster(release(1), 0, scripts, audited=False).boot().run(60 * SECOND)
    world.apply(release(2))
    releases = find_releases(world.run(60 * SECOND))
    assert {releases[f"d{n}"] for n in range(60, 120)} == {1}
    assert not world.supervisor.master.deployment.rollouts


@pytest.mark.parametrize(
    "change",
    ["ready=notify", "health=exec:true", "release=/r2", "rlimit_nofile=9", "pre_start=true"],
)
def test_revert_leaves_the_components_alone(change):
    """Their update takes time for each daemon in the file."""
    operator = Operator()
    operator.play("boot web: v1")
    operator.play(f"apply web: v2 {change} (2s)")
    updates = []
    operator.master.update_resources = lambda: updates.append(change)
    assert "start web:v1" in operator.play("crash web")
    assert updates == []
