"""A required mount comes and goes during random operations on random daemons."""

from __future__ import annotations

import random

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up
from lowsuper.core.events import DeviceChanged
from tests.sim import random_systems as scenarios
from tests.sim.world import SimulatedMaster
from tests.support.effort import times

DISK = "mount:/data"
USERS = "abc"


def pick_config(source):
    spec = scenarios.pick_config(source)
    daemons = (
        x.replace(requires=(*x.requires, DISK), devices=(DISK,)) if x.name in USERS else x
        for x in spec.daemons
    )
    return spec.replace(daemons=tuple(daemons))


def set_available(world, is_available):
    world.log(f"{DISK}: available: {is_available}")
    if not is_available:  # permit signals to smart daemons
        world.ended |= dict.fromkeys(world.with_dependents(USERS), world.time)
    world.requested |= dict.fromkeys(scenarios.NAMES, world.time)
    world.ask(DeviceChanged(DISK, is_available))


def play(seed):
    source = random.Random(seed)
    scripts = scenarios.pick_scripts(source, scenarios.pick_behaviour, scenarios.pick_program)
    world = SimulatedMaster(pick_config(source), seed, scripts, scenarios.HOOKS).boot()
    operations = (
        *[lambda: set_available(world, source.random() < 0.6)] * 4,
        lambda: world.reload(world.spec_now),
        lambda: world.reload(pick_config(source)),
        lambda: world.apply(pick_config(source)),
        lambda: world.touch(source.choice(USERS)),
        lambda: world.steer(source.choice(scenarios.VERBS), scenarios.pick_names(source)),
        lambda: world.call(scenarios.pick_names(source)),
    )
    moments = source.choice([range(60), range(6)])
    for _ in range(20):
        world.at(scenarios.pick_time(source, *moments), source.choice(operations))
    world.run(250 * SECOND)
    if world.code is None:
        if DISK not in world.supervisor.master.available_devices:
            running = {name[0] for name, x in world.supervisor.states.items() if isinstance(x, Up)}
            world.rule(running.isdisjoint(USERS), "a daemon runs without its mount")
        set_available(world, True)
        scenarios.check_recovers(world, scripts)
    scenarios.finish(world)


def test_daemons_run_only_with_their_mount_and_recover():
    for seed in range(times(100)):
        play(seed)
