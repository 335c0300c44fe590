"""A notification counts only in the phase that it belongs to."""

from __future__ import annotations

import pytest

from lowsuper.core import daemon, events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import AwaitingPidfile, Stopping, Up, notifications
from lowsuper.core.daemon.notifications import (
    Excused,
    Message,
    ProbeStarted,
    Readopted,
    Resumed,
    StateChanged,
    WatchdogDue,
)
from lowsuper.core.spec.values import OutputTarget, ProbeSpec
from lowsuper.sdnotify.messages import MAX_STATUS, split_fields, update_status
from tests.support.pure.daemon_steps import BORN, FREQ, LAUNCHING, NOW, PID, RUN, smart

INTERVAL = 5 * SECOND
START_TIMEOUT = 60 * SECOND
NOTIFY = ProbeSpec("notify", "")
SPEC = smart().replace(ready=NOTIFY, watchdog=INTERVAL, start_timeout=START_TIMEOUT)
SERVING = Up(RUN, BORN, 1, PID)
STARTING = SERVING.replace(ready=False)
READY, PING = Message(ready=True), Message(ping=True)
RELOADING, STOPPING = Message(reloading=True), Message(stopping=True)
NOT_FOUND = events.ProcessNotFound(RUN, "no pidfile", has_processes=True, should_log=False)


class Run:
    """Feeds the state machine, and keeps its clock and its timer."""

    def __init__(self, *first, spec=SPEC, adopted=False):
        self.spec, self.now, self.posted = spec, NOW, []
        self.state = notifications.begin(spec, RUN, adopted=adopted)
        self.feed(*first)

    def feed(self, *inputs):
        for each in inputs:
            event = StateChanged(each) if isinstance(each, daemon.State) else each
            self.state, posted = notifications.step(self.spec, self.state, event, self.now)
            self.posted += posted
        return self

    def survives(self, **excuses):
        """Return how long the daemon may now stay silent, or None for no limit."""
        since = self.now
        while self.state.check_at:
            self.now = self.state.check_at
            self.feed(WatchdogDue(**excuses))
        is_missed = any(isinstance(each, events.WatchdogMissed) for each in self.posted)
        return self.now - since if is_missed else None


@pytest.mark.parametrize(
    ("inputs", "limit"),
    [
        ((STARTING,), None),
        ((STARTING, PING), None),
        ((STARTING, Message(interval=SECOND)), None),
        ((STARTING, Message(interval=SECOND), SERVING), SECOND),
        ((SERVING,), INTERVAL),
        ((SERVING, Message(interval=0), PING), None),
        ((SERVING, Message(extension=START_TIMEOUT)), INTERVAL),
        ((SERVING, RELOADING), START_TIMEOUT),
        ((SERVING, Message(reloading=True, ready=True)), INTERVAL),
        ((SERVING, RELOADING, Message(extension=2 * START_TIMEOUT)), 2 * START_TIMEOUT),
        ((SERVING, RELOADING, Message(extension=2 * START_TIMEOUT), READY), INTERVAL),
        ((STARTING, Message(extension=2 * START_TIMEOUT), SERVING, RELOADING), START_TIMEOUT),
        ((SERVING, STOPPING, PING), None),
        ((SERVING, STOPPING, Message(interval=SECOND)), None),
        ((SERVING, STOPPING, RELOADING, PING), None),
        ((SERVING, STOPPING, SERVING), None),
        ((SERVING, STOPPING, READY), None),
        ((SERVING, STOPPING, READY, PING), INTERVAL),
        ((SERVING, STOPPING, SERVING.replace(pid=PID + 1), PING), INTERVAL),
        ((SERVING, LAUNCHING.replace(main_lost=True), PING), None),
        ((SERVING, SERVING.replace(run=RUN + 1), PING), None),
        ((SERVING, Message(trigger=True)), 0),
    ],
)
def test_silence_that_is_allowed(inputs, limit):
    assert Run(*inputs).survives() == limit


@pytest.mark.parametrize("event", [PING, Excused()])
def test_new_interval_begins(event):
    run = Run(SERVING)
    run.now += SECOND
    assert run.feed(event).survives() == INTERVAL


def test_reload_has_the_current_start_timeout():
    run = Run(SERVING, RELOADING)
    run.spec = SPEC.replace(start_timeout=3 * START_TIMEOUT)
    assert run.survives() == 3 * START_TIMEOUT


@pytest.mark.parametrize(
    ("access", "excuse", "delay"),
    [
        ("main", {"stalled_at": NOW + SECOND}, SECOND),
        ("main", {"unidentified_at": NOW + SECOND}, 0),
        ("all", {"unidentified_at": NOW + SECOND}, SECOND),
        ("main", {"throttled_until": NOW + INTERVAL + 1}, 1),
    ],
)
def test_ping_that_the_master_may_have_missed(access, excuse, delay):
    run = Run(SERVING, spec=SPEC.replace(notify_access=access))
    assert run.survives(**excuse) == INTERVAL + delay


