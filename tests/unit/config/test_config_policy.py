"""Restart policy keys and their effect on the daemon state machine."""

from __future__ import annotations

import pytest

from lowsuper.config.daemon import restart as policy
from lowsuper.config.daemon.keys import find_key
from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.daemon import Backoff, Down, Finished, Starting, Stopping, Up, step
from lowsuper.core.events import (
    AwaitReady,
    DaemonFinished,
    ExecOk,
    Exited,
    KillDomainEmpty,
    Log,
    NotReady,
    ProcessFound,
    ProcessNotFound,
    Ready,
    RemoveDaemonPidfile,
    ResetFailures,
    Restart,
    SendSignal,
    Spawn,
    SpawnFailed,
    Start,
    StartOutcome,
    Stop,
    Terminate,
    TimerExpired,
    WatchdogMissed,
)
from lowsuper.core.report.log_events import (
    DaemonCompleted,
    DaemonDied,
    DaemonFailed,
    DaemonReady,
    StartFailed,
    StartTimedOut,
    WatchdogExpired,
)
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin, ProbeSpec

ORIGIN = ConfigOrigin("f.ini", 1, "", "")
SPEC = DaemonSpec("d", Command("d", ("d",)), ORIGIN, stop_timeout=Ns(8 * SECOND))
FAILED, OK, ASKED = 1 << 8, 0, 15


class Play:
    """One daemon's state machine and its clock."""

    def __init__(self, **fields):
        self.spec, self.state, self.now = SPEC.replace(**fields), Down(), 100 * SECOND
        self.done = []

    def __call__(self, event, *, after=0):
        self.now += after
        self.state, actions = step(self.spec, self.state, event, self.now)
        self.done += actions
        return actions

    def start(self):
        self(Start())
        return self.up()

    def up(self):
        self(ExecOk(self.state.run, 7, 0, 0, "cgroup"))
        return self

    def die(self, status, *, after=0, left=False):
        return self(Exited(self.state.run, status, left), after=after)

    def again(self):
        """Let the restart delay elapse."""
        assert isinstance(self.state, Backoff)
        self(TimerExpired(self.state.run), after=self.state.until - self.now)
        return self.up()

    def logged(self, kind):
        return [a.event for a in self.done if isinstance(a, Log) and isinstance(a.event, kind)]

    def took(self, kind):
        return [action for action in self.done if isinstance(action, kind)]


# The values.


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("restart", "Always", "always"),
        ("restart", "on_failure", "on-failure"),
        ("restart", "no", "never"),
        ("backoff", "0.5s..30s", (SECOND // 2, 30 * SECOND)),
        ("backoff", "2s", (2 * SECOND, 2 * SECOND)),
        ("max-restarts", "5", (5, 60 * SECOND)),
        ("max_restarts", "0/1s", (0, SECOND)),
        ("on_give_up", "exit", "exit"),
        ("success-codes", "3, 4", (0, 3, 4)),
    ],
)
def test_valid_key_is_parsed(key, text, value):
    assert find_key(key).parse(text) == value


@pytest.mark.parametrize(
    ("key", "text", "reason"),
    [
        ("restart", "onfailure", "did you mean on-failure?"),
        ("backoff", "0", "the initial delay must be greater than 0"),
        ("backoff", "5s..1s", "the maximum delay must not be less than the initial delay"),
        ("backoff", "..", "$"),
        ("max_restarts", "5/0", "the interval must be greater than 0, as in 5/60s"),
        ("max_restarts", "-1", "expected COUNT/INTERVAL, such as 5/60s"),
        ("max_restarts", "5 in 60s", "expected COUNT/INTERVAL, such as 5/60s"),
        ("on_give_up", "die", "stop, exit"),
        ("success_codes", "", "must not be empty"),
        ("success_codes", "256", "$"),
    ],
)
def test_invalid_key_reports_the_reason(key, text, reason):
    with pytest.raises(ValueError, match=reason):
        find_key(key).parse(text)


def test_keywords_match_the_documentation():
    assert (policy.RESTART_POLICIES, policy.GIVE_UP_ACTIONS) == (
        ("always", "on-failure", "never"),
        ("stop", "exit", "resign"),
    )


# The policy.


