"""The evidence that is reconstructed after an upgrade from a release that kept none."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon.states import Up
from lowsuper.core.report.evidence import Evidence
from lowsuper.core.report.log_events import DaemonDied, HealthCheckFailed
from tests.support.master_play import daemon

CRASH = DaemonDied("web", 7, 256, SECOND, False, SECOND, False)
RUNNING = Up(run=4, since=0, spawns=4, pid=8)


def reconstruct(state, events, interval=1):
    evidence = Evidence()
    timed = [(count * interval * SECOND, each) for count, each in enumerate(events)]
    evidence.reconstruct(daemon("web"), state, timed, timed[-1][0])
    return evidence.symptoms["web"]


@pytest.mark.parametrize(
    ("crashes", "interval", "since"), [(3, 30, 60 * SECOND), (2, 30, None), (3, 3600, None)]
)
def test_earlier_crashes_count_towards_a_restart_loop(crashes, interval, since):
    symptoms = reconstruct(RUNNING, [CRASH] * crashes, interval)
    assert symptoms.looping_since == since
    assert symptoms.last_failure == CRASH


def test_earlier_stop_for_health_counts_only_while_checks_fail():
    events = [HealthCheckFailed("web", 7, 3, "500")]
    assert reconstruct(RUNNING.replace(failed_checks=1), events).unhealthy.detail == "500"
    assert reconstruct(RUNNING, events).unhealthy is None
