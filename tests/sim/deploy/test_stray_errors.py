"""Errors on a shared socket fail a trial only if the new process can account for them."""

from __future__ import annotations

from collections import Counter

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import HealthCheckResult
from lowsuper.core.master.conditions import is_serving
from lowsuper.core.report.log_events import HealthCheckFailed
from lowsuper.core.spec.values import Endpoint, ListenSocket, ProbeSpec
from tests.sim.world import SimulatedMaster, config, daemon

KEYS = {
    "listen": (ListenSocket(Endpoint(":80", "tcp", "127.0.0.1", 80)),),
    "health": ProbeSpec("http", "//127.0.0.1:80/"),
    "health_grace": 0,
    "groups": ("web",),
    "auto_revert": True,
}


class Site(SimulatedMaster):
    """A random process answers each probe. `fails` decides from its release and its request."""

    def __init__(self, count, seed, fails, sick=()):
        super().__init__(replicas(count), seed, audited=False)
        self.fails, self.requests = lambda *_: False, Counter()
        self.boot().run(SECOND)
        self.fails = fails
        for name in sick:
            self.post(name, HealthCheckResult(self.state(name).run, "500"))
        self.apply(replicas(count, nice=1))

    def _run_check(self, name, check):
        if self.checks.get(name) is check:
            del self.checks[name]
            answering = self.random.choice(sorted(self.releases))
            self.requests[answering] += 1
            has_failed = self.fails(self, self.releases[answering], self.requests[answering])
            self.post(name, HealthCheckResult(check[1], "500" if has_failed else ""))

    @property
    def releases(self):
        specs, states = self.supervisor.specs, self.supervisor.states
        return {name: specs[name].nice for name in specs if is_serving(states[name])}

    def deploy(self):
        """Return whether every replica ends up on the new release."""
        self.run(SECOND)
        while self.supervisor.master.deployment.in_progress:
            self.run(5 * SECOND)
        return list(self.releases.values()) == [1] * len(self.spec.daemons)


def replicas(count, **keys):
    return config(*(daemon(f"web-{n}", replica=n, **KEYS, **keys) for n in range(1, count + 1)))


def always(_site, is_new, _request):
    return is_new


def at_random(site, is_new, _request):
    return is_new and site.random.random() < 0.03


def like_the_old_release(site, _is_new, _request):
    return site.random.random() < 0.03


def every_20th(_site, is_new, request):
    return is_new and request % 20 == 0


def count_successes(count, fails, deployments=20):
    return sum(Site(count, seed, fails).deploy() for seed in range(deployments))


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4, 6])
def test_share_of_successful_deployments(count):
    assert count_successes(count, always) == 0
    assert count_successes(count, at_random) >= 18
    assert count_successes(count, like_the_old_release) >= 18
    assert count_successes(count, every_20th) == 20


@pytest.mark.parametrize(("fails", "succeeds"), [(always, False), (every_20th, True)])
@pytest.mark.parametrize("count", [2, 6])
def test_verdict(count, fails, succeeds):
    assert Site(count, 0, fails).deploy() == succeeds


def test_stray_errors_do_not_fail_a_large_set():
    assert Site(10, 0, lambda site, *_: site.requests.total() % 20 == 0).deploy()


def test_rejection_takes_health_fails_series_and_reports_the_last():
    site = Site(2, 0, lambda site, *_: 1 in site.releases.values())
    began = site.time
    assert not site.deploy()
    [(at, event)] = [each for each in site.notes if isinstance(each[1], HealthCheckFailed)]
    assert (event.count, event.detail) == (3, "500 (6 of 6 probes)")
    assert at - began <= 30 * SECOND


def test_single_process_gets_a_single_probe():
    site = Site(1, 0, lambda *_: False)
    site.run(5 * SECOND - 1).requests.clear()
    assert site.run(SECOND).requests == {"web-1": 1}


def test_no_series_is_used_beside_an_old_process_that_is_unhealthy():
    site = Site(2, 0, lambda *_: False, sick=("web-1", "web-2"))
    site.run(5 * SECOND - 1).requests.clear()
    assert site.run(1).requests.total() == 2  # this check, and the first of the next process
