"""Daemon history derived from log events."""

from __future__ import annotations

import pytest

from lowsuper.core.report.history import MAX_RECENT_EVENTS, DaemonHistory, LastExit
from lowsuper.core.report.log_events import (
    DaemonAdopted,
    DaemonDied,
    DaemonReady,
    DaemonReaped,
    DaemonStarted,
    DaemonStopped,
    HealthCheckFailed,
    MainPidChanged,
    PidfileProblem,
    PidfileWaitFailed,
    StartFailed,
)

STARTED = DaemonStarted("d", 7, 33, 34, "cgroup")
DIED = DaemonDied("d", 7, 256, 50, False, 10, False)
STOPPED, UNHEALTHY = DaemonStopped("d", 7, 15, 5), HealthCheckFailed("d", 7, 3, "500")


def fold(*notes):
    history = DaemonHistory()
    for at, note in enumerate(notes):
        history.record(note, at)
    return history


def test_started_and_found_record_the_process():
    history = fold(STARTED)
    assert (history.pid, history.uid, history.gid, history.domain_type) == (7, 33, 34, "cgroup")
    found = fold(DaemonAdopted("d", 9, 1, 2, "shim", 5, "x"), MainPidChanged("d", 9, 10, "y"))
    assert (found.pid, found.uid, found.domain_type) == (10, 1, "shim")


def test_only_automatic_restarts_are_counted():
    assert fold(STARTED, DIED, STARTED, DIED).restarts == 2
    assert fold(STARTED, DIED.replace(retry_delay=None)).restarts == 0
    asked = DaemonStopped("d", 7, 15, 5, retry_delay=0)
    assert fold(STARTED, asked, STARTED).restarts == 0


def test_exit_describes_the_most_recent_exit():
    assert fold(STARTED, DIED).exit == LastExit(256, 7, 50, 1)
    died = DIED.replace(has_processes=True, retry_delay=None)
    crashed = fold(STARTED, died, DaemonStopped("d", 7, 256, 5, retry_delay=10))
    assert (crashed.exit, crashed.restarts) == (LastExit(256, 7, 50, 1), 1)
    assert fold(STARTED, DaemonStopped("d", 7, 15, 5)).exit == LastExit(15, 7, None, 1)
    unknown = fold(STARTED, DIED.replace(status=None), DaemonReaped("d", 7, 9))
    assert unknown.exit == LastExit(9, 7, 50, 1)


def test_failure_is_cleared_when_the_daemon_runs():
    failed = StartFailed("d", "chdir", 2, "/x", 10)
    assert fold(failed).failure == failed
    assert fold(failed).restarts == 1
    assert fold(failed, STARTED).failure is None


def test_history_keeps_the_most_recent_events():
    history = fold(*[STARTED] * (MAX_RECENT_EVENTS + 5), DIED)
    assert len(history.events) == MAX_RECENT_EVENTS
    assert history.events[-1] == (MAX_RECENT_EVENTS + 5, DIED)


def test_status_and_stop_concern_only_their_own_process():
    assert fold(DaemonReaped("d", 7, 9)).exit is None
    assert fold(STARTED, DIED, DaemonReaped("d", 8, 9)).exit.status == 256
    assert fold(STARTED, DIED, STARTED, DaemonStopped("d", 8, 15, 5)).exit.pid == 8


def test_restart_after_a_failed_check_counts_even_if_an_earlier_run_crashed():
    assert fold(STARTED, DIED, STARTED, UNHEALTHY, STOPPED.replace(retry_delay=0)).restarts == 2


def test_startup_times_are_those_of_the_first_start_and_readiness():
    ready = DaemonReady("d", 7, 1)
    history = fold(DIED, STARTED, DIED, STARTED, ready, DIED, STARTED, ready)
    assert (history.first_started_at, history.first_ready_at) == (1, 4)


@pytest.mark.parametrize(
    ("own", "old", "status"),
    [
        ((), (STARTED,), None),
        ((), (STARTED, STOPPED), None),
        ((), (STARTED, DIED), 256),
        ((), (STARTED, UNHEALTHY, STOPPED), 15),
        ((STOPPED,), (STARTED, DIED), 256),
        ((STARTED, STARTED, STOPPED), (STARTED, DIED), 15),
    ],
)
def test_exit_of_an_old_instance_is_shown_if_it_is_a_failure_and_the_latest(own, old, status):
    history = fold(*own)
    history.merge(fold(*old))
    assert (history.exit and history.exit.status) == status


def test_failed_start_command_of_a_smart_daemon_is_its_last_exit():
    history = DaemonHistory()
    history.exit = LastExit(0, 7, None, 1)
    event = PidfileWaitFailed(
        "db", "missing", launcher_status=7 << 8, waited=1, has_processes=False, retry_delay=1
    )
    history.record(event, 2)
    assert history.exit.status == 7 << 8


@pytest.mark.parametrize(
    ("exit_event", "failures"),
    [
        (DIED, 1),
        (DIED.replace(status=None), 1),
        (DIED.replace(status=0), 0),
        (DIED.replace(is_excused=True), 0),
    ],
)
def test_exit_counts_as_a_failure_unless_it_is_known_to_be_a_success(exit_event, failures):
    history = DaemonHistory()
    history.record(exit_event, 1)
    assert history.failures == failures


def test_pidfile_check_is_a_failure_only_while_it_prevents_the_start():
    problem = PidfileProblem("d", "cannot read the pidfile", retry_delay=10)
    assert fold(STARTED, DIED, problem).failure == problem
    assert fold(STARTED, DIED, problem, STARTED).failure is None
    assert fold(STARTED, DIED, problem.replace(retry_delay=0)).failure is None
