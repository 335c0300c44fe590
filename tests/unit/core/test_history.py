"""Daemon history derived from log events."""

from __future__ import annotations

from lowsuper.core.report.history import MAX_RECENT_EVENTS, DaemonHistory, LastExit
from lowsuper.core.report.log_events import (
    DaemonAdopted,
    DaemonDied,
    DaemonReaped,
    DaemonStarted,
    DaemonStopped,
    MainPidChanged,
    StartFailed,
)

STARTED = DaemonStarted("d", 7, 33, 34, "cgroup")
DIED = DaemonDied("d", 7, 256, 50, False, 10, False)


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
