"""What a required oneshot means to a daemon that is already running."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.master.conditions import is_serving
from lowsuper.core.report.log_events import DependencyUnavailable
from lowsuper.core.spec.values import ProbeSpec
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon
from tests.support.pure.sim_setups import BROKEN, running

SUCCEEDS, FAILS = Behaviour(lives=SECOND), Behaviour(lives=SECOND, status=256)
DB = daemon("db", restart="never")
MIGRATE = daemon("migrate", kind="oneshot", restart="never", requires=("db",))
SMOKE = MIGRATE.replace(name="smoke", requires=("migrate",))
WEB = daemon("web", requires=("migrate",))
DONE = Behaviour(lives=SECOND)


class Stack(SimulatedMaster):
    def rule(self, holds, text):
        """Accept a start without a oneshot, which is the subject of these tests."""
        super().rule(holds or "was started without" in text, text)

    def do(self, verb, *names):
        self.steer(verb, names)
        return self.run(20 * SECOND)

    def deploy(self, *daemons):
        self.apply(config(*daemons))
        return self.run(20 * SECOND)

    def crash(self, name):
        self._end_main(self.live[name], 9)
        return self.run(20 * SECOND)

    @property
    def web(self):
        """The number of the serving run, or 0."""
        return self.state("web").run if is_serving(self.state("web")) else 0


def boot(*migrations, daemons=(DB, MIGRATE, WEB)):
    scripts = {"migrate": [SUCCEEDS, *migrations], "smoke": [SUCCEEDS]}
    return Stack(config(*daemons), 0, scripts).boot().run(60 * SECOND)


def after_apply(*migrations):
    return boot(*migrations).deploy(DB, MIGRATE.replace(nice=1), WEB)


def test_stop_does_not_reach_beyond_a_completed_oneshot():
    assert boot().do("stop", "db").web == 1


def test_failure_does_not_either():
    stack = boot().crash("db")
    assert (stack.web, stack.logged(DependencyUnavailable)) == (1, [])


def test_restart_does():
    assert boot().do("restart", "db").web == 2


def test_stop_of_the_oneshot_itself_stops_its_dependents():
    assert boot().do("stop", "migrate").web == 0


def test_stop_reaches_beyond_another_daemon():
    stack = boot(daemons=(DB, daemon("api", requires=("db",)), WEB.replace(requires=("api",))))
    assert stack.do("stop", "db").web == 0


def test_untouched_daemon_restarts_after_a_crash():
    assert after_apply(FAILS).crash("web").web == 2


@pytest.mark.parametrize("status", [0, 256])
@pytest.mark.parametrize("restart", ["never", "on-failure"])
@pytest.mark.parametrize("required", ["migrate", "smoke"])
@pytest.mark.parametrize("is_crash", [True, False])
def test_it_waits_for_the_first_attempt(status, restart, required, is_crash):
    migrate, web = MIGRATE.replace(restart=restart), WEB.replace(requires=(required,))
    stack = boot(Behaviour(lives=50 * SECOND, status=status), daemons=(DB, migrate, SMOKE, web))
    stack.deploy(DB, migrate.replace(nice=1), SMOKE.replace(nice=1), web)
    assert (stack.crash("web") if is_crash else stack.do("restart", "web")).web == 0
    assert stack.run(20 * SECOND).web == 2


def test_it_still_waits_for_other_dependencies():
    web = WEB.replace(requires=("migrate", "db"))
    stack = boot(FAILS, daemons=(DB, MIGRATE, web)).deploy(DB, MIGRATE.replace(nice=1), web)
    assert stack.do("stop", "db").web == 0
    assert stack.do("start", "db").web == 2


def test_rollback_with_a_smoke_test_behind_the_failed_migration():
    old = MIGRATE, SMOKE, WEB.replace(requires=("smoke",), ready=ProbeSpec("notify"))
    stack = boot(FAILS, daemons=(DB, *old))
    stack.deploy(DB, *(each.replace(nice=1) for each in old)).deploy(DB, *old)
    assert stack.crash("web").web == 2


def test_later_apply_keeps_the_exemption():
    stack = after_apply(FAILS).deploy(DB, MIGRATE.replace(nice=1), WEB, daemon("other"))
    assert stack.crash("web").web == 2


def test_exemption_outlasts_another_oneshot():
    web = WEB.replace(requires=("migrate", "smoke"))
    oneshots = MIGRATE, SMOKE.replace(requires=())
    stack = boot(FAILS, daemons=(DB, *oneshots, web))
    assert stack.deploy(DB, *(x.replace(nice=1) for x in oneshots), web).crash("web").web == 2


def test_exemption_ends_when_the_oneshot_succeeds():
    assert after_apply(SUCCEEDS, FAILS).do("restart", "migrate").crash("web").web == 0


def test_apply_that_repeats_no_oneshot_exempts_nothing():
    stack = boot(FAILS).deploy(DB, MIGRATE, WEB, daemon("other"))
    assert stack.do("restart", "migrate").crash("web").web == 0


def test_restart_together_with_the_oneshot_waits_for_it():
    assert after_apply(FAILS).do("restart", "migrate", "web").web == 0


def test_daemon_that_is_stopped_and_started_needs_the_oneshot():
    assert after_apply(FAILS).do("stop", "web").do("start", "web").web == 0


def test_daemon_that_was_stopped_before_needs_it_too():
    stack = boot(FAILS).do("stop", "web").deploy(DB, MIGRATE.replace(nice=1), WEB)
    assert stack.do("start", "web").web == 0


def test_changed_daemon_that_is_not_serving_waits_for_the_oneshot():
    stack = boot(FAILS)
    stack._end_main(stack.live["web"], 9)
    stack.scripts["web"] = [FAILS]
    stack.run(5 * SECOND).deploy(DB, MIGRATE.replace(nice=1), WEB.replace(nice=1))
    assert stack.live["web"].spec.nice is None


def test_stop_of_a_completed_oneshot_stops_an_untouched_daemon_too():
    web = WEB.replace(requires=("migrate", "smoke"))
    smoke = SMOKE.replace(requires=())
    stack = boot(FAILS, daemons=(DB, MIGRATE, smoke, web))
    assert stack.deploy(DB, MIGRATE.replace(nice=1), smoke, web).web == 1
    assert stack.do("stop", "smoke").web == 0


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
