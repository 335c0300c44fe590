"""Broken releases, self-triggering actions and oneshots do not take a service down."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff, Down, Finished, Up
from lowsuper.core.events import HookFileTouched, StartTriggered
from lowsuper.core.master import RUNNING, find_waiting
from lowsuper.core.report.log_events import ActionThrottled
from lowsuper.core.spec.backoff import BURST
from lowsuper.core.spec.values import Command
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon, hook

GOOD = Behaviour()
BROKEN = Behaviour(lives=4 * SECOND, status=256)
DONE = Behaviour(lives=SECOND)
WEB = daemon("web", overlap=True)
PROXY = daemon("proxy", requires=("web",))
LAYOUTS = {
    "alone": config,
    "ordered": lambda first: config(first, daemon("a"), daemon("b", after=("a",))),
    "hooks": lambda first: config(first, hooks=(hook("as-user"),)),
}
DEPLOYMENTS = {
    "restart": lambda world: world.steer("restart", ("web",)),
    "touch": lambda world: world.touch("web"),
    "reload": lambda world: world.reload(world.spec_now),
    "apply": lambda world: world.apply(
        config(world.spec_now.daemons[0].replace(chdir=f"/{world.time}"))
    ),
}


def running(world):
    return {name for name, state in world.supervisor.states.items() if isinstance(state, Up)}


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


@pytest.mark.parametrize("kind", ["connection", "touch", "reload", "hook"])
def test_repeated_trigger_is_delayed_but_not_lost(kind):
    touch_hook = hook("touch")
    tool = daemon("tool", start="on-demand", restart="on-failure")
    spec = config(daemon("a"), tool, hooks=(touch_hook,))
    world = SimulatedMaster(spec, scripts={"tool": [Behaviour(lives=1)]}).boot().run(SECOND)
    trigger, count = {
        "connection": (
            lambda: world.ask(StartTriggered(("tool",))),
            lambda: world.state("tool").run,
        ),
        "touch": (lambda: world.touch("a"), lambda: world.state("a").run - 1),
        "reload": (lambda: world.reload(spec), lambda: world.state("a").run - 1),
        "hook": (
            lambda: world.ask(HookFileTouched(touch_hook)),
            lambda: world.done.count(("hook", "touch")),
        ),
    }[kind]
    for _ in range(350):
        trigger()
        world.run(SECOND // 100)
    assert count() == BURST + 3
    world.run(60 * SECOND)
    assert count() == BURST + 4
    assert len(world.logged(ActionThrottled)) == 4
    assert not world.timers


@pytest.mark.parametrize("layout", LAYOUTS)
def test_reload_lets_an_unchanged_job_finish(layout):
    spec = LAYOUTS[layout](daemon("job", kind="oneshot", every=3600 * SECOND, restart="never"))
    world = SimulatedMaster(spec, scripts={"job": [Behaviour(lives=10 * SECOND)]}).boot()
    for runs in (1, 2):
        world.call(("job",))
        for _ in range(4):
            world.run(SECOND).reload(spec)
        assert world.run(SECOND).supervisor.master.phase == RUNNING
        assert world.run(20 * SECOND).state("job") == Finished(runs, "done", 0)


def test_reload_during_an_endless_start_does_not_wait_for_a_crash_loop():
    spec = config(daemon("endless", kind="oneshot"), daemon("a"))
    scripts = {"a": [Behaviour(exec_after=5 * SECOND, fails=("execve", 2))]}
    world = SimulatedMaster(spec, scripts=scripts).boot().run(7 * SECOND)
    world.reload(config(daemon("fixed")))
    assert running(world.run(SECOND)) == {"fixed"}


def boot_site(restart="always"):
    migrate = daemon("migrate", kind="oneshot", restart=restart)
    spec = config(migrate, daemon("site", requires=("migrate",)))
    return SimulatedMaster(spec, scripts={"migrate": [DONE, BROKEN]}).boot().run(10 * SECOND)


def test_start_does_not_rerun_a_finished_oneshot():
    world = boot_site()
    for verb in ("start", "stop", "start", "stop", "restart"):
        world.steer(verb, ("site",))
        world.run(SECOND)
    assert running(world) == {"site"}
    assert world.state("migrate").run == 1


@pytest.mark.parametrize("restart", ["always", "never"])
def test_failing_oneshot_leaves_running_dependents_alone(restart):
    world = boot_site(restart)
    before = world.state("site")
    for seconds in (1, 10, 10):
        world.steer("restart", ("migrate",))
        assert world.run(seconds * SECOND).state("site") == before
    assert world.state("migrate").run >= 4


def test_failed_daemon_is_no_longer_failed_while_its_start_is_pending():
    spec = config(daemon("db"), daemon("worker", requires=("db",), restart="never"))
    scripts = {"db": [Behaviour(exec_after=2 * SECOND)], "worker": [BROKEN, GOOD]}
    world = SimulatedMaster(spec, scripts=scripts).boot().run(10 * SECOND)
    world.steer("stop", ("db",))
    world.run(SECOND).steer("start", ("worker",))
    assert isinstance(world.run(SECOND).state("worker"), Down)
    assert running(world.run(2 * SECOND)) == {"db", "worker"}


def test_manual_daemon_is_reported_as_waiting_while_the_master_starts():
    spec = config(daemon("slow", kind="oneshot"), daemon("a", start="manual", requires=("slow",)))
    world = SimulatedMaster(spec).boot().run(SECOND)
    world.steer("start", ("a",))
    assert "a" in find_waiting(spec, world.run(SECOND).supervisor.master)
