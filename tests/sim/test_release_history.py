"""Each deployment of a release gets the outcome that its daemons have shown."""

from __future__ import annotations

import pytest

from lowsuper.core.report.releases import MAX_KEPT, ReleaseTracker
from tests.sim.scenario import Operator

BOOT = "boot web: release=/v1 replicas=2"


def list_outcomes(*steps):
    """Play some steps, and return the kept deployments other than the first."""
    operator = Operator()
    tracker = ReleaseTracker()
    for step in (BOOT, *steps):
        operator.play(step)
        supervisor = operator.master.supervisor
        daemons = (each.replace(release="/current") for each in supervisor.spec.daemons)
        spec = supervisor.spec.replace(daemons=tuple(daemons))
        tracker.update(spec, supervisor.master, supervisor.table, supervisor.evidence, 0)
    return [f"{x.old} {x.new} {x.outcome}" for x in supervisor.evidence.releases["/current"][1:]]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["apply web: release=/v2"], ["/v1 /v2 succeeded"]),
        (["reload web: release=/v2"], ["/v1 /v2 succeeded"]),
        (["apply web: v2"], []),
        (["apply web: release=/v2 (7s)"], ["/v1 /v2 deploying"]),
        (["apply web: release=/v2 --crash=0.5"], ["/v1 /v2 failed"]),
        (["reload web: release=/v2 --crash=0.5"], ["/v1 /v2 failed"]),
        (["apply web: release=/v2 --crash=0.5", "stop web"], ["/v1 /v2 failed"]),
        (["apply web: release=/v2 --crash=0.5", "apply web: v2"], ["/v1 /v2 succeeded"]),
        (
            ["stop web-2", "apply web: release=/v2 --crash=0.5", "apply web: v2"],
            ["/v1 /v2 succeeded"],
        ),
        (
            ["apply web: release=/v2 (1s)", "apply web: release=/v1"],
            ["/v1 /v2 superseded", "/v2 /v1 succeeded"],
        ),
    ],
)
def test_outcome(steps, expected):
    assert list_outcomes(*steps) == expected


def test_earlier_failure_of_a_manual_daemon_does_not_hold_up_the_outcome():
    task = "apply task: release=/v1 start=manual type=oneshot restart=never --crash=1"
    deploy = "apply web: release=/v2; task: release=/v2"
    assert list_outcomes(task, "start task", deploy) == ["/v1 /v2 succeeded"]


def test_release_is_deploying_until_its_daemons_are_ready():
    deploy = "apply web: release=/v2; api: release=/v2 ready=notify --ready=25 (20s)"
    assert list_outcomes(deploy) == ["/v1 /v2 deploying"]
    assert list_outcomes(deploy, "wait") == ["/v1 /v2 succeeded"]


def test_history_is_limited():
    steps = [f"apply web: release=/v{number}" for number in range(2, 2 * MAX_KEPT)]
    assert len(list_outcomes(*steps)) == MAX_KEPT - 1


def test_release_fails_for_a_link_whose_daemon_is_only_sent_back():
    operator = Operator()
    tracker = ReleaseTracker()
    for step in (
        "boot web: release=/v1; worker: release=/v1",
        "apply web: release=/v2 --crash=0.5; worker: release=/v2",
    ):
        operator.play(step)
        supervisor = operator.master.supervisor
        daemons = (each.replace(release=f"/{each.name}") for each in supervisor.spec.daemons)
        spec = supervisor.spec.replace(daemons=tuple(daemons))
        supervisor.evidence.failed_releases.clear()  # as if the worker had a subdirectory
        tracker.update(spec, supervisor.master, supervisor.table, supervisor.evidence, 0)
    assert supervisor.evidence.releases["/worker"][-1].outcome == "failed"
