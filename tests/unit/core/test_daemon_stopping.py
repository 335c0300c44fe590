"""Which processes the stop of a daemon signals, and when it gives up."""

from __future__ import annotations

import pytest

from lowsuper.core import events
from lowsuper.core.daemon import Stopping, step
from lowsuper.core.daemon.states import DOWN
from tests.support.pure.daemon_steps import (
    BORN,
    LAUNCHING,
    NOW,
    PID,
    READY,
    RUN,
    UNREADY,
    daemon,
    smart,
)

STOPPING = Stopping(RUN, since=BORN, deadline=NOW, started_at=BORN, spawns=1, pid=PID, then=DOWN)


def signals(actions):
    return [each for each in actions if isinstance(each, events.SendSignal)]


def test_stuck_daemon_that_is_started_again_is_not_abandoned():
    stuck = STOPPING.replace(killed=True, stuck_logged=True)
    state, _ = step(daemon(), stuck, events.Start(), NOW)
    state, _ = step(daemon(), state, events.TimerExpired(RUN), NOW)
    assert isinstance(state, Stopping)


def test_killed_image_without_a_probe_is_not_said_to_be_initializing():
    spec = daemon("type = oneshot").replace(image_env=("PATH=/bin",))
    after, _ = step(spec, UNREADY, events.Kill(), NOW)
    assert not after.may_be_initializing


def test_image_that_is_stopped_before_its_pidfile_exists_is_signaled():
    spec = smart("ready = notify").replace(image_env=("PATH=/bin",))
    _, actions = step(spec, LAUNCHING, events.Terminate(), NOW)
    assert signals(actions)


def test_notifypid_sends_no_signal_with_stopsignal_none():
    _, actions = step(smart("notifypid = true", "stopsignal = none"), READY, events.Stop(), NOW)
    assert signals(actions) == []


def test_stop_signal_reaches_all_processes_of_a_daemon_in_the_background():
    spec = daemon().replace(stop_group=False)
    _, actions = step(spec, READY.replace(background=True), events.Stop(), NOW)
    assert [each.group for each in signals(actions)] == [True]


@pytest.mark.parametrize(
    ("stop_group", "main_exited"), [(False, False), (True, False), (False, True)]
)
def test_signal_after_stop_command_reaches_the_group_if_it_has_to(stop_group, main_exited):
    spec = daemon("stop_command = true").replace(stop_group=stop_group)
    state, _ = step(spec, READY, events.Stop(), NOW)
    if main_exited:
        state, _ = step(spec, state, events.Exited(RUN, 0, has_processes=True), NOW)
    _, actions = step(spec, state, events.CommandsFinished(RUN, "stop_command", ""), NOW)
    assert [each.group for each in signals(actions)] == [stop_group or main_exited]


def test_stop_with_kill_waits_for_the_children_that_are_otherwise_kept():
    spec = daemon("keep_children = true")
    state, _ = step(spec, READY, events.Terminate(reason=events.KILL_REQUEST), NOW)
    state, actions = step(spec, state, events.Exited(RUN, 9, has_processes=True), NOW)
    assert isinstance(state, Stopping)
    assert not any(isinstance(each, events.RunKept) for each in actions)
