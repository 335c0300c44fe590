"""A smart daemon that waits for its pidfile, and the events that arrive late or out of order."""

from __future__ import annotations

import signal

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import NO_LIMIT, SECOND
from lowsuper.core.daemon import AwaitingPidfile, CheckingPidfile, Starting, Stopping, Up, step
from lowsuper.core.report import log_events
from tests.support.pure.actions import logged
from tests.support.pure.daemon_steps import BORN, FREQ, LAUNCHING, NOW, PID, RUN, smart

FAILURE = 1 << 8
LAUNCHED = LAUNCHING.replace(exited=True, status=0)
CRASHED = LAUNCHING.replace(exited=True, status=FAILURE, main_lost=True)
NOT_FOUND = events.ProcessNotFound(RUN, "no pidfile", has_processes=True, should_log=False)
LOOKUP_FAILED = events.LookupFailed(RUN, "no memory")


@pytest.mark.parametrize("state", [LAUNCHED, CRASHED.replace(exited=False)])
def test_late_status_counts_only_for_a_main_process_that_has_exited(state):
    assert step(smart(), state, events.Reaped(RUN, signal.SIGKILL), NOW) == (state, ())


def test_status_of_the_start_command_does_not_replace_that_of_the_main_process():
    after, _ = step(smart(), CRASHED, NOT_FOUND.replace(launcher_status=0), NOW)
    assert after.status == FAILURE


@pytest.mark.parametrize(
    "state", [LAUNCHING.replace(main_lost=True), LAUNCHING.replace(overdue=True)]
)
def test_only_a_timely_start_command_may_have_called_on_another_service(state):
    after, _ = step(smart(), state, events.Exited(RUN, 0, has_processes=False), NOW)
    assert not after.delegated


def test_dead_process_in_the_pidfile_does_not_fail_a_start_command_that_still_runs():
    state = LAUNCHING.replace(expired=True)
    after, _ = step(smart(), state, NOT_FOUND.replace(main_exited=True), BORN + FREQ)
    assert isinstance(after, AwaitingPidfile)


def test_dead_process_in_the_pidfile_fails_a_start_only_after_freq():
    event = NOT_FOUND.replace(main_exited=True)
    early, _ = step(smart(), LAUNCHED, event, NOW)
    late, _ = step(smart(), LAUNCHED.replace(expired=True), event, BORN + FREQ)
    assert isinstance(early, AwaitingPidfile)
    assert isinstance(late, Stopping)


def test_failed_start_command_does_not_shorten_the_wait_for_another_service():
    state = LAUNCHED.replace(status=FAILURE, empty=True, delegated=True)
    after, _ = step(smart(), state, NOT_FOUND.replace(has_processes=False), NOW)
    assert after.deadline == state.deadline


def test_failed_lookup_of_an_overdue_pidfile_is_repeated_after_freq():
    state = LAUNCHING.replace(overdue=True, deadline=BORN + 100 * FREQ)
    after, _ = step(smart(), state, LOOKUP_FAILED, NOW)
    assert after.deadline == NOW + FREQ
    assert step(smart(), state, NOT_FOUND, NOW)[0].deadline == state.deadline


def test_failed_start_command_without_start_timeout_has_freq():
    state = LAUNCHED.replace(status=FAILURE, expired=True)
    after, _ = step(smart(), state, NOT_FOUND, BORN + FREQ)
    assert isinstance(after, Stopping)


def test_overdue_pidfile_of_a_restart_is_no_outcome_of_a_first_attempt():
    _, actions = step(smart(), LAUNCHING.replace(expired=True), NOT_FOUND, BORN + FREQ)
    assert logged(actions, log_events.PidfileOverdue)
    assert not any(isinstance(each, events.StartOutcome) for each in actions)


