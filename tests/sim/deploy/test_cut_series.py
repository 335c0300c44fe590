"""A timeout or a rate limit ends the series of probes in a trial on a shared socket."""

from __future__ import annotations

from itertools import chain, cycle, repeat

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import RATE_LIMITED, TIMED_OUT, HealthCheckResult
from lowsuper.core.report.log_events import HealthCheckFailed
from tests.sim.deploy.test_shared_socket_trials import replicas
from tests.sim.trials import serving
from tests.sim.world import SimulatedMaster

GOOD, BROKEN, HANGING = 1, 2, 3
FAILURES = {BROKEN: ("500", ""), HANGING: ("timed out", TIMED_OUT)}


class Site(SimulatedMaster):
    """Two replicas answer in turn, and together accept `limit` requests in any minute."""

    def __init__(self, limit):
        super().__init__(replicas(2, auto_revert=True), 0, audited=False)
        self.limit = limit
        self.accepted = []
        self.timeouts = 0
        self.boot().run(SECOND)

    def _run_check(self, name, check):
        if self.checks.get(name) is check:
            del self.checks[name]
            detail, cause = self._respond(name)
            self.timeouts += cause == TIMED_OUT
            self.post(name, HealthCheckResult(check[1], detail, cause=cause))

    def _respond(self, _name):
        if sum(self.time - at < 60 * SECOND for at in self.accepted) >= self.limit:
            return "429", RATE_LIMITED
        self.accepted.append(self.time)
        releases = list(serving(self).values())
        return FAILURES.get(releases[len(self.accepted) % len(releases)], ("", ""))

    def deploy(self, release, seconds):
        """Return the releases that serve after some time."""
        self.apply(replicas(2, auto_revert=True, nice=release))
        return set(serving(self.run(seconds * SECOND)).values())


def test_each_timeout_fails_a_check():
    site = Site(1000)
    assert (site.deploy(HANGING, 60), site.timeouts) == ({None}, 3)


def test_good_release_passes_although_the_first_trial_uses_up_the_limit():
    site = Site(20)
    assert site.deploy(GOOD, 20) == {GOOD}
    assert not site.supervisor.master.deployment.in_progress
    assert not site.run(300 * SECOND).logged(HealthCheckFailed)


@pytest.mark.parametrize(("release", "limit"), [(BROKEN, 8), (BROKEN, 16), (HANGING, 5)])
def test_limit_does_not_hide_a_bad_release(release, limit):
    assert Site(limit).deploy(release, 40) == {None}


@pytest.mark.parametrize("releases", [(GOOD, BROKEN), (BROKEN, GOOD)])
def test_responses_of_an_earlier_deployment_do_not_count(releases):
    site = Site(20)
    site.deploy(releases[0], 30)
    assert site.deploy(releases[1], 120) == {GOOD}


def test_429_counts_again_after_a_minute():
    site = Site(1000)
    site.deploy(GOOD, 20)
    site.limit = 0
    assert not site.run(50 * SECOND).logged(HealthCheckFailed)
    assert site.run(50 * SECOND).logged(HealthCheckFailed)


def test_release_without_any_other_response_fails():
    assert Site(0).deploy(GOOD, 40) == {None}


OK, ERROR, REFUSED = ("", ""), FAILURES[BROKEN], ("429", RATE_LIMITED)


class ScriptedSite(Site):
    """The probes of a series get these responses, and all other probes succeed."""

    def __init__(self, responses):
        self.responses = responses
        super().__init__(limit=None)

    def _respond(self, name):
        return next(self.responses) if self.supervisor.states[name].series else OK


@pytest.mark.parametrize(("response", "result"), [(OK, GOOD), (ERROR, None)])
def test_limit_without_a_burst_does_not_leave_the_verdict_to_the_old_process(response, result):
    site = ScriptedSite(chain([OK, REFUSED] * 3, cycle([response, REFUSED])))
    assert site.deploy(GOOD, 90) == {result}
    assert not site.supervisor.master.deployment.in_progress


def test_one_response_of_the_first_replica_does_not_pass_the_second():
    site = ScriptedSite(chain([OK], repeat(REFUSED)))
    assert site.deploy(GOOD, 50) == {GOOD, None}
    assert set(serving(site.run(200 * SECOND)).values()) == {None}
    assert not site.supervisor.master.deployment.in_progress


def test_failure_among_few_responses_is_judged_without_waiting_for_more():
    site = ScriptedSite(chain([ERROR], repeat(REFUSED)))
    assert site.deploy(GOOD, 40) == {None}
    assert site.logged(HealthCheckFailed)


class SiteWithLateProbes(Site):
    """Before each response, a probe of the replica's previous process times out."""

    def _respond(self, name):
        self.post(name, HealthCheckResult(self.state(name).run - 1, "timed out", cause=TIMED_OUT))
        return super()._respond(name)


def test_late_timeouts_of_the_replaced_process_do_not_count_against_a_good_release():
    site = SiteWithLateProbes(20)
    assert site.deploy(GOOD, 20) == {GOOD}
    assert not site.supervisor.master.deployment.in_progress
