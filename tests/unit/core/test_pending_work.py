"""The master's questions about a daemon, while an order to it has yet to change its state."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import AwaitingPidfile, Down, Finished, Stopping
from lowsuper.core.daemon.states import DOWN
from lowsuper.core.master import (
    RELOADING,
    RUNNING,
    MasterState,
    legion,
    outcomes,
    pending,
    selection,
    start_order,
    stop_order,
    survivors,
)
from lowsuper.core.master.deploy import overlap, trials
from lowsuper.core.master.states import START, Trial
from lowsuper.core.reload.changes import Replacement
from tests.support.pure.master_play import UP, config, daemon

WEB = frozenset(["web"])
OLD = frozenset(["web~1"])
IDLE = MasterState(phase=RUNNING)
REPLACED = IDLE.with_deployment(old_instances=(("web", "web~1"),))
FAILED = REPLACED.with_deployment(pinned=OLD, outcomes=frozenset([("web", "failed")]))
OVERLAP = config(daemon("web", overlap=True))
SMART = config(daemon("web", pidfile="/web.pid"))


@pytest.mark.parametrize(
    ("state", "falls_back"),
    [
        (FAILED, True),
        (FAILED.with_order(stopping=OLD), False),
        (FAILED.replace(manually_stopped=("web",)), False),
    ],
)
def test_requested_exit_of_an_old_process_brings_no_fallback(state, falls_back):
    assert overlap.needs_fallback(OVERLAP, state, "web~1", {"web": Down(2)}) == falls_back


def test_old_process_that_was_told_to_stop_covers_nothing_and_is_not_stopped_again():
    daemons = {"web": UP, "web~1": UP}
    stopping = REPLACED.with_order(stopping=OLD)
    assert pending.find_serving_old_instances(REPLACED, daemons) == {"web": "web~1"}
    assert pending.find_serving_old_instances(stopping, daemons) == {}
    assert overlap.stop_old_instances(OVERLAP, stopping, WEB, daemons)[1] == ()


@pytest.mark.parametrize("queue", ["stopping", "restarting"])
def test_job_that_is_about_to_stop_gets_no_additional_run(queue):
    state = IDLE.with_order(**{queue: WEB})
    assert overlap.find_overlapping_jobs(IDLE, ("web",), {"web": UP}) == ("web",)
    assert overlap.find_overlapping_jobs(state, ("web",), {"web": UP}) == ()


def test_no_restart_overlaps_before_a_reload_starts_the_daemons():
    reloading = MasterState(phase=RELOADING, tasks=(START,))
    assert overlap.find_replaceable(OVERLAP, IDLE, WEB, {"web": UP}) == ("web",)
    assert overlap.find_replaceable(OVERLAP, reloading, WEB, {"web": UP}) == ()


def test_smart_daemon_that_is_supervised_or_being_stopped_needs_no_lookup():
    state = MasterState(phase=RELOADING, tasks=(START,))
    stopping = state.with_order(stopping=WEB)
    assert pending.find_unsupervised(SMART, state, WEB, {"web": Down()}) == ("web",)
    assert pending.find_unsupervised(SMART, state, WEB, {"web": UP}) == ()
    assert pending.find_unsupervised(SMART, stopping, WEB, {"web": Down()}) == ()


def test_stopped_smart_daemon_is_not_looked_up_twice():
    stopping = IDLE.with_order(stopping=WEB)
    assert start_order.find_stopped_smart(SMART, IDLE, WEB, {"web": Down()})
    assert not start_order.find_stopped_smart(SMART, stopping, WEB, {"web": Down()})


def test_daemon_that_is_down_is_no_longer_starting():
    state, _ = stop_order.mark_down(OVERLAP, IDLE.with_order(starting=WEB), "web")
    assert pending.is_stopped(state, "web", {"web": Down(1)})


def test_smart_daemons_do_not_wait_if_their_fate_is_known_only_after_the_deadline():
    state = IDLE.replace(smart_fate="stop")
    assert stop_order.begin_smart_wait(SMART, state, stop_order.SMART_WAIT) == (state, ())


def test_daemon_that_is_about_to_stop_is_not_fit():
    assert trials.is_fit(IDLE, "web", {"web": UP})
    assert not trials.is_fit(IDLE.with_order(stop_queue=WEB), "web", {"web": UP})


def test_trial_keeps_a_configured_backoff_and_is_not_reversible_on_the_old_settings():
    web = daemon("web", backoff=(7 * SECOND, 7 * SECOND))
    change = Replacement("web", "stop-first", previous=web)
    state = IDLE.with_deployment(trials=(Trial("web"),), replacements=(change,))
    assert trials.limit_start(config(web), state, web).backoff == web.backoff
    assert pending.has_reversible_trial(config(web), state, "web")
    assert not pending.has_reversible_trial(config(web), state.with_deployment(pinned=WEB), "web")


def test_finished_oneshot_does_not_pass_its_trial_while_its_next_run_is_pending():
    spec = config(daemon("web", kind="oneshot"))
    state = IDLE.with_deployment(trials=(Trial("web"),))
    daemons = {"web": Finished(1, "done", 0)}
    assert trials.judge(spec, state, daemons, SECOND)[2] == WEB
    assert not trials.judge(spec, state.with_order(waiting=WEB), daemons, SECOND)[2]


def test_daemon_does_not_pass_its_trial_while_its_latest_check_has_failed():
    state = IDLE.with_deployment(trials=(Trial("web", SECOND, is_checked=True, run=UP.run),))
    assert trials.judge(OVERLAP, state, {"web": UP}, SECOND)[2] == WEB
    assert not trials.judge(OVERLAP, state, {"web": UP.replace(failed_checks=1)}, SECOND)[2]


def test_pinned_daemon_without_a_change_keeps_no_old_release():
    state = IDLE.with_deployment(pinned=WEB)
    assert state.deployment.is_unfinished
    spec = config(daemon("web", release="/srv/current"))
    assert not pending.keeps_old_release(spec, state, "web")


def test_reload_waits_for_a_survivor_that_is_being_stopped():
    state = IDLE.with_reload(survivors=WEB)
    assert survivors.find_active(state, {"web": UP}) == WEB
    stopping = Stopping(run=1, since=0, deadline=0, started_at=0, spawns=1, pid=77, then=DOWN)
    assert not survivors.find_active(state, {"web": stopping})


def test_wait_for_a_successor_is_bounded_unlike_that_for_a_first_pidfile():
    awaiting = AwaitingPidfile(run=1, since=0, deadline=SECOND, started_at=0, spawns=1, pid=77)
    assert survivors.is_unready(awaiting)
    assert not survivors.is_unready(awaiting.replace(main_lost=True))


@pytest.mark.parametrize(
    ("state", "is_done"),
    [
        (IDLE, True),
        (IDLE.replace(phase=RELOADING), False),
        (IDLE.replace(tasks=(START,)), False),
        (IDLE.with_order(waiting=WEB), False),
    ],
)
def test_master_is_not_done_while_it_has_work_left(state, is_done):
    assert outcomes.is_done(OVERLAP, state, {"web": Down()}) == is_done


def test_second_failure_adds_no_resignation():
    beat = daemon("beat", legion="l")
    state = legion.resign(IDLE, beat)
    assert legion.resign(state, beat) == state


def test_old_process_is_not_left_out_by_only():
    assert not selection.is_left_out(OVERLAP.replace(only=("web",)), REPLACED, "web~1")
