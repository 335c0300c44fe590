"""Which daemons a deployment starts again after a failure."""

from __future__ import annotations

from unittest.mock import patch

from lowsuper.core.daemon import Down
from lowsuper.core.master import MasterState
from lowsuper.core.master.dependencies import Availability
from lowsuper.core.master.deploy import recovery, retries
from lowsuper.core.master.pending import find_dropped
from lowsuper.core.master.states import RUNNING
from lowsuper.core.report.log_events import RecoveryStarted
from tests.sim.scenario import Operator
from tests.support.pure.config_world import load_text

IDLE = MasterState(phase=RUNNING)


def test_revert_starts_the_failed_replica_but_no_stopped_sibling():
    names = ["web-1", "web-2"]
    daemons = dict.fromkeys(names, Down(1))
    retreat = recovery._plan_retreat(IDLE, "web-2", names, set(names), daemons)
    assert (retreat.first, retreat.queue) == (("web-2",), ())


def test_recovery_names_the_bystander_that_returns_with_the_failed_daemon():
    operator = Operator()
    operator.play("boot web: release=/v1 replicas=2; worker: release=/v1")
    operator.play("apply web: release=/v2; worker: release=/v2 --crash=1")
    own, other = operator.master.logged(RecoveryStarted)
    assert (own.name, other.name) == ("worker", "worker")
    assert "worker" not in own.action
    assert "web" in other.action.split()


def test_only_a_requirement_that_the_file_lacks_is_tracked_for_a_reverted_daemon():
    """A daemon with such a requirement is examined at every event, rather than with its cohort."""
    operator = Operator()
    operator.play("boot db; cache; web: v1 requires=db,cache; api: v1 requires=db")
    operator.play("apply web: v2 requires=db --crash=1; api: v2 --crash=1")
    assert find_dropped(operator.master.supervisor.master) == {"web": ("cache",)}


def test_search_for_retries_examines_each_dependency_once():
    """Both daemons of a layer require both of the one below, which doubles the number of paths."""
    text = "[daemon:a0]\ncommand = x\ntype = oneshot\n[daemon:b0]\ncommand = x\n" + "".join(
        f"[daemon:{side}{n + 1}]\ncommand = x\nrequires = a{n} b{n}\n"
        for n in range(6)
        for side in "ab"
    )
    spec = load_text(text)
    state = IDLE.replace(failed_oneshots=frozenset({"a0"}))
    with patch.object(Availability, "is_available", return_value=False) as is_available:
        retries.find_retries(spec, state, ("a6",), {})
    assert 0 < is_available.call_count <= len(spec.daemons)
