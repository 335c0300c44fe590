"""A fault late in a deployment costs neither the site nor a running migration."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from lowsuper.client import deployment
from lowsuper.client.oneshots import Oneshots
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import HealthCheckResult
from tests.sim.scenario import Control, Master, Operator

WEB = "web: v1 overlap=true listen=:80 health=tcp:80 health_every=2 min_uptime=1"


def fail_check(master, name, check):
    if master.checks.get(name) is check:
        del master.checks[name]
        master.post(name, HealthCheckResult(check[1], "503"))


@pytest.mark.parametrize("keys", ["", "auto_revert=false"])
@pytest.mark.parametrize("seconds", [2, 8, 60])
def test_site_recovers_from_an_outage_that_begins_as_the_old_process_stops(
    monkeypatch, keys, seconds
):
    operator = Operator()
    operator.play(f"boot {WEB} {keys}")
    assert operator.play("apply web: v2 (1.5s)").endswith("stop web~1")
    with monkeypatch.context() as outage:
        outage.setattr(Master, "_run_check", fail_check)
        operator.play(f"wait ({seconds}s)")
    operator.play("wait")
    assert operator.play("status").startswith("web running")
    assert operator.play("wait") == "nothing"


def test_failed_apply_waits_for_a_long_migration_that_nothing_requires(monkeypatch):
    """The caller's rollback would stop it halfway."""
    operator = Operator()
    operator.play("boot migrate: type=oneshot start_timeout=1h; web: v1 min_uptime=2")
    operator.play("apply migrate: --exit=1800; web: v2 --crash (2s)")
    waiter = SimpleNamespace(wait=lambda _: operator.play("wait (10s)"))
    monkeypatch.setattr(deployment, "EventWaiter", lambda *_: nullcontext(waiter))
    monkeypatch.setattr(deployment, "monotonic", lambda: operator.host.time / SECOND)
    runs = {"migrate": 1, "web": 1}
    aftermath = deployment._Aftermath({}, runs, "web", Oneshots({"runs": runs}))
    master = Control(operator.master.supervisor)
    aftermath.wait(master, deployment.monotonic() + 3600, None, None)
    assert operator.play("status migrate") == "migrate done"
