"""A launch whose pid is already in the pidfile, as after the restart of a container."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Stopping, step
from lowsuper.core.daemon.smart_awaiting import stale_deadline
from tests.support.daemon_steps import BORN, LAUNCHING, NOW, PID, RUN, smart

MAIN = PID + 1
MISSING = events.ProcessNotFound(RUN, "no pidfile", has_processes=True, should_log=False)
STALE = MISSING.replace(stale_pid=MAIN)
WAITING = LAUNCHING.replace(stale_pid=MAIN)


@pytest.mark.parametrize(
    ("key", "seconds"),
    [
        ("freq = 1s", 10),
        ("freq = 5m", 10),
        ("ready = pidfile", 10),
        ("start_timeout = 1h", 10),
        ("start_timeout = 6s", 6),
    ],
)
def test_file_is_checked_again_after_at_most_ten_seconds(key, seconds):
    deadline = BORN + seconds * SECOND
    state, actions = step(smart(key), LAUNCHING.replace(expired=True), STALE, NOW)
    assert actions == (events.SetTimer(RUN, deadline),)
    _, actions = step(smart(key), state, events.TimerExpired(RUN), deadline)
    assert actions == (events.FindRunning(RUN),)


@pytest.mark.parametrize(
    ("key", "state"),
    [
        ("ready = tcp:80", LAUNCHING),
        ("daemonize = true", LAUNCHING),
        ("ns_pid = true", LAUNCHING),
        ("", LAUNCHING.replace(main_lost=True)),
        ("", LAUNCHING.replace(empty=True)),
    ],
)
def test_only_a_launch_that_the_file_would_make_ready_waits(key, state):
    assert stale_deadline(smart(key), state) == 0


def test_daemon_that_removes_the_file_gets_the_usual_time():
    state, actions = step(smart("freq = 1m"), WAITING, MISSING, NOW)
    assert not state.stale_pid
    assert actions == (events.SetTimer(RUN, BORN + 60 * SECOND), events.FindRunning(RUN))


@pytest.mark.parametrize("event", [events.Terminate(), events.Restart("operator")])
@pytest.mark.parametrize("state", [WAITING, LAUNCHING])
def test_stop_accepts_the_file_so_that_stop_command_runs(event, state):
    after, actions = step(smart("stop_command = save"), state, event, NOW)
    is_accepted = state is WAITING
    assert any(isinstance(each, events.RunCommands) for each in actions) == is_accepted
    assert (actions[0] == events.FindRunning(RUN)) == is_accepted
    assert after.pid == (MAIN if is_accepted else PID)


def test_stop_ends_if_the_process_in_the_file_was_gone_already():
    state, _ = step(smart(), WAITING.replace(exited=True), events.Terminate(), NOW)
    assert isinstance(state, Stopping)
    state, _ = step(smart(), state, events.KillDomainEmpty(RUN), NOW)
    assert not isinstance(state, Stopping)