@pytest.mark.parametrize(
    ("restart", "status", "outcome"),
    [
        ("always", OK, None),
        ("always", FAILED, None),
        ("on-failure", OK, "exited"),
        ("on-failure", FAILED, None),
        ("on-failure", 9, None),
        ("on-failure", None, None),
        ("never", OK, "exited"),
        ("never", FAILED, "failed"),
        ("never", 9, "failed"),
    ],
)
def test_restart_policy_decides_what_follows_an_exit(restart, status, outcome):
    play = Play(restart=restart).start()
    play.die(status, after=SECOND)
    if outcome is None:
        assert isinstance(play.state, Backoff)
        assert play.took(DaemonFinished) == []
        return
    assert play.state == Finished(1, outcome, status)
    assert play.took(DaemonFinished) == [DaemonFinished("d", outcome == "failed", status)]
    assert bool(play.logged(DaemonFailed)) == (outcome == "failed")
    assert bool(play.logged(DaemonCompleted)) == (outcome == "exited")


@pytest.mark.parametrize(
    ("status", "outcome"), [(78 << 8, "failed"), (6, "failed"), (15, "exited"), (6 << 8, None)]
)
def test_no_restart_codes_end_a_daemon_without_making_it_succeed(status, outcome):
    play = Play(success_codes=(-15, 0), no_restart_codes=(-15, -6, 78)).start()
    play.die(status)
    assert getattr(play.state, "outcome", None) == outcome


def test_success_codes_are_a_success():
    play = Play(restart="on-failure", success_codes=(0, 3)).start()
    play.die(3 << 8)
    assert play.state == Finished(1, "exited", 3 << 8)


def test_max_restarts_counts_within_its_window_only():
    play = Play(max_restarts=(2, 10 * SECOND), backoff=(SECOND, SECOND)).start()
    for pause in (SECOND, SECOND):
        play.die(FAILED)
        assert play.state.until - play.now == pause
        play.again()
    play.die(FAILED, after=20 * SECOND)  # the first two are long ago
    play.again().die(FAILED)
    play.again().die(FAILED)
    assert isinstance(play.state, Finished)
    assert [note.reason for note in play.logged(DaemonFailed)] == [
        "restarted 2 times within 10 s (max_restarts)"
    ]
    assert play.logged(DaemonDied)[-1].retry_delay is None


