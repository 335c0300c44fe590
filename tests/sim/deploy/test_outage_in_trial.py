"""A process that fails its trial stays down only if the health check passes without it."""

from __future__ import annotations

import pytest

from lowsuper.control.describe import describe_rejection
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import HealthCheckResult
from lowsuper.core.master.conditions import is_serving
from lowsuper.core.master.deploy import rejected
from lowsuper.core.report.log_events import RecoveryStarted
from lowsuper.core.spec.values import Endpoint, ListenSocket, ProbeSpec
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

KEYS = {
    "listen": (ListenSocket(Endpoint(":80", "tcp", "127.0.0.1", 80)),),
    "health": ProbeSpec("http", "//127.0.0.1:80/"),
    "health_grace": 0,
}
REPLICAS = [daemon(f"web-{n}", replica=n, groups=("web",), **KEYS) for n in (1, 2, 3)]
OVERLAPPING = [daemon("web-1", overlap=True, **KEYS)]


class Site(SimulatedMaster):
    """Every check fails in an outage, and while a broken release of web-1 has a process."""

    is_outage = is_broken = False
    latency = 0

    def _run_check(self, name, check):
        if self.checks.get(name) is check:
            fails = self.is_outage or (self.is_broken and not self.live["web-1"].empty)
            self.at(self.latency, self._answer, name, check, "500" if fails else "")

    def _answer(self, name, check, detail):
        if self.checks.get(name) is check:
            del self.checks[name]
            self.post(name, HealthCheckResult(check[1], detail))

    @property
    def serving(self):
        return {name for name, state in self.supervisor.states.items() if is_serving(state)}

    @property
    def rejection(self):
        return describe_rejection("web-1", self.supervisor.master).get("rejection")


def fail_trial(daemons, *, is_outage, is_broken=False, **keys):
    """Return a site whose first process has just been stopped for failing its trial."""
    scripts = {"web-1": [Behaviour(stops_after=2 * SECOND)]}
    site = Site(config(*(each.replace(**keys) for each in daemons)), 0, scripts, audited=False)
    site.boot().run(60 * SECOND).steer("rolling-restart", ("web-1",))
    site.run(3 * SECOND)
    site.is_outage, site.is_broken = is_outage, is_broken
    while not site.logged(RecoveryStarted):
        site.run(SECOND)
    return site


@pytest.mark.parametrize("duration", [3, 15, 100])
@pytest.mark.parametrize("health_fails", [None, 1])
@pytest.mark.parametrize("daemons", [REPLICAS, OVERLAPPING], ids=["replicas", "overlap"])
def test_every_process_runs_after_an_outage(daemons, health_fails, duration):
    site = fail_trial(daemons, is_outage=True, health_fails=health_fails).run(duration * SECOND)
    site.is_outage = False
    assert site.run(60 * SECOND).serving == {each.name for each in daemons}


def test_new_trial_waits_for_the_end_of_the_outage():
    site = fail_trial(REPLICAS, is_outage=True, health_fails=20).run(100 * SECOND)
    assert (site.serving, site.rejection) == ({"web-2", "web-3"}, "outage")
    site.is_outage = False
    assert "web-1" in site.run(20 * SECOND).serving
    assert not site.supervisor.master.deployment.is_unfinished


@pytest.mark.parametrize("daemons", [REPLICAS, OVERLAPPING], ids=["replicas", "overlap"])
def test_broken_release_is_checked_after_its_exit_and_stays_down(daemons):
    site = fail_trial(daemons, is_outage=False, is_broken=True)
    assert site.rejection == "checking"
    assert site.run(3 * SECOND).rejection is None
    assert site.run(600 * SECOND).state("web-1").run == 2


def test_broken_release_gets_only_one_more_trial_after_an_outage():
    site = fail_trial(REPLICAS, is_outage=True, is_broken=True).run(3 * SECOND)
    site.is_outage = False
    assert (site.run(600 * SECOND).state("web-1").run, site.serving) == (3, {"web-2", "web-3"})


def test_another_process_checks_if_the_first_is_stopped():
    site = fail_trial(REPLICAS, is_outage=False, is_broken=True)
    site.latency = 5 * SECOND
    site.run(3 * SECOND).steer("stop", ("web-2",))
    assert site.run(SECOND).rejection == "checking"
    assert (site.run(600 * SECOND).serving, site.rejection) == ({"web-3"}, None)


def test_stopped_replica_stays_stopped_after_an_outage():
    site = fail_trial(REPLICAS, is_outage=True).run(3 * SECOND)
    site.steer("stop", ("web-1",))
    site.is_outage = False
    assert (site.run(60 * SECOND).serving, site.rejection) == ({"web-2", "web-3"}, None)


def test_check_that_gets_the_other_process_restarted_shows_an_outage():
    site = fail_trial(REPLICAS, is_outage=False, is_broken=True, health_fails=1)
    site.latency = 2 * SECOND
    site.run(3 * SECOND).post("web-2", HealthCheckResult(site.state("web-2").run, "500"))
    site.is_broken = False
    assert "web-1" in site.run(60 * SECOND).serving


def test_outage_is_remembered_if_another_process_has_to_check():
    site = fail_trial(REPLICAS, is_outage=True).run(3 * SECOND)
    site.is_outage, site.latency = False, SECOND // 10
    site.steer("stop", ("web-2",))
    assert site.run(60 * SECOND).serving == {"web-1", "web-3"}


def test_other_process_is_not_restarted_for_its_check_within_its_grace_period():
    patient = REPLICAS[1].replace(health_grace=500 * SECOND, health_fails=1)
    site = fail_trial([REPLICAS[0], patient], is_outage=True).run(30 * SECOND)
    assert (site.state("web-2").run, site.rejection) == (1, "outage")


def test_rejection_ends_once_a_start_is_pending_or_has_happened():
    site = fail_trial(REPLICAS, is_outage=False, is_broken=True).run(10 * SECOND)
    spec, state, daemons = site.spec, site.supervisor.master, site.supervisor.states

    def stays_rejected(state, daemons):
        after, actions = rejected.advance(spec, state, daemons)
        assert not actions
        return "web-1" in after.deployment.rejected

    assert stays_rejected(state, daemons)
    assert not stays_rejected(state.with_order(waiting=frozenset({"web-1"})), daemons)
    assert not stays_rejected(state, {**daemons, "web-1": daemons["web-2"]})


def test_rejected_process_returns_while_the_only_other_one_is_stopped_as_unhealthy():
    site = fail_trial(REPLICAS[:2], is_outage=False, is_broken=True).run(10 * SECOND)
    site.live["web-2"].behaviour = Behaviour(stops_after=5 * SECOND)
    site.is_outage = True
    while is_serving(site.state("web-2")):
        site.run(SECOND)
    assert not site.supervisor.master.deployment.rejected
