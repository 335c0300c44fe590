"""Trials whose health check any process on a shared socket can answer."""

from __future__ import annotations

from itertools import chain, cycle, repeat

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import ControlCommand, HealthCheckResult
from lowsuper.core.spec.values import Endpoint, ListenSocket, ProbeSpec
from tests.sim.trials import reexec, serving
from tests.sim.world import SimulatedMaster, config, daemon

KEYS = {
    "listen": (ListenSocket(Endpoint(":80", "tcp", "127.0.0.1", 80)),),
    "health": ProbeSpec("http", "//127.0.0.1:80/"),
    "health_grace": 0,
    "groups": ("web",),
}
MOSTLY_OLD = ("", "", "", "500")


class SharedSocket(SimulatedMaster):
    """Takes the results of the new release's checks from `responses`."""

    responses = repeat("")

    def _run_check(self, name, check):
        if self.checks.get(name) is check:
            del self.checks[name]
            detail = next(self.responses) if self.supervisor.specs[name].nice else ""
            self.post(name, HealthCheckResult(check[1], detail))

    def send(self, command, *names):
        self.supervisor.post(ControlCommand(command, names))
        self.supervisor.process_events()
        return self.run(SECOND)


def replicas(count, **keys):
    return config(*(daemon(f"web-{n}", replica=n, **KEYS, **keys) for n in range(1, count + 1)))


def deploy(responses, count=2, **keys):
    world = SharedSocket(replicas(2, **keys), 0, {}).boot().run(60 * SECOND)
    world.responses = responses
    world.apply(replicas(count, nice=1, **keys))
    return world.run(60 * SECOND)


@pytest.mark.parametrize("health_fails", [None, 1])
def test_single_failure_does_not_reject_a_release(health_fails):
    world = deploy(chain(MOSTLY_OLD, repeat("")), health_fails=health_fails)
    assert serving(world) == {"web-1": 1, "web-2": 1}


def test_revert_comes_first():
    assert serving(deploy(cycle(MOSTLY_OLD), auto_revert=True)) == {"web-1": None, "web-2": None}


def test_replicas_that_are_tried_together_are_rejected_together():
    assert serving(deploy(cycle(MOSTLY_OLD), count=4)) == {"web-1": None, "web-2": None}


@pytest.mark.parametrize(
    ("command", "name", "expected"),
    [
        ("restart", "web-2", {"web-2": None}),
        ("reset-failed", "web-1", {"web-2": None}),
        ("rolling-restart", "web-2", {"web-2": None}),
        ("start", "web-1", {"web-1": 1, "web-2": None}),
        ("try-restart", "web-1", {"web-1": 1, "web-2": None}),
        ("stop", "web-2", {"web-1": 1}),
    ],
)
def test_rejected_replica_stays_down_until_it_is_requested_or_needed(command, name, expected):
    world = deploy(cycle(MOSTLY_OLD))
    reexec(world)
    assert serving(world.run(600 * SECOND)) == {"web-2": None}
    assert world.supervisor.states["web-1"].run == 2
    assert serving(world.send(command, name)) == expected
