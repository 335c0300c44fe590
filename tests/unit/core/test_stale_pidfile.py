"""A launch whose pid is already in the pidfile, as after the restart of a container."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Stopping, step
from lowsuper.core.daemon.running import needs_probe
from tests.support.pure.daemon_steps import BORN, LAUNCHING, NOW, PID, RUN, smart

MAIN = PID + 1
LIMIT = BORN + 10 * SECOND
MISSING = events.ProcessNotFound(RUN, "no pidfile", has_processes=True, should_log=False)
REWRITTEN = events.ProcessFound(RUN, MAIN, 0, 0, "cgroup", BORN, "in its cgroup")
STALE = REWRITTEN.replace(is_stale=True)


def begin(key=""):
    spec = smart(key)
    return spec, step(spec, LAUNCHING, STALE, NOW)[0]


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
    spec = smart(key)
    deadline = BORN + seconds * SECOND
    state, actions = step(spec, LAUNCHING, STALE, NOW)
    assert events.SetTimer(RUN, deadline) in actions
    assert not needs_probe(spec, state)
    assert not step(spec, state, STALE, deadline - 1)[0].ready
    assert step(spec, state, events.TimerExpired(RUN), deadline)[1] == (events.FindRunning(RUN),)
    assert step(spec, state, STALE, deadline)[0].ready


@pytest.mark.parametrize(
    ("key", "state"),
    [
        ("ready = tcp:80", LAUNCHING),
        ("daemonize = true", LAUNCHING),
        ("ns_pid = true", LAUNCHING),
        ("", LAUNCHING.replace(main_lost=True, was_ready=True)),
    ],
)
def test_only_a_launch_that_the_file_would_make_ready_waits(key, state):
    assert step(smart(key), state, STALE, NOW) == step(smart(key), state, REWRITTEN, NOW)


def test_file_with_another_pid_ends_the_wait():
    spec, state = begin()
    other = REWRITTEN.replace(pid=MAIN + 1)
    state, actions = step(spec, state, other, NOW)
    assert events.FindRunning(RUN) in actions
    state, _ = step(spec, state, other, NOW)
    assert (state.pid, state.ready, state.stale_until) == (MAIN + 1, True, 0)


def test_daemon_that_removes_the_file_gets_the_usual_time():
    spec, state = begin("start_timeout = 1m")
    state, actions = step(spec, state, MISSING, LIMIT)
    assert actions == (events.SetTimer(RUN, LIMIT + spec.freq),)
    late = BORN + 60 * SECOND
    assert isinstance(step(spec, state, MISSING, late)[0], Stopping)
    assert not step(spec, state, events.LookupFailed(RUN, "no descriptor"), late)[0].ready


def test_changed_policy_keeps_the_timer():
    assert step(*begin(), events.PolicyChanged(), NOW)[1] == (events.FindRunning(RUN),)


@pytest.mark.parametrize("event", [events.Terminate(), events.Restart("operator")])
def test_stop_runs_the_stop_command(event):
    state, actions = step(*begin("stop_command = save"), event, NOW)
    assert any(isinstance(each, events.RunCommands) for each in actions)
    assert state.pid == MAIN


def test_exit_keeps_its_status_and_leaves_time_for_another_process():
    state, _ = step(*begin("freq = 1s"), events.Exited(RUN, 0, has_processes=True), NOW)
    assert (state.main_lost, state.status, state.deadline) == (True, 0, LIMIT)


def test_late_exit_of_the_start_command_does_not_end_the_wait():
    spec, state = begin()
    state, _ = step(spec, state, events.Exited(RUN, 0, has_processes=True), NOW)
    state, actions = step(spec, state, STALE, NOW)
    assert not state.ready
    assert actions == (events.SetTimer(RUN, LIMIT),)