def test_flood_delays_the_watchdog_only_briefly():
    run = Run(SERVING)
    run.now += INTERVAL + notifications.FLOOD_GRACE
    run.feed(WatchdogDue(throttled_until=run.now + 1))
    assert run.posted == [events.WatchdogMissed(RUN, run.now - NOW)]


def test_watchdog_of_an_adopted_daemon_begins_with_a_ping():
    assert Run(SERVING, adopted=True).survives() is None
    assert Run(SERVING, PING, adopted=True).survives() == INTERVAL


@pytest.mark.parametrize(
    ("silence", "state", "limit"),
    [
        (SECOND, SERVING, INTERVAL - SECOND),
        (INTERVAL, SERVING, notifications.RESUME_GRACE),
        (SECOND, STARTING, None),  # 1.8.0 could start the watchdog too early
    ],
)
def test_re_exec_keeps_the_deadline(silence, state, limit):
    assert Run(Resumed(NOW - silence), state, adopted=True).survives() == limit


@pytest.mark.parametrize(
    ("change", "limit"),
    [({}, SECOND), ({"watchdog": 2 * INTERVAL}, None), ({"notify_access": "all"}, None)],
)
def test_reload_of_the_master_keeps_the_watchdog_if_the_pings_will_arrive(change, limit):
    earlier = Run(SERVING, Message(interval=SECOND)).state
    run = Run(Readopted(SPEC.replace(**change), earlier), SERVING, adopted=True)
    assert run.survives() == limit


@pytest.mark.parametrize(
    ("change", "counts"),
    [
        ({}, True),
        ({"ready": ProbeSpec("tcp", "localhost:80")}, False),
        ({"ready": ProbeSpec("log", "up")}, False),
        ({"ready": None, "kind": "oneshot"}, False),
    ],
)
def test_ready_message_overrides_no_other_test(change, counts):
    run = Run(STARTING, READY, READY, ProbeStarted(), spec=SPEC.replace(**change))
    assert run.posted == [events.Ready(RUN)] * 2 * counts


def test_ready_message_during_a_reload_of_the_master_is_not_lost():
    run = Run(Readopted(SPEC, Run(READY).state), STARTING, ProbeStarted(), adopted=True)
    assert run.posted == [events.Ready(RUN)]


def test_later_extension_does_not_shorten_an_earlier_one():
    run = Run(Message(extension=START_TIMEOUT), STARTING, Message(extension=SECOND))
    assert run.state.extended_until == NOW + START_TIMEOUT


def test_repeated_errors_do_not_grow_the_status():
    status = ""
    for number in range(1, 100):
        status = update_status(status, {b"ERRNO": b"%d" % number})
    assert len(status) < 2 * MAX_STATUS


# The daemon's own state machine.


@pytest.mark.parametrize("state", [STARTING, LAUNCHING, LAUNCHING.replace(exited=True, status=256)])
@pytest.mark.parametrize(("extension", "is_stopped"), [(0, True), (FREQ, False)])
def test_extension_delays_the_start_timeout(state, extension, is_stopped):
    now = BORN + START_TIMEOUT
    state, actions = daemon.step(SPEC, state, events.TimerExpired(RUN, now + extension), now)
    if isinstance(state, AwaitingPidfile):
        state, actions = daemon.step(SPEC, state, NOT_FOUND, now)
    assert isinstance(state, Stopping) == is_stopped
    assert is_stopped or events.SetTimer(RUN, now + extension) in actions


LOG_SPEC = SPEC.replace(ready=ProbeSpec("log", "up"), log=OutputTarget("file", "/a.log"))


@pytest.mark.parametrize(
    ("state", "before", "after", "is_ready"),
    [
        (SERVING, SPEC, SPEC, True),
        (STARTING, SPEC, SPEC, False),
        (LAUNCHING, SPEC, SPEC, False),
        (STARTING, LOG_SPEC, LOG_SPEC.replace(ready=ProbeSpec("log", "serving")), False),
        # The process cannot be expected to use a channel that it was not started with.
        (STARTING, LOG_SPEC, SPEC, True),
        (STARTING, LOG_SPEC, LOG_SPEC.replace(log=OutputTarget("file", "/b.log")), True),
    ],
)
def test_reload_of_the_master_does_not_make_a_starting_daemon_ready(state, before, after, is_ready):
    state, _ = daemon.step(before, state, events.Reload(), NOW)
    state, _ = daemon.step(after, state, events.Start(), NOW)
    found = events.ProcessFound(state.run, PID, 0, 0, "cgroup", BORN, "its record")
    state, _ = daemon.step(after, state, found, NOW)
    assert state.ready == is_ready


def test_message_may_end_with_the_terminator_of_a_c_string():
    assert split_fields(b"STATUS=up\nREADY=1\0") == {b"STATUS": b"up", b"READY": b"1"}
