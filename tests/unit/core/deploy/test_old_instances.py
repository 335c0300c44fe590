"""Which processes an overlapping restart may keep as old instances, and for whom."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon import Down, Up
from lowsuper.core.master import MasterState
from lowsuper.core.master.deploy import overlap
from lowsuper.core.master.states import RUNNING, START
from tests.support.pure.config_world import load_text

WEB = "[daemon:web]\ncommand = web\noverlap = true\n"
UP = Up(run=1, since=0, spawns=1, pid=7)
IDLE = MasterState(phase=RUNNING)


@pytest.mark.parametrize(
    ("state", "replaceable"),
    [
        (IDLE, ("web",)),
        (IDLE.replace(tasks=(START,)), ()),
        (IDLE.with_order(stop_queue=frozenset({"web"})), ()),
    ],
    ids=["idle", "reloading", "about to stop"],
)
def test_only_a_process_that_is_to_stay_becomes_an_old_instance(state, replaceable):
    assert overlap.find_replaceable(load_text(WEB), state, ("web",), {"web": UP}) == replaceable


@pytest.mark.parametrize(("sibling", "owner"), [(UP, "web-1"), (Down(1), "web-2")])
def test_surplus_replica_outlasts_its_owner_unless_another_replica_is_fit(sibling, owner):
    state = IDLE.with_deployment(old_instances=(("web-1", "web-3"),))
    daemons = {"web-1": UP, "web-2": sibling, "web-3": UP}
    state = overlap.hand_over(load_text(f"{WEB}replicas = 2\n"), state, ("web-1",), daemons)
    assert state.deployment.old_instances == ((owner, "web-3"),)


def test_old_instance_that_is_stopping_is_left_alone():
    state = IDLE.with_deployment(old_instances=(("web", "web~1"),))
    state = state.with_order(stopping=frozenset({"web~1"}))
    result = overlap.stop_old_instances(load_text(WEB), state, ("web",), {"web": UP, "web~1": UP})
    assert result == (state, ())
