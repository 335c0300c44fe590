"""A daemon's decisions about readiness, `start_timeout` and health checks."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.daemon import step
from lowsuper.core.report import log_events
from tests.support.pure.actions import logged
from tests.support.pure.daemon_steps import BORN, NOW, READY, RUN, UNREADY, daemon


@pytest.mark.parametrize("event", [events.CheckHealth(BORN), events.HealthCheckResult(RUN, "down")])
def test_health_is_not_checked_before_readiness(event):
    spec = daemon("ready = notify", "health = tcp:80")
    assert step(spec, UNREADY, event, NOW) == (UNREADY, ())


@pytest.mark.parametrize(("detail", "is_excused"), [("", True), ("status 429", False)])
def test_only_an_excused_429_is_recorded_as_a_rate_limit(detail, is_excused):
    event = events.HealthCheckResult(RUN, detail, cause=events.RATE_LIMITED)
    after, _ = step(daemon("health = tcp:80"), READY, event, NOW)
    assert after.is_rate_limited == is_excused


def test_start_timeout_reports_why_the_last_probe_failed():
    spec = daemon("ready = tcp:80", "start_timeout = 4")
    state, _ = step(spec, UNREADY, events.NotReady(RUN, "refused"), NOW)
    _, actions = step(spec, state, events.TimerExpired(RUN), NOW)
    assert [each.detail for each in logged(actions, log_events.StartTimedOut)] == ["refused"]


def test_start_timeout_has_a_reason_even_without_a_probe_result():
    spec = daemon("ready = notify", "start_timeout = 4")
    _, actions = step(spec, UNREADY, events.TimerExpired(RUN), NOW)
    (timeout,) = logged(actions, log_events.StartTimedOut)
    assert timeout.detail


def test_run_that_was_never_ready_has_no_uptime():
    spec = daemon("ready = notify", "start_timeout = 4")
    after, _ = step(spec, UNREADY, events.TimerExpired(RUN), NOW)
    assert after.started_at == NOW
