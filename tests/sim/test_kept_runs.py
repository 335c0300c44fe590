"""Random operations on daemons with `keep_children`; the single rules are in rules/kept.txt."""

from __future__ import annotations

import random

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.report.log_events import DaemonStuck
from tests.sim import random_systems
from tests.sim.scenario import Operator
from tests.sim.world import Behaviour, SimulatedMaster
from tests.support.effort import times


def pick_kept_config(source):
    spec = random_systems.pick_config(source)
    daemons = []
    for each in spec.daemons:
        can_keep = each.kind == "simple" and not (each.pidfile or each.legion)
        if can_keep and source.random() < 0.8:
            daemons.append(each.replace(keep_children=True, overlap=False))
        elif each.kind == "oneshot":  # the audit does not know that a running job keeps its limit
            daemons.append(each.replace(start_timeout=None))
        else:
            daemons.append(each)
    return spec.replace(daemons=tuple(daemons))


def pick_parent(source):
    return Behaviour(
        lives=source.choice([None, None, 4 * SECOND]),
        status=256,
        stops_after=source.choice([0, SECOND, None]),
        leaves=1,
        leaves_stop_after=source.choice([None, 0, SECOND]),
    )


@pytest.mark.parametrize("block", range(times(8)))
def test_shutdown_completes_and_leaves_no_kept_process(block):
    for seed in range(20 * block, 20 * (block + 1)):
        play_kept_runs(seed)


def play_kept_runs(seed):
    source = random.Random(seed)
    picks = random_systems.pick_behaviour, pick_parent, pick_parent, random_systems.pick_program
    scripts = random_systems.pick_scripts(source, *picks)
    world = SimulatedMaster(pick_kept_config(source), seed, scripts, random_systems.HOOKS)
    operations = (
        lambda: world.reload(pick_kept_config(source)),
        lambda: world.apply(pick_kept_config(source)),
        lambda: world.fifo(source.choice("rR")),
        lambda: world.steer(source.choice(random_systems.VERBS), random_systems.pick_names(source)),
        lambda: world.steer("restart", random_systems.pick_names(source)),
        lambda: world.steer("stop", random_systems.pick_names(source), kill=True),
    )
    world.boot()
    for _ in range(source.randrange(20)):
        world.at(random_systems.pick_time(source, *range(60)), source.choice(operations))
    world.run(source.choice([20, 45]) * SECOND)
    if world.code is None and source.random() < 0.3:
        random_systems.check_recovers(world, scripts)
    random_systems.finish(world)
    assert not world.kept.list_live(), random_systems.tail(world)


def test_abandoned_processes_have_been_awaited_since_their_stop_signal():
    operator = Operator()
    operator.play("boot ssh: keep_children=true stop_timeout=3s --child=999 --die=never")
    operator.play("stop ssh")
    assert operator.play("shutdown").startswith("end-kept ssh, 3s kill ssh, 13s stuck ssh")
    (stuck,) = (each for _, each in operator.master.notes if isinstance(each, DaemonStuck))
    assert stuck.waited == 13 * SECOND
