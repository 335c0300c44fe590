"""Random configurations, daemons and commands for the simulation."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up
from lowsuper.core.events import LordChanged
from lowsuper.core.master import RUNNING, is_ready
from lowsuper.core.spec.model import is_scheduled
from lowsuper.core.spec.values import ProbeSpec
from tests.sim.host import Program
from tests.sim.world import Behaviour, config, daemon, hook

NAMES = "abcdef"
CHECK = ProbeSpec("tcp", "localhost:1")
LEGIONS = ("one", "two")
HOOKS = {"ok": (0, 0), "slow": (2 * SECOND, 0), "hang": (None, 0)}
VERBS = ("start", "stop", "restart", "try-restart", "reset-failed")


def pick_time(source, *choices):
    """Pick from few distinct times, so that events often coincide."""
    return source.choice(choices) * SECOND // 2


def pick_behaviour(source):
    kind = source.randrange(12)
    late = {
        "stops_after": source.choice([0, 0, SECOND, 4 * SECOND, None]),
        "dies_after": source.choice([0, 0, 0, SECOND, 12 * SECOND, 25 * SECOND]),
    }
    if kind == 0:
        return Behaviour(clone_errno=11)
    if kind == 1:
        step = source.choice([("chdir", 2), ("execve", 13)])
        return Behaviour(fails=step, exec_after=pick_time(source, 0, 0, 1, 8))
    if kind == 2:
        return Behaviour(exec_after=source.choice([10 * SECOND, None]), **late)
    if kind in (3, 4):
        return Behaviour(lives=pick_time(source, 0, 0, 2, 5, 8, 70), status=256, **late)
    if kind in (5, 6):
        lives = source.choice([None, 4 * SECOND])
        term = source.choice([None, 0, SECOND])
        return Behaviour(lives=lives, leaves=2, leaves_stop_after=term, **late)
    if kind == 7:
        return Behaviour(storms=True, leaves=1, leaves_stop_after=None, **late)
    sick = source.choice([None, None, 0, 9 * SECOND])
    return Behaviour(exec_after=pick_time(source, 0, 0, 1), sick_after=sick, **late)


def pick_program(source):
    """Return the behaviour of one launch of a smart daemon."""
    late = {"stops_after": source.choice([0, 0, SECOND, 4 * SECOND, None])}
    match source.randrange(8):
        case 0:
            return Program(clone_errno=11)
        case 1:
            return Program(fails=("execve", 2))
        case 2 | 3:
            return Program(forks_after=0, writes_after=source.choice([0, 0, SECOND]), **late)
        case 4:
            writes = source.choice(["never", "wrong", "dead", "half"])
            return Program(forks_after=0, writes=writes, **late)
        case 5:
            return Program(lives=pick_time(source, 0, 2, 8), status=256, **late)
        case _:
            return Program(workers=source.choice([0, 1]), **late)


def pick_daemon(source, name, before):
    order = {}
    if before and source.random() < 0.15:
        order[source.choice(["after", "wants", "requires"])] = (source.choice(before),)
    if source.random() < 0.2:
        order["legion"] = source.choice(LEGIONS)
    if source.random() < 0.3:
        return daemon(
            name,
            pidfile=f"/run/{name}.pid",
            start_timeout=20 * SECOND,  # some programs never write a valid pidfile
            min_uptime=source.choice([None, None, 3 * SECOND]),
            stop_timeout=pick_time(source, 1, 2, 6),
            restart=source.choice(["always"] * 4 + ["on-failure", "never"]),
            **order,
        )
    if source.random() < 0.2:
        return daemon(
            name,
            kind="oneshot",
            every=60 * SECOND,  # triggered by `World.call`
            restart=source.choice(["never", "never", "on-failure"]),
            start_timeout=source.choice([None, 6 * SECOND]),
            stop_timeout=pick_time(source, 1, 2, 6),
            overlap=source.random() < 0.5,
            **order,
        )
    return daemon(
        name,
        control=source.random() < 0.05,
        stop_timeout=pick_time(source, 1, 2, 6),
        max_throttle=source.choice([None, None, 2 * SECOND]),
        reload_signal=source.choice([None, 1]),
        restart=source.choice(["always"] * 4 + ["on-failure", "never"]),
        max_restarts=source.choice([None, None, (1, 60 * SECOND)]),
        health=source.choice([None, None, CHECK]),
        health_every=source.choice([None, SECOND]),
        health_fails=source.choice([None, 1]),
        overlap=source.random() < 0.3,
        min_uptime=source.choice([None, None, 0, 3 * SECOND]),
        **order,
    )


def pick_config(source):
    daemons, lasting = [], []  # a dependent of a scheduled daemon may never start
    for name in NAMES:
        if source.random() < 0.7:
            daemons.append(pick_daemon(source, name, lasting))
            lasting += [] if is_scheduled(daemons[-1]) else [name]
    hooks = [
        hook(phase, source.choice(["ok", "slow", "slow"]))
        for phase in ("asap", "as-root", "as-user", "as-user-atexit")
        if source.random() < 0.2
    ]
    return config(
        *daemons,
        hooks=tuple(hooks),
        user=source.choice([None, "nobody"]),
        die_on_term=source.random() < 0.9,
        exit_on_reload=source.random() < 0.05,
        touch_settle=source.choice([0, 0, SECOND]),
    )


def pick_names(source):
    return tuple(source.sample(NAMES, source.choice([1, 1, 2, 6])))


def pick_scripts(source, *picks):
    """Return the behaviour of the successive runs of each daemon."""
    return {
        name: [source.choice(picks)(source) for _ in range(source.randrange(1, 9))]
        for name in NAMES
    }


def change_lord(world, legion, lord):
    world.log(f"{'lord' if lord else 'no lord'} of {legion}")
    world.ask(LordChanged(legion, lord, "why"))


def check_recovers(world, scripts):
    """Check that, once the faults stop, every daemon starts and no operation is pending."""
    for legion in LEGIONS:
        change_lord(world, legion, True)
    for script in scripts.values():
        script[:] = [Behaviour()]
    world.run(100 * SECOND)  # let running processes exhaust their scripted faults
    world.steer("start", tuple(NAMES))  # daemons that a client stopped or that failed
    world.run(700 * SECOND)
    if world.code is not None or world.supervisor.master.phase == "stopping":
        return
    hangs = {
        name
        for name, daemon_run in world.live.items()
        if daemon_run.behaviour.exec_after is None
        and not daemon_run.killed
        and not daemon_run.spawn_reported
    }
    runs = any(  # runs requested by a client
        is_scheduled(world.supervisor.specs[name]) and isinstance(state, Up)
        for name, state in world.supervisor.states.items()
    )
    blocked = hangs or any(daemon.after for daemon in world.spec_now.daemons)
    if not hangs:
        assert runs or world.supervisor.master.phase == RUNNING, tail(world)
        assert not world.supervisor.master.order.waiting, tail(world)
    if not hangs:
        aside = {
            place for _, place in world.supervisor.master.deployment.old_instances
        }  # runs that overlap with later ones
        names = {each.name for each in world.spec_now.daemons}
        assert set(world.supervisor.states) == names | aside
    for name, state in world.supervisor.states.items():
        if is_scheduled(world.supervisor.specs[name]):
            continue
        is_up = isinstance(state, Up) or is_ready(state)
        assert is_up or (blocked and hangs), f"{name}\n{tail(world)}"


def finish(world):
    """From any state, one SIGINT stops the master in time; further ones kill hung hooks."""
    longest = 3 + 20 + 26 + 1
    for _ in range(12):
        if world.code is not None:
            break
        world.terminate(2)
        world.run(longest * SECOND)
    else:
        pytest.fail(tail(world))
    assert world.code in (0, 1, 125), tail(world)
    assert world.abandoned == [] or world.code in (1, 125), tail(world)
    before = len(world.trace)
    world.supervisor.process_events()
    assert len(world.trace) == before


def tail(world):
    return str(world._broken("left"))
