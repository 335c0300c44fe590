"""What the master does when it learns that a daemon is down or has finished."""

from __future__ import annotations

import pytest

from lowsuper.core.base.errors import EXIT_FAILED
from lowsuper.core.daemon import Down
from lowsuper.core.events import (
    DaemonDown,
    DaemonFinished,
    Dispatch,
    Log,
    RestoreOldInstance,
    Start,
    StartOutcome,
)
from lowsuper.core.master import outcomes
from lowsuper.core.master.states import ENDED, RELOADING, RUNNING, START, STOPPING
from tests.sim.scenario import Operator

WEB = frozenset({"web"})


def play(*steps):
    """Return the configuration, the master's state and the daemons' states after these steps."""
    operator = Operator()
    for step in steps:
        operator.play(step)
    supervisor = operator.master.supervisor
    return supervisor.spec, supervisor.master, supervisor.states


def stopped_web(*others):
    """Return the same for a daemon that is down, although no operator has stopped it."""
    spec, state, daemons = play("; ".join(("boot web:", *others)), "stop web")
    return spec, state.replace(manually_stopped=(), active_count=1), daemons


def starts_web(spec, state, event, daemons):
    _, actions = outcomes.handle_notification(spec, state, event, daemons)
    return Dispatch("web", Start()) in actions


@pytest.mark.parametrize(
    ("failed", "pinned", "expected"), [(False, (), False), (True, (), True), (False, WEB, True)]
)
def test_only_a_failure_or_a_deployment_lets_an_exit_free_unrelated_daemons(
    failed, pinned, expected
):
    spec, state, daemons = stopped_web("setup: type=oneshot")
    state = state.with_order(waiting=WEB).with_deployment(pinned=frozenset(pinned))
    assert starts_web(spec, state, DaemonFinished("setup", failed, 0), daemons) == expected


@pytest.mark.parametrize("phase", [RUNNING, STOPPING, ENDED])
def test_pending_restart_is_dropped_in_a_shutdown(phase):
    spec, state, daemons = stopped_web()
    state = state.replace(phase=phase).with_order(restarting=WEB)
    assert starts_web(spec, state, DaemonDown("web"), daemons) == (phase == RUNNING)


def test_reload_does_not_start_a_rejected_daemon():
    spec, state, daemons = stopped_web()
    state = state.replace(phase=RELOADING)
    assert starts_web(spec, state, DaemonDown("web"), daemons)
    assert not starts_web(spec, state.with_deployment(rejected=WEB), DaemonDown("web"), daemons)


@pytest.mark.parametrize(
    ("before", "event", "is_repeated"),
    [
        ({"interrupted": WEB}, DaemonDown("web"), True),
        ({"interrupted": WEB}, DaemonFinished("web", False, 0), False),
        ({"repeated": WEB}, DaemonDown("web"), False),
        ({}, DaemonDown("web"), False),
    ],
    ids=["interrupted", "finished first", "repeated already", "no reload"],
)
def test_run_that_a_reload_has_interrupted_is_repeated_once(before, event, is_repeated):
    spec, state, daemons = stopped_web()
    state, _ = outcomes.handle_notification(spec, state.with_reload(**before), event, daemons)
    assert ("web" in state.due, "web" in state.reload.repeated) == (is_repeated, is_repeated)
    assert not state.reload.interrupted


@pytest.mark.parametrize(("code", "expected"), [(0, EXIT_FAILED), (7, 7)])
def test_abandoned_process_fails_the_master_but_keeps_an_earlier_code(code, expected):
    spec, state, daemons = stopped_web()
    event = DaemonDown("web", abandoned=True)
    state, _ = outcomes.handle_notification(spec, state.replace(code=code), event, daemons)
    assert state.code == expected


@pytest.mark.parametrize(("failed", "fatal"), [(True, "web"), (False, None)])
def test_only_a_failure_is_fatal_and_that_needs_no_module_of_deployments(
    monkeypatch, failed, fatal
):
    spec, state, daemons = play("boot web: on_give_up=exit restart=never")
    for module in ("rollout", "overlap"):
        monkeypatch.setattr(outcomes, module, None)
    event = DaemonFinished("web", failed, 0)
    assert outcomes.find_fatal(spec, state, event, daemons) == fatal
    assert not starts_web(spec, state, event, daemons)


