"""The oneshots that `apply` runs again before it deploys an edited file."""

from __future__ import annotations

import pytest

from lowsuper.core.master.deploy.edits import list_held_back, select_oneshots
from tests.sim.scenario import Operator

SYSTEM = (
    "boot migrate: type=oneshot; smoke: type=oneshot requires=migrate; assets: type=oneshot; "
    "check: type=oneshot; db: requires=check; web: requires=smoke,assets,db"
)


@pytest.mark.parametrize(
    ("unseen", "expected"),
    [
        ({"smoke": {"/secret"}}, {"smoke"}),
        ({"migrate": {"/secret"}}, {"migrate", "smoke"}),
        ({"assets": {"/other"}}, set()),
        ({"check": {"/secret"}}, set()),
    ],
    ids=["required", "with the one in between", "another file", "behind an unchanged service"],
)
def test_required_oneshot_runs_again_if_it_has_not_seen_the_edit(unseen, expected):
    operator = Operator()
    operator.play(SYSTEM)
    spec = operator.master.supervisor.spec
    files = {"web": {"/secret"}}
    assert select_oneshots(spec, files, lambda name: unseen.get(name, set())) == expected


def test_daemon_that_a_failed_oneshot_holds_back_counts_as_deployed():
    operator = Operator()
    operator.play(SYSTEM)
    supervisor = operator.master.supervisor
    assert list_held_back(supervisor.spec, supervisor.master) == []
    operator.play("apply smoke: --crash=1 restart=never; web: v2")
    assert list_held_back(supervisor.spec, supervisor.master) == ["web"]