def test_backoff_doubles_up_to_its_maximum():
    play = Play(backoff=(SECOND // 2, 3 * SECOND)).start()
    pauses = []
    for _ in range(5):
        play.die(FAILED)
        pauses.append(play.state.until - play.now)
        play.again()
    assert pauses == [SECOND // 2, SECOND, 2 * SECOND, 3 * SECOND, 3 * SECOND]


def test_failed_start_counts_as_a_restart():
    play = Play(max_restarts=(1, 60 * SECOND))
    play(Start())
    play(SpawnFailed(1, "clone", 11, "", cloned=False))
    play(TimerExpired(1), after=play.state.until - play.now)
    play(SpawnFailed(2, "clone", 11, "", cloned=False))
    assert play.state == Finished(2, "failed", None)
    assert [note.retry_delay for note in play.logged(StartFailed)] == [SECOND, None]


def test_leftover_processes_are_stopped_before_the_daemon_fails():
    play = Play(restart="never").start()
    play.die(FAILED, left=True)
    assert isinstance(play.state, Stopping)
    play(KillDomainEmpty(1))
    assert play.state == Finished(1, "failed", FAILED)
    assert play.took(DaemonFinished) == [DaemonFinished("d", True, FAILED)]


def test_starting_a_failed_daemon_clears_its_history():
    play = Play(max_restarts=(0, 60 * SECOND)).start()
    play.die(FAILED)
    assert isinstance(play.state, Finished)
    play.start()
    assert play.state == Up(run=2, since=play.now, spawns=1, pid=7)


@pytest.mark.parametrize("event", [Stop(), Terminate(), ResetFailures()])
def test_failed_daemon_goes_down_silently_on_stop_or_reset(event):
    play = Play(restart="never").start()
    play.die(FAILED)
    assert (play(event), play.state) == ((), Down(1))


def test_reset_clears_the_counters():
    play = Play(max_restarts=(1, 60 * SECOND), backoff=(SECOND, 9 * SECOND)).start()
    play.die(FAILED)
    play.again()(ResetFailures())
    play.die(FAILED)
    assert isinstance(play.state, Backoff)
    assert play.state.until - play.now == SECOND


# One-shots.


def test_oneshot_is_ready_after_a_successful_exit():
    play = Play(kind="oneshot").start()
    assert (play.state.ready, play.took(StartOutcome)) == (False, [])
    play.die(OK, after=SECOND)
    assert play.state == Finished(1, "done", OK)
    assert play.took(StartOutcome) == [StartOutcome("d", True, True)]
    assert play.logged(DaemonCompleted)[0].oneshot


def test_failed_oneshot_is_retried_or_marked_failed():
    play = Play(kind="oneshot").start()
    play.die(FAILED)
    assert isinstance(play.state, Backoff)
    assert play.took(StartOutcome) == [StartOutcome("d", False, True)]
    play = Play(kind="oneshot", restart="never").start()
    play.die(FAILED)
    assert play.state == Finished(1, "failed", FAILED)
    assert play.took(StartOutcome) == [StartOutcome("d", False, True)]


def test_oneshot_completes_after_its_leftover_processes_exit():
    play = Play(kind="oneshot").start()
    play.die(OK, left=True)
    assert isinstance(play.state, Stopping)
    play(KillDomainEmpty(1))
    assert play.state == Finished(1, "done", OK)


# Readiness.


NOTIFY = ProbeSpec("notify")


def test_daemon_is_ready_on_notification_and_settles_once():
    play = Play(ready=NOTIFY).start()
    assert (play.state.ready, play.took(AwaitReady)) == (False, [AwaitReady(1)])
    assert play.took(StartOutcome) == []
    play(NotReady(1, "nobody listens"))
    assert play.state.detail == "nobody listens"
    play(Ready(1), after=SECOND)
    play(Ready(1))
    assert play.state == Up(run=1, since=100 * SECOND, spawns=1, pid=7)
    assert play.took(StartOutcome) == [StartOutcome("d", True, True)]
    assert play.logged(DaemonReady) == [DaemonReady("d", 7, SECOND)]


def test_start_timeout_stops_and_retries_the_daemon():
    play = Play(ready=NOTIFY, start_timeout=Ns(5 * SECOND)).start()
    play(NotReady(1, "nobody listens"))
    play(TimerExpired(1), after=5 * SECOND)
    assert play.logged(StartTimedOut) == [StartTimedOut("d", 7, Ns(5 * SECOND), "nobody listens")]
    assert play.took(StartOutcome) == [StartOutcome("d", False, True)]
    assert isinstance(play.state, Stopping)
    play.die(ASKED)
    assert isinstance(play.state, Backoff)  # regardless of the exit status
    play.again()
    play(Ready(2))
    assert play.took(StartOutcome) == [
        StartOutcome("d", False, True),
        StartOutcome("d", True, False),
    ]


def test_successful_exit_after_the_timeout_is_a_failure():
    play = Play(ready=NOTIFY, start_timeout=Ns(SECOND), restart="on-failure").start()
    play(TimerExpired(1), after=SECOND)
    play.die(OK)
    assert isinstance(play.state, Backoff)


@pytest.mark.parametrize(
    "event", [Stop(), Terminate(), Restart(), Exited(1, FAILED, has_processes=False)]
)
def test_any_exit_before_readiness_settles_as_failed(event):
    play = Play(ready=NOTIFY).start()
    play(event)
    assert play.took(StartOutcome) == [StartOutcome("d", False, True)]


def test_ready_of_an_earlier_run_changes_nothing():
    play = Play(ready=NOTIFY).start()
    play.die(FAILED)
    play.again()
    assert (play(Ready(1)), play.state.ready) == ((), False)


def test_watchdog_aborts_the_daemon_and_counts_as_a_failure():
    play = Play(max_restarts=(0, SECOND)).start()
    play(WatchdogMissed(1, Ns(SECOND)))
    assert play.took(SendSignal) == [SendSignal(1, 6, send_cont=True)]
    assert play.logged(WatchdogExpired)
    play.die(6)
    assert play.state == Finished(1, "failed", 6)


def test_watchdog_counts_as_a_failure_even_if_the_daemon_exits_with_zero():
    play = Play(restart="on-failure").start()
    play(WatchdogMissed(1, Ns(SECOND)))
    play.die(0)
    assert isinstance(play.state, Backoff | Starting)


# Operator requests.


def test_restart_and_halt_are_not_failures():
    play = Play(restart="never").start()
    play(Restart())
    play.die(ASKED)
    assert isinstance(play.state, Starting)
    play.up()
    play(Terminate())
    play.die(ASKED)
    assert isinstance(play.state, Down)
    assert play.took(DaemonFinished) == []


def test_halt_stops_a_smart_daemon():
    play = Play(pidfile="/p", daemonize=True)
    play(Start())
    play(ProcessNotFound(1, "none", has_processes=False, should_log=False))
    play.up()
    play(ProcessFound(1, 7, 0, 0, "cgroup", play.now, "ours"))
    assert isinstance(play.state, Up)
    play(Terminate())
    assert play.took(SendSignal) == [SendSignal(1, 15, send_cont=True)]
    play.die(ASKED)
    assert play.took(RemoveDaemonPidfile) == [RemoveDaemonPidfile(1)]
    assert isinstance(play.state, Down)


def test_spawn_is_requested_once_per_run():
    play = Play().start()
    assert play.took(Spawn) == [Spawn(1)]
