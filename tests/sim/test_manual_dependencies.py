"""A manual daemon may require or want manual daemons, which start with it."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up
from lowsuper.core.events import StartTriggered
from lowsuper.core.master import find_waiting
from lowsuper.core.report.log_events import DaemonStarted
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

CACHE = daemon("cache", start="manual")
MIGRATE = daemon("migrate", start="manual", kind="oneshot")
WEB = daemon("web", start="manual", requires=("migrate",), wants=("cache",))


def boot(*daemons):
    scripts = {"migrate": [Behaviour(lives=SECOND)] * 2}
    return SimulatedMaster(config(*daemons), 0, scripts).boot().run(SECOND)


def started(world):
    return [each.name for each in world.run(30 * SECOND).logged(DaemonStarted)]


def test_start_also_starts_the_manual_dependencies():
    world = boot(CACHE, MIGRATE, WEB)
    assert started(world) == []
    world.steer("start", ("web",))
    assert started(world) == ["cache", "migrate", "web"]


def test_reload_brings_the_daemons_back_without_repeating_the_oneshot():
    world = boot(CACHE, MIGRATE, WEB)
    world.steer("start", ("web",))
    world.run(5 * SECOND).reload(world.spec_now)
    assert started(world)[3:] == ["cache", "web"]


def test_new_jail_runs_the_oneshot_that_a_resumed_daemon_requires():
    world = boot(CACHE, MIGRATE, WEB)
    world.ask(StartTriggered(("cache", "web")))
    assert started(world) == ["cache", "migrate", "web"]


@pytest.mark.parametrize("change", ["apply", "reload"])
def test_new_manual_dependency_of_a_running_daemon_is_started(change):
    world = boot(WEB.replace(requires=(), wants=()))
    world.steer("start", ("web",))
    getattr(world.run(5 * SECOND), change)(config(CACHE, MIGRATE, WEB))
    assert {*started(world)} == {"cache", "migrate", "web"}
    assert isinstance(world.state("web"), Up)
    assert not world.supervisor.master.deployment.is_unfinished


def test_apply_repeats_a_changed_migration_before_its_changed_dependent():
    world = boot(CACHE, MIGRATE, WEB)
    world.steer("start", ("web",))
    world.run(5 * SECOND).apply(config(CACHE, MIGRATE.replace(nice=1), WEB.replace(nice=1)))
    assert started(world)[3:] == ["migrate", "web"]


def test_reload_does_not_start_a_dependency_that_was_stopped():
    world = boot(CACHE, MIGRATE, WEB)
    world.steer("start", ("web",))
    world.run(5 * SECOND).steer("stop", ("cache",))
    world.run(5 * SECOND).reload(world.spec_now)
    assert started(world)[3:] == ["web"]


def test_manual_daemon_is_reported_as_waiting_while_the_master_starts():
    spec = config(daemon("slow", kind="oneshot"), daemon("a", start="manual", requires=("slow",)))
    world = SimulatedMaster(spec).boot().run(SECOND)
    world.steer("start", ("a",))
    assert "a" in find_waiting(spec, world.run(SECOND).supervisor.master, ["a"])