@pytest.mark.parametrize("timeout", [None, NO_LIMIT])
def test_unlimited_wait_does_not_hold_up_the_startup(timeout):
    state = LAUNCHING.replace(expired=True, first_attempt=True)
    after, actions = step(smart().replace(start_timeout=timeout), state, NOT_FOUND, BORN + FREQ)
    assert isinstance(after, AwaitingPidfile)
    assert any(isinstance(each, events.StartOutcome) for each in actions)


def test_successor_of_a_process_that_this_master_never_saw_is_adopted():
    state = CRASHED.replace(pid=0, logged=True)
    found = events.ProcessFound(RUN, PID, 0, 0, domain_type="cgroup", started_at=BORN, reason="")
    _, actions = step(smart(), state, found, NOW)
    assert logged(actions, log_events.DaemonAdopted)


def test_exit_with_an_unknown_status_after_the_reload_signal_is_due_to_it():
    state = CRASHED.replace(status=None, empty=True)
    state = state.replace(notified_until=NOW, notified_with=signal.SIGHUP)
    after, _ = step(smart("restart = never"), state, NOT_FOUND.replace(has_processes=False), NOW)
    assert isinstance(after, CheckingPidfile)


def test_stale_pidfile_without_processes_does_not_delay_a_start():
    stale = NOT_FOUND.replace(has_processes=False, should_log=True, main_exited=True)
    after, _ = step(smart(), CheckingPidfile(RUN, spawns=0), stale, NOW)
    assert isinstance(after, Starting)


def test_leftovers_are_not_awaited_to_write_a_pidfile_that_lowsuper_writes():
    event = NOT_FOUND.replace(main_exited=True)
    after, _ = step(smart("daemonize = true"), CheckingPidfile(RUN, spawns=0), event, NOW)
    assert isinstance(after, Stopping)


def test_exit_of_a_smart_daemon_before_min_uptime_counts_as_no_uptime():
    state = CRASHED.replace(empty=False, expired=True)
    after, _ = step(smart("min_uptime = 60"), state, NOT_FOUND, NOW)
    assert after.started_at == NOW


@pytest.mark.parametrize(
    ("restart", "is_reloading", "status", "wait"),
    [
        ("on-failure", True, 0, 90 * SECOND),
        ("on-failure", True, FAILURE, SECOND),
        ("on-failure", False, 0, FREQ),
        ("always", True, 0, FREQ),
    ],
)
def test_time_for_the_successor_of_a_reload_command(restart, is_reloading, status, wait):
    spec = smart().replace(restart=restart)
    exited = events.Exited(RUN, status, has_processes=True, is_reloading=is_reloading)
    state, _ = step(spec, Up(RUN, BORN, 1, PID), exited, NOW)
    state, _ = step(spec, state, NOT_FOUND, NOW)
    assert state.deadline == NOW + wait


def test_kill_request_spares_the_post_stop_that_it_starts():
    spec = smart().replace(post_stop=("x",))
    state = LAUNCHED.replace(empty=True, delegated=True)
    after, actions = step(spec, state, events.Terminate(events.KILL_REQUEST), NOW)
    assert after.command == "post_stop"
    assert not any(isinstance(each, events.KillProcesses) for each in actions)


def test_reload_runs_no_post_stop_while_another_service_may_start_the_daemon():
    spec = smart().replace(post_stop=("x",))
    _, actions = step(spec, LAUNCHED.replace(empty=True, delegated=True), events.Reload(), NOW)
    assert not any(isinstance(each, events.RunCommands) for each in actions)


@pytest.mark.parametrize(
    "event", [events.Terminate(), events.Restart(), events.Reload(pidfile_changed=True)]
)
def test_cancelled_wait_without_processes_runs_post_stop(event):
    spec = smart().replace(post_stop=("x",))
    after, actions = step(spec, LAUNCHED.replace(empty=True, delegated=True), event, NOW)
    assert [each.key for each in actions if isinstance(each, events.RunCommands)] == ["post_stop"]
    after, _ = step(spec, after, events.CommandsFinished(RUN, "post_stop", ""), NOW)
    assert isinstance(after, CheckingPidfile) == isinstance(event, events.Restart)
