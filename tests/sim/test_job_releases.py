"""A job runs a release only once that has been accepted, and a rollback is judged by itself."""

from __future__ import annotations

import pytest

from lowsuper.core.master.tickets import Ticket
from lowsuper.core.master.verdicts import Verdict
from lowsuper.core.report.releases import (
    KnownRelease,
    ReleaseTracker,
    list_independent,
    note_successes,
)
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.values import OutputTarget
from tests.sim import scenario

BOOT = "boot web: release=/v1 replicas=2 v1; job: release=/v1 every=1h v1"
GOOD = "apply web: release=/v2 v2; job: release=/v2 v2"
BAD = "apply web: release=/v2 v2 --crash=3; job: release=/v2 v2"
BACK = "apply web: release=/v1 v1; job: release=/v1 v1"


class Site:
    """A simulated master whose daemons share one link. The key `release` gives its target."""

    def __init__(self):
        self.operator = scenario.Operator()
        self.tracker = ReleaseTracker()
        self.outcomes = []
        self.ticket = None

    @property
    def supervisor(self):
        return self.operator.master.supervisor

    def play(self, *steps):
        for line in steps:
            step, _, expected = line.partition(" -> ")
            seen = self.operator.play(step)
            assert seen == (expected or seen)
            supervisor = self.supervisor
            state = supervisor.spec, supervisor.master, supervisor.table, supervisor.evidence
            events = self.tracker.update(*state, 0, apply=self.ticket)
            self.outcomes += (getattr(each, "outcome", "") for each in events)
            supervisor.review_jobs()


@pytest.fixture
def site(monkeypatch):
    def follow(daemon):
        return daemon.replace(release="/link", chdir=daemon.release) if daemon.release else daemon

    monkeypatch.setattr(scenario, "_follow_release", follow)
    return Site()


@pytest.mark.parametrize(
    ("steps", "release"),
    [
        ([f"{GOOD} (1s)"], "v1"),
        ([f"{GOOD} (1s)", "reexec (1s)"], "v1"),
        ([f"{GOOD} (1s)", "wait"], "v2"),
        ([BAD], "v1"),
        ([BAD, BACK], "v1"),
        ([BAD, "apply web: v2"], "v2"),
        ([BAD, "prune /v1"], "v2"),
    ],
)
def test_job_runs_the_accepted_release(site, steps, release):
    site.play(BOOT, *steps, f"trigger job (3s) -> start job:{release}, 2s done job")


def test_resources_of_a_job_move_as_soon_as_the_release_is_accepted(site):
    site.play(f"{BOOT} log=/old.log", f"{GOOD} log=/new.log (1s)")
    master = site.operator.master
    assert index_of(master.in_effect).by_name["job"].log == OutputTarget("file", "/old.log")
    site.play("wait")
    assert index_of(master.in_effect).by_name["job"].log == OutputTarget("file", "/new.log")


@pytest.mark.parametrize("job", ["new: release=/v2 every=1h v2", "job: stop_first=true"])
def test_job_without_an_accepted_version_runs_after_the_success(site, job):
    name = job.partition(":")[0]
    site.play(BOOT, f"{BAD}; {job}", *[f"trigger {name} -> nothing"] * 2, "apply web: v2")
    site.play(f"wait -> start {name}:v2, 2s done {name}")


def test_waiting_job_does_not_hold_up_the_rollback(site):
    site.play(BOOT, f"{BAD}; new: release=/v2 every=1h v2", "trigger new -> nothing")
    site.play(f"{BACK}; -new", "wait -> nothing")
    assert site.outcomes[-1] == "succeeded"


def deploy(verb, release, migration=""):
    return (
        f"{verb} migrate: release=/{release} type=oneshot restart=never {release} {migration}; "
        f"smoke: release=/{release} type=oneshot requires=migrate; "
        f"web: release=/{release} requires=smoke replicas=2"
    )


def test_rollback_does_not_inherit_the_failure(site):
    site.play(deploy("boot", "v1"), deploy("apply", "v2", "--crash=1"))
    site.play(deploy("apply", "v1") + " (1s)", "wait")
    assert [*filter(None, site.outcomes)] == ["succeeded", "failed", "succeeded"]


def test_previous_release_is_the_last_other_one_that_has_succeeded(site):
    site.play(BOOT, BAD, BACK)
    stored = KnownRelease(accepted="/v1", previous="/v0")
    assert note_successes(stored, site.supervisor.evidence.releases["/link"]) == stored
    site.play(GOOD)
    history = site.supervisor.evidence.releases["/link"]
    assert note_successes(note_successes(stored, history), history) == KnownRelease("/v2", "/v1")


def test_only_oneshots_of_the_release_may_fail_after_an_interruption(site):
    others = "firewall: type=oneshot; api: release=/v1 requires=firewall"
    site.play(f"{deploy('boot', 'v1')}; {others}")
    assert list_independent(site.supervisor.spec, {"/link"}) == {"web-1", "web-2"}


def test_release_whose_trial_is_stopped_has_not_succeeded(site):
    site.play(BOOT, f"{GOOD} (1s)")
    site.operator.play("stop web")
    site.ticket = Ticket({}, is_apply=True)
    site.ticket.verdict = Verdict("stopped", "web-1")
    site.play("wait", "trigger job (3s) -> start job:v1, 2s done job")


def test_apply_accepts_a_release_without_the_daemon_that_was_stopped_before(site):
    site.play(BOOT, BAD, "stop web", "trigger job (3s) -> start job:v1, 2s done job")
    site.ticket = Ticket({}, is_apply=True)
    site.play("wait", "trigger job (3s) -> start job:v2, 2s done job")


def test_apply_from_before_a_live_upgrade_does_not_accept_a_stop(site):
    site.play(BOOT, BAD, "stop web")
    site.tracker = ReleaseTracker()
    site.ticket = Ticket({}, is_apply=True)
    site.play("wait", "trigger job (3s) -> start job:v1, 2s done job")