def test_exit_of_the_old_process_is_not_fatal_while_the_new_one_is_tried_again():
    spec, state, daemons = play(
        "boot web: overlap=true on_give_up=exit restart=never",
        "install web --crash=0.5",
        "restart web",
    )
    daemons = {**daemons, "web~1": daemons["web"]}
    event = DaemonFinished("web~1", True, 0)
    assert outcomes.find_fatal(spec, state, event, daemons) == "web"
    assert outcomes.find_fatal(spec, state.with_order(starting=WEB), event, daemons) is None


def test_failed_attempt_of_a_dependency_is_not_logged_for_those_that_wait():
    spec, state, daemons = play(
        "boot db: restart=never ready=notify --ready=never --crash=1; web: requires=db"
    )
    state = state.with_order(blocked=frozenset())
    after, actions = outcomes.handle_notification(
        spec, state, StartOutcome("db", False, True), daemons
    )
    assert after.order.blocked == WEB
    assert not any(isinstance(each, Log) for each in actions)


@pytest.mark.parametrize("phase", [RUNNING, STOPPING])
def test_settings_of_the_old_process_return_at_its_exit_except_in_a_shutdown(phase):
    spec, state, daemons = play(
        "boot web: overlap=true restart=never auto_revert=false", "apply web: --crash=0.5"
    )
    state = state.replace(phase=phase).with_deployment(pinned=frozenset({"web~1"}))
    daemons = {**daemons, "web~1": daemons["web"]}
    _, actions = outcomes.handle_notification(
        spec, state, DaemonFinished("web~1", True, 0), daemons
    )
    assert (RestoreOldInstance("web", "web~1") in actions) == (phase == RUNNING)


def test_failure_is_logged_only_for_the_other_daemons_that_require_it():
    spec, state, daemons = play(
        "boot db:; api: requires=db; bad: type=oneshot restart=never --crash; "
        "web: wants=db requires=bad"
    )
    _, actions = outcomes.handle_notification(spec, state, DaemonFinished("db", True, 0), daemons)
    assert {each.event.name for each in actions if isinstance(each, Log)} == {"api"}


def test_master_is_not_done_while_it_has_work_or_a_start_is_pending():
    spec, state, daemons = play("boot web: type=oneshot")
    assert outcomes.is_done(spec, state, daemons)
    for busy in (
        state.replace(tasks=(START,)),
        state.replace(phase=RELOADING),
        state.with_reload(loading=True),
    ):
        assert not outcomes.is_done(spec, busy, daemons)
    assert not outcomes.is_done(spec, state.with_order(waiting=WEB), {"web": Down()})


def test_job_that_only_has_left_out_does_not_keep_the_master():
    assert outcomes.is_done(*play("only web", "boot web: type=oneshot; job: every=1h"))


def test_serving_connector_alone_does_not_keep_the_master():
    spec, state, daemons = play("boot web: type=oneshot network=n")
    assert outcomes.is_done(spec, state.with_order(starting=frozenset({"net-n"})), daemons)
    assert not outcomes.is_done(spec, state, {**daemons, "net-n": Down()})


@pytest.mark.parametrize(("fault", "code"), [("--exit=1", 0), ("--crash=1", 1), ("--missing", 1)])
def test_exit_code_is_that_of_a_failure_even_if_no_process_ran(fault, code):
    spec, _, daemons = play(f"boot web: type=oneshot restart=never {fault}")
    assert outcomes.final_exit_code(spec, daemons) == code


@pytest.mark.parametrize(("keys", "fatal"), [("", None), ("every=1h", "web-1")])
def test_another_replica_covers_in_a_deployment_unless_it_is_a_job(keys, fatal):
    spec, state, daemons = play(f"boot web: replicas=2 on_give_up=exit restart=never {keys}")
    state = state.with_deployment(pinned=frozenset({"web-2"}))
    state = state.with_order(starting=frozenset({"web-2"}))
    assert outcomes.find_fatal(spec, state, DaemonFinished("web-1", True, 0), daemons) == fatal
