"""Random operations on random daemons keep the invariants, and shutdown always completes.

CI runs a fixed list of seeds and one random seed, which is printed.
To replay a seed: `SEED=n pytest tests/sim/test_random.py`.
"""

from __future__ import annotations

import random

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up
from lowsuper.core.events import DeviceChanged
from tests.sim import random_systems as scenarios
from tests.sim.host import SimulatedHost
from tests.sim.random_systems import (
    HOOKS,
    LEGIONS,
    NAMES,
    VERBS,
    change_lord,
    check_recovers,
    finish,
    pick_behaviour,
    pick_config,
    pick_names,
    pick_program,
    pick_scripts,
    pick_time,
)
from tests.sim.world import InvariantError, SimulatedMaster, config, daemon
from tests.support.effort import times
from tests.support.seeds import IS_REPLAY, SEED

ROUNDS = times(60)


def play(seed):
    """Run one random scenario to completion."""
    source = random.Random(seed)
    scripts = pick_scripts(source, pick_behaviour, pick_behaviour, pick_program)
    world = SimulatedMaster(pick_config(source), seed, scripts, HOOKS)
    operations = (
        lambda: world.touch(source.choice(NAMES)),
        lambda: world.touch(source.choice(NAMES)),
        lambda: world.reload(world.spec_now),
        lambda: world.reload(pick_config(source)),
        lambda: world.reload(None),
        lambda: world.touch_reload("/x"),
        lambda: world.fifo(source.choice("rRsplLP07x")),
        lambda: world.terminate(10),
        lambda: world.apply(pick_config(source)),
        lambda: world.steer(source.choice(VERBS), pick_names(source)),
        lambda: world.steer(source.choice(VERBS), pick_names(source)),
        lambda: change_lord(world, source.choice(LEGIONS), source.random() < 0.6),
        lambda: change_lord(world, source.choice(LEGIONS), source.random() < 0.6),
        lambda: world.call(tuple(NAMES)),
        lambda: world.call(pick_names(source)),
        lambda: world.call(pick_names(source)),
    )
    world.boot()
    times = source.choice([range(80), range(4)])  # spread out, or all at once
    for _ in range(source.randrange(25)):
        world.at(pick_time(source, *times), source.choice(operations))
    if source.random() < 0.3:
        world.at(pick_time(source, *range(80)), world.terminate)
    if source.random() < 0.1:
        world.at(pick_time(source, *range(80)), world.fifo, "qQ"[source.randrange(2)])
    world.run(45 * SECOND)
    if world.code is None and source.random() < 0.5:
        check_recovers(world, scripts)
    finish(world)
    return world


def play_masters(seed):
    """Simulate successive masters on one host; most of them are killed."""
    source = random.Random(seed)
    scripts = pick_scripts(source, pick_behaviour, pick_program, pick_program)
    host, spec = SimulatedHost(seed), pick_config(source)

    def operate(world):
        path = f"/run/{source.choice(NAMES)}.pid"
        operations = (
            lambda: world.touch(source.choice(NAMES)),
            lambda: world.reload(source.choice([world.spec_now, pick_config(source)])),
            lambda: world.apply(pick_config(source)),
            lambda: world.steer(source.choice(VERBS), pick_names(source)),
            lambda: change_lord(world, source.choice(LEGIONS), source.random() < 0.6),
            lambda: host.kill_main(path),
            lambda: host.kill_any(path),
            lambda: host.upgrade(path, source.choice([0, 0, SECOND])),
        )
        if not world.dead:
            source.choice(operations)()

    for _ in range(source.randrange(2, 5)):
        world = SimulatedMaster(spec, seed, scripts, HOOKS, host=host).boot()
        for _ in range(source.randrange(12)):
            host.at(pick_time(source, *range(30)), operate, world)
        host.run(source.choice([0, 1, 3, 20]) * SECOND)
        if source.random() < 0.7:
            world.kill_master()
        elif world.code is None:
            finish(world)
        host.run(source.choice([0, 0, 1]) * SECOND)
        spec = source.choice([world.spec_now, pick_config(source)])
    world = SimulatedMaster(spec, seed, scripts, HOOKS, host=host).boot().run(20 * SECOND)
    if world.code is None:
        check_recovers(world, scripts)
    if world.code is None:
        finish(world)


def test_successive_masters_keep_the_invariants():
    for seed in (1272, *range(ROUNDS)):
        play_masters(seed)


def test_successive_masters_from_the_chosen_seed_keep_the_invariants():
    print(f"seed: {SEED}")  # noqa: T201  # as below
    for number in range(1 if IS_REPLAY else ROUNDS):
        play_masters(SEED + number)


@pytest.mark.parametrize("seed", range(1, 7))
def test_random_history_keeps_the_invariants(seed):
    for number in range(ROUNDS):
        play(seed * 1000 + number)


def test_random_history_from_the_chosen_seed_keeps_the_invariants():
    print(f"seed: {SEED}")  # noqa: T201  # shown on failure, and with -rP
    for number in range(1 if IS_REPLAY else ROUNDS):
        play(SEED + number)


def test_trigger_during_a_pending_restart_starts_the_daemon_once():
    play(528174525)


@pytest.mark.parametrize("seed", [7, 77, 777])
def test_random_history_is_reproducible(seed):
    first, second = play(seed), play(seed)
    assert first.trace == second.trace
    assert first.code == second.code


def test_violated_invariant_reports_the_seed_and_trace():
    world = SimulatedMaster(config(daemon("a")), 4711).boot().run(SECOND)
    with pytest.raises(InvariantError, match=r"(?s)seed 4711.*a\.1: spawn"):
        world.spawn(world.spec.daemons[0], 2)


DISK = "mount:/data"
USERS = "abc"


def pick_mount_config(source):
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


def play_mount_changes(seed):
    source = random.Random(seed)
    scripts = scenarios.pick_scripts(source, scenarios.pick_behaviour, scenarios.pick_program)
    world = SimulatedMaster(pick_mount_config(source), seed, scripts, scenarios.HOOKS).boot()
    operations = (
        *[lambda: set_available(world, source.random() < 0.6)] * 4,
        lambda: world.reload(world.spec_now),
        lambda: world.reload(pick_mount_config(source)),
        lambda: world.apply(pick_mount_config(source)),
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
    """A required mount comes and goes during random operations on random daemons."""
    for seed in range(times(100)):
        play_mount_changes(seed)
