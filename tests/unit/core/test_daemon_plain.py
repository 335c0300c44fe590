"""State machine of a plain daemon. `TABLE` covers every pair of state and event.

Smart daemons are tested in test_daemon_smart.py.
"""

from __future__ import annotations

from itertools import product
from typing import get_args

import pytest

from lowsuper.core import daemon, events
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import (
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Down,
    Finished,
    SpawnAborted,
    Starting,
    Stopping,
    Up,
    step,
)
from lowsuper.core.daemon.plain import DAEMONIZE_WINDOW
from lowsuper.core.daemon.states import (
    CRASHED,
    DOWN,
    KILL_TIMEOUT,
    RELOADED,
    RESTART,
    SLOW_SPAWN_TIMEOUT,
    UNREADY,
)
from lowsuper.core.events import (
    AwaitDependencies,
    CancelTimer,
    ControlDaemonExited,
    DaemonDown,
    DependenciesReady,
    ExecOk,
    Exited,
    HealthCheckResult,
    Kill,
    KillDomainEmpty,
    KillProcesses,
    Log,
    NotReady,
    PidfileChanged,
    ProcessFound,
    Ready,
    Reload,
    ResetFailures,
    Restart,
    SendSignal,
    SetTimer,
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
    DaemonDied,
    DaemonInBackground,
    DaemonKilled,
    DaemonStarted,
    DaemonStopped,
    DaemonStopping,
    DaemonStuck,
    SpawnStalled,
    StartFailed,
)
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from tests.support.pure.actions import notes

RUN = 3
BORN = 100 * SECOND
NOW = 104 * SECOND  # four seconds later: no pause before the next start
TIMEOUT = 8 * SECOND
SPEC = DaemonSpec(
    "web",
    Command("web", ("web",)),
    ConfigOrigin("f.ini", 1, "attach-daemon", "web"),
    stop_timeout=TIMEOUT,
    stop_signal=2,
    reload_signal=1,
)
CONTROL = SPEC.replace(control=True)

FAILURE = SpawnFailed(RUN, "chdir", 2, "/srv", cloned=True)
NOT_CLONED = FAILURE.replace(step="clone", cloned=False)
EXEC_OK = ExecOk(RUN, 77, 33, 33, "cgroup")
UP = Up(RUN, BORN, spawns=1, pid=77)
STOPPING = Stopping(RUN, since=BORN, deadline=NOW, started_at=BORN, spawns=1, pid=77, then=DOWN)

STATES = {
    "Down": Down(RUN),
    "Starting": Starting(RUN, BORN, spawns=1, first_attempt=True),
    "SpawnAborted": SpawnAborted(RUN, BORN, spawns=1, failure=FAILURE),
    "Up": UP,
    "Stopping": STOPPING,
    "Backoff": Backoff(RUN, spawns=2, until=NOW),
    "Finished": Finished(RUN, "failed", 256),
}
EVENTS = {
    "Start": Start(),
    "Stop": Stop(),
    "Reload": Reload(),
    "Kill": Kill(),
    "Restart": Restart(),
    "SkipDelay": events.SkipDelay(),
    "DependenciesReady": DependenciesReady(),
    "Terminate": Terminate(),
    "ResetFailures": ResetFailures(),
    "Ready": Ready(RUN),
    "NotReady": NotReady(RUN, "nobody listens"),
    "HealthCheckResult": HealthCheckResult(RUN, "nobody listens"),
    "PolicyChanged": events.PolicyChanged(),
    "CheckHealth": events.CheckHealth(0),
    "WatchdogMissed": WatchdogMissed(RUN, SECOND),
    "TimerExpired": TimerExpired(RUN),
    "ExecOk": EXEC_OK,
    "SpawnFailed": FAILURE,
    "not cloned": NOT_CLONED,
    "Exited": Exited(RUN, 256, has_processes=False),
    "left": Exited(RUN, 256, has_processes=True),
    "KillDomainEmpty": KillDomainEmpty(RUN),
}
RUN_EVENTS = [name for name, event in EVENTS.items() if hasattr(event, "run")]

SAME = "same"
# For each state, one row per event: the next state and the actions, in order. A log action is
# written as its note.
NOTHING = dict.fromkeys(EVENTS, (SAME, ""))
TABLE = {
    "Down": {
        **NOTHING,
        "Start": ("Starting", "Spawn SetTimer"),
        "Stop": (SAME, ""),
        "Reload": (SAME, ""),
        "Kill": (SAME, ""),
        "TimerExpired": (SAME, ""),
        "ExecOk": (SAME, ""),
        "SpawnFailed": (SAME, ""),
        "not cloned": (SAME, ""),
        "Exited": (SAME, ""),
        "left": (SAME, ""),
        "KillDomainEmpty": (SAME, ""),
    },
    "Starting": {
        **NOTHING,
        "Terminate": ("Stopping", "KillProcesses SetTimer StartOutcome"),
        "Restart": ("Stopping", "KillProcesses SetTimer StartOutcome"),
        "Start": (SAME, ""),
        "Stop": ("Stopping", "KillProcesses SetTimer StartOutcome"),
        "Reload": ("Stopping", "KillProcesses SetTimer StartOutcome"),
        "Kill": ("Stopping", "KillProcesses SetTimer StartOutcome"),
        "TimerExpired": ("Starting", "SpawnStalled StartOutcome"),
        "ExecOk": ("Up", "CancelTimer DaemonStarted StartOutcome"),
        "SpawnFailed": ("SpawnAborted", "CancelTimer StartOutcome"),
        "not cloned": ("Starting", "StartOutcome StartFailed Spawn SetTimer"),
        "Exited": ("Starting", "StartOutcome Spawn SetTimer DaemonDied"),
        "left": ("Stopping", "StartOutcome DaemonDied SendSignal SetTimer"),
        "KillDomainEmpty": (SAME, ""),
    },
    "SpawnAborted": {
        **NOTHING,
        "Terminate": ("Stopping", "KillProcesses SetTimer StartFailed"),
        "Restart": ("Stopping", "KillProcesses SetTimer StartFailed"),
        "Start": (SAME, ""),
        "Stop": ("Stopping", "KillProcesses SetTimer StartFailed"),
        "Reload": ("Stopping", "KillProcesses SetTimer StartFailed"),
        "Kill": ("Stopping", "KillProcesses SetTimer StartFailed"),
        "TimerExpired": (SAME, ""),
        "ExecOk": (SAME, ""),
        "SpawnFailed": (SAME, ""),
        "not cloned": (SAME, ""),
        "Exited": ("Starting", "StartFailed Spawn SetTimer"),
        "left": ("SpawnAborted", "KillProcesses"),
        "KillDomainEmpty": (SAME, ""),
    },
    "Up": {
        **NOTHING,
        "Terminate": ("Stopping", "SendSignal SetTimer DaemonStopping"),
        "Restart": ("Stopping", "SendSignal SetTimer DaemonStopping"),
        "ResetFailures": ("Up", ""),
        "WatchdogMissed": ("Stopping", "WatchdogExpired SendSignal SetTimer DaemonStopping"),
        "Start": (SAME, ""),
        "Stop": ("Stopping", "SendSignal SetTimer DaemonStopping"),
        "Reload": ("Stopping", "SendSignal SetTimer DaemonStopping"),
        "Kill": ("Stopping", "KillProcesses SetTimer DaemonKilled"),
        "TimerExpired": (SAME, ""),
        "ExecOk": (SAME, ""),
        "SpawnFailed": (SAME, ""),
        "not cloned": (SAME, ""),
        "Exited": ("Starting", "Spawn SetTimer DaemonDied"),
        "left": ("Stopping", "DaemonDied SendSignal SetTimer"),
        "KillDomainEmpty": (SAME, ""),
    },
    "Stopping": {
        **NOTHING,
        "Restart": ("Stopping", ""),
        "ResetFailures": ("Stopping", ""),
        "Start": ("Stopping", ""),
        "Stop": (SAME, ""),
        "Reload": ("Stopping", ""),
        "Kill": ("Stopping", "KillProcesses SetTimer DaemonKilled"),
        "TimerExpired": ("Stopping", "KillProcesses SetTimer DaemonKilled"),
        "ExecOk": (SAME, ""),  # the pid is known already
        "SpawnFailed": (SAME, ""),
        "not cloned": ("Down", "DaemonStopped CancelTimer DaemonDown"),
        "Exited": ("Down", "DaemonStopped CancelTimer DaemonDown"),
        "left": ("Stopping", "SendSignal"),
        "KillDomainEmpty": (SAME, ""),
    },
    "Backoff": {
        **NOTHING,
        "Terminate": ("Down", "CancelTimer DaemonDown"),
        "Restart": ("Starting", "Spawn SetTimer"),
        "SkipDelay": ("Starting", "Spawn SetTimer"),
        "ResetFailures": ("Backoff", ""),
        "Start": ("Starting", "Spawn SetTimer"),
        "Stop": ("Down", "CancelTimer DaemonDown"),
        "Reload": ("Down", "CancelTimer DaemonDown"),
        "Kill": ("Down", "CancelTimer DaemonDown"),
        "TimerExpired": ("Starting", "Spawn SetTimer"),
        "ExecOk": (SAME, ""),
        "SpawnFailed": (SAME, "StartFailed"),
        "not cloned": (SAME, "StartFailed"),
        "Exited": (SAME, ""),
        "left": (SAME, ""),
        "KillDomainEmpty": (SAME, ""),
    },
    "Finished": {
        **NOTHING,
        "Start": ("Starting", "Spawn SetTimer"),
        "Stop": ("Down", ""),
        "Terminate": ("Down", ""),
        "Reload": ("Down", ""),
        "Kill": ("Down", ""),
        "ResetFailures": ("Down", ""),
    },
}


def name_of(action):
    return type(action.event if isinstance(action, Log) else action).__name__


def only(actions, kind):
    (found,) = [action for action in actions if isinstance(action, kind)]
    return found


@pytest.mark.parametrize("state", STATES)
def test_transitions_match_the_table(state):
    for name, event in EVENTS.items():
        expected, actions = TABLE[state][name]
        before = STATES[state]
        after, done = step(SPEC, before, event, NOW)
        assert " ".join(map(name_of, done)) == actions, name
        if expected == SAME:
            assert after == before, name
        else:
            assert type(after).__name__ == expected, name
            assert after != before, name


def test_table_has_every_state_and_event():
    smart = {CheckingPidfile, AwaitingPidfile}
    assert {type(state) for state in STATES.values()} == set(get_args(daemon.State)) - smart
    assert {type(event) for event in EVENTS.values()} == set(get_args(events.PlainEvent))
    assert all(row.keys() == EVENTS.keys() for row in TABLE.values())
    assert TABLE.keys() == STATES.keys()


def test_event_of_another_run_is_ignored():
    for state, event, run in product(STATES.values(), RUN_EVENTS, (RUN - 1, RUN + 1)):
        assert step(SPEC, state, EVENTS[event].replace(run=run), NOW) == (state, ()), event


@pytest.mark.parametrize("state", STATES)
def test_plain_daemon_ignores_pidfile_events(state):
    assert step(SPEC, STATES[state], PidfileChanged(), NOW) == (STATES[state], ())


@pytest.mark.parametrize("state", STATES.values())
def test_only_a_running_daemon_follows_a_new_main_process(state):
    after, _ = step(SPEC, state, ProcessFound(RUN, 7, 0, 0, "cgroup", BORN, "x"), NOW)
    assert after == (state.replace(pid=7, background=False) if isinstance(state, Up) else state)


def test_states_lists_every_class_that_a_state_can_hold():
    assert {*get_args(daemon.State), SpawnFailed} == set(daemon.STATES)


# Starting.


def test_start_increments_the_run_id():
    after, actions = step(SPEC, Down(RUN), Start(), NOW)
    assert after == Starting(RUN + 1, NOW, spawns=1, first_attempt=True)
    assert actions == (Spawn(RUN + 1), SetTimer(RUN + 1, NOW + SLOW_SPAWN_TIMEOUT))


@pytest.mark.parametrize("first", [True, False])
def test_exec_ok_reports_pid_identity_and_first_attempt(first):
    after, actions = step(SPEC, Starting(RUN, BORN, spawns=4, first_attempt=first), EXEC_OK, NOW)
    assert after == UP.replace(spawns=4)
    assert notes(actions) == [DaemonStarted("web", 77, 33, 33, "cgroup")]
    assert only(actions, StartOutcome) == StartOutcome("web", ok=True, first=first)


@pytest.mark.parametrize(
    "event",
    [
        FAILURE,
        NOT_CLONED,
        Exited(RUN, 9, False),
        Stop(),
        Kill(),
        Restart("touch /t"),
        TimerExpired(RUN),
    ],
)
def test_later_attempt_reports_no_first_outcome(event):
    _, actions = step(SPEC, Starting(RUN, BORN, spawns=4), event, NOW)
    assert not [action for action in actions if isinstance(action, StartOutcome)]


def test_stalled_spawn_reports_the_first_attempt_once():
    after, actions = step(
        SPEC,
        Starting(RUN, BORN, spawns=1, first_attempt=True),
        TimerExpired(RUN),
        BORN + SLOW_SPAWN_TIMEOUT,
    )
    assert after == Starting(RUN, BORN, spawns=1)
    assert actions == (
        Log(SpawnStalled("web", SLOW_SPAWN_TIMEOUT)),
        StartOutcome("web", ok=False, first=True),
    )


@pytest.mark.parametrize(
    ("state", "event", "then"),
    [
        ("Starting", Stop(), DOWN),
        ("Starting", Kill(), DOWN),
        ("Starting", Reload(), RELOADED),
        ("Starting", Restart("touch /t"), RESTART),
        ("SpawnAborted", Stop(), DOWN),
        ("SpawnAborted", Kill(), DOWN),
        ("SpawnAborted", Reload(), RELOADED),
    ],
)
def test_stop_before_exec_kills_immediately(state, event, then):
    after, actions = step(SPEC, STATES[state], event, NOW)
    assert after == STOPPING.replace(
        since=NOW, deadline=NOW + KILL_TIMEOUT, pid=0, then=then, killed=True
    )
    assert actions[:2] == (KillProcesses(RUN), SetTimer(RUN, NOW + KILL_TIMEOUT))


@pytest.mark.parametrize("failed_first", [True, False])
def test_failure_and_exit_give_the_same_delay_in_either_order(failed_first):
    exited = Exited(RUN, 127 << 8, has_processes=False)
    order = (FAILURE, exited) if failed_first else (exited, FAILURE)
    state, now = Starting(RUN, NOW, spawns=2), NOW
    said = []
    for event in order:
        state, actions = step(SPEC, state, event, now)
        said += notes(actions)
    assert state == Backoff(RUN, spawns=2, until=NOW + 2 * SECOND)
    assert StartFailed("web", "chdir", 2, "/srv", 2 * SECOND) in said


@pytest.mark.parametrize("ok_first", [True, False])
def test_exec_ok_and_exit_give_the_same_delay_in_either_order(ok_first):
    exited = Exited(RUN, 0, has_processes=False)
    state = Starting(RUN, NOW, spawns=2)
    for event in (EXEC_OK, exited) if ok_first else (exited, EXEC_OK):
        state, _ = step(SPEC, state, event, NOW)
    assert state == Backoff(RUN, spawns=2, until=NOW + 2 * SECOND, is_recycled=True)


def test_aborted_spawn_waits_for_remaining_processes():
    state, actions = step(SPEC, STATES["SpawnAborted"], Exited(RUN, 9, has_processes=True), NOW)
    assert actions == (KillProcesses(RUN),)
    state, actions = step(SPEC, state, KillDomainEmpty(RUN), BORN + SECOND)
    assert state == Backoff(RUN, spawns=1, until=BORN + 2 * SECOND)


def test_stop_of_an_aborted_spawn_does_not_wait_for_the_exited_helper():
    state, _ = step(SPEC, STATES["SpawnAborted"], Exited(RUN, 9, has_processes=True), NOW)
    state, actions = step(SPEC, state, Stop(), NOW)
    assert notes(actions) == [StartFailed("web", "chdir", 2, "/srv", None)]
    state, actions = step(SPEC, state, KillDomainEmpty(RUN), NOW)
    assert state == Down(RUN)


# Running and ending.


@pytest.mark.parametrize(
    ("event", "signal", "why", "then"),
    [
        (Stop(), 2, "stop", DOWN),
        (Reload(), 1, "reload", RELOADED),
        (Restart("touch /t"), 2, "touch /t", RESTART),
    ],
)
def test_stop_uses_the_stop_signal_and_stop_timeout(event, signal, why, then):
    after, actions = step(SPEC, STATES["Up"], event, NOW)
    assert after == STOPPING.replace(
        since=NOW, deadline=NOW + TIMEOUT, spawns=0, then=then, escalates=why == "reload"
    )
    assert actions == (
        SendSignal(RUN, signal, send_cont=True),
        SetTimer(RUN, NOW + TIMEOUT),
        Log(DaemonStopping("web", 77, signal, TIMEOUT, why)),
    )


def test_changed_start_timeout_replaces_the_timer_of_a_start_in_progress():
    up = STATES["Up"].replace(ready=False)
    longer = step(SPEC.replace(start_timeout=60 * SECOND), up, events.PolicyChanged(), NOW)
    assert longer == (up, (SetTimer(RUN, NOW + 60 * SECOND),))
    assert step(SPEC.replace(start_timeout=None), up, events.PolicyChanged(), NOW) == (
        up,
        (CancelTimer(),),
    )


def test_stop_signal_can_be_limited_to_the_main_process():
    _, actions = step(SPEC.replace(stop_group=False), STATES["Up"], Stop(), NOW)
    assert only(actions, SendSignal) == SendSignal(RUN, 2, group=False, send_cont=True)


def test_reload_signal_defaults_to_the_stop_signal():
    _, actions = step(SPEC.replace(reload_signal=None), STATES["Up"], Reload(), NOW)
    assert only(actions, SendSignal) == SendSignal(RUN, 2, send_cont=True)


def test_kill_skips_the_stop_timeout():
    after, actions = step(SPEC, STATES["Up"], Kill(), NOW)
    assert after == STOPPING.replace(since=NOW, deadline=NOW + KILL_TIMEOUT, killed=True)
    assert actions[0] == KillProcesses(RUN)
    assert notes(actions) == [DaemonKilled("web", 77, 0)]


@pytest.mark.parametrize(
    ("age", "spawns", "expected"),
    [
        (0, 1, Backoff(RUN, spawns=1, until=NOW + SECOND)),
        (0, 5, Backoff(RUN, spawns=5, until=NOW + 5 * SECOND)),
        (2 * SECOND, 5, Backoff(RUN, spawns=5, until=NOW + 3 * SECOND)),
        (3 * SECOND + 1, 5, Starting(RUN + 1, NOW, spawns=6)),
        (30 * SECOND, 5, Starting(RUN + 1, NOW, spawns=1)),
    ],
)
def test_exit_is_followed_by_the_restart_delay(age, spawns, expected):
    state = Up(RUN, NOW - age, spawns, pid=77)
    after, actions = step(SPEC, state, Exited(RUN, 9, has_processes=False), NOW)
    assert after == expected
    pause = expected.until - NOW if isinstance(expected, Backoff) else 0
    assert notes(actions) == [DaemonDied("web", 77, 9, age, False, pause, False)]
    if pause:
        assert only(actions, SetTimer) == SetTimer(RUN, NOW + pause)


def test_oom_kill_reports_the_memory_limit():
    _, actions = step(
        SPEC, STATES["Up"], Exited(RUN, 9, has_processes=False, oom="memory.max 1M"), NOW
    )
    (died,) = notes(actions)
    assert died.oom == "memory.max 1M"


def test_failed_start_gives_the_most_specific_advice():
    failure = SpawnFailed(RUN, "cgroup", 2, "memory.max = 1M", cloned=False, advice="ask for it")
    _, actions = step(SPEC, STATES["Starting"], failure, NOW)
    (note,) = notes(actions)
    assert (note.step, note.advice) == ("cgroup", "ask for it")


def test_leftovers_are_first_stopped_gracefully_after_an_exit():
    after, actions = step(SPEC, STATES["Up"], Exited(RUN, 9, has_processes=True), NOW)
    assert after == STOPPING.replace(
        since=NOW, deadline=NOW + TIMEOUT, then=CRASHED, main_exited=True, status=9
    )
    assert only(actions, SendSignal) == SendSignal(RUN, 2)
    assert only(actions, SetTimer) == SetTimer(RUN, NOW + TIMEOUT)


@pytest.mark.parametrize("left", [False, True])
def test_control_exit_is_reported_once_no_process_remains(left):
    state, actions = step(CONTROL, STATES["Up"], Exited(RUN, 256, has_processes=left), NOW)
    if left:
        assert not [action for action in actions if isinstance(action, ControlDaemonExited)]
        state, actions = step(CONTROL, state, KillDomainEmpty(RUN), NOW)
    assert state == Down(RUN)
    assert only(actions, ControlDaemonExited) == ControlDaemonExited("web", 256)
    assert only(actions, DaemonDown) == DaemonDown("web")
    assert only(actions, CancelTimer) == CancelTimer()


# In the background.


BACKGROUND = UP.replace(background=True)


def test_early_exit_0_with_remaining_processes_counts_as_daemonizing():
    age = DAEMONIZE_WINDOW - 1
    after, actions = step(SPEC, UP, Exited(RUN, 0, has_processes=True), BORN + age)
    assert after == BACKGROUND
    assert actions == (Log(DaemonInBackground("web", 77, age)),)


@pytest.mark.parametrize(
    ("spec", "event", "now"),
    [
        (SPEC, Exited(RUN, 0, has_processes=True), BORN + DAEMONIZE_WINDOW),
        (SPEC, Exited(RUN, 256, has_processes=True), BORN),
        (SPEC, Exited(RUN, 9, has_processes=True), BORN),
        (SPEC, Exited(RUN, 0, has_processes=False), BORN),
        (CONTROL, Exited(RUN, 0, has_processes=True), BORN),
    ],
)
def test_other_exits_end_the_run(spec, event, now):
    _, actions = step(spec, UP, event, now)
    assert DaemonDied in [type(note) for note in notes(actions)]


@pytest.mark.parametrize("first", [True, False])
def test_daemonizing_before_exec_ok_is_ready_without_a_timer(first):
    starting = Starting(RUN, BORN, spawns=1, first_attempt=first)
    after, actions = step(SPEC, starting, Exited(RUN, 0, has_processes=True), BORN)
    assert after == UP.replace(pid=0, background=True)
    assert actions[0] == CancelTimer()
    assert actions[-1] == StartOutcome("web", ok=True, first=first)
    assert step(SPEC, after, EXEC_OK, BORN)[0] == after


@pytest.mark.parametrize(
    ("event", "then"),
    [(Stop(), DOWN), (Reload(), RELOADED), (Restart("touch /t"), RESTART), (Kill(), DOWN)],
)
def test_stop_of_a_background_daemon_waits_for_its_processes(event, then):
    after, actions = step(SPEC, BACKGROUND, event, NOW)
    assert (after.then, after.main_exited) == (then, True)
    assert [type(action) for action in actions][:2] in (
        [SendSignal, SetTimer],
        [KillProcesses, SetTimer],
    )
    after, actions = step(SPEC, after, KillDomainEmpty(RUN), NOW)
    assert isinstance(after, Starting if then == RESTART else Down)


@pytest.mark.parametrize(("code", "is_failure"), [(75, False), (1, True)])
def test_exit_in_success_codes_is_logged_as_no_failure(code, is_failure):
    spec = SPEC.replace(success_codes=(0, 75))
    exited = Exited(RUN, code << 8, has_processes=False)
    _, actions = step(spec, Up(RUN, BORN, 1, pid=77), exited, NOW)
    assert [each.is_failure for each in notes(actions)] == [is_failure]


def test_background_daemon_restarts_when_its_domain_is_empty():
    after, actions = step(SPEC, BACKGROUND, KillDomainEmpty(RUN), NOW)
    assert after == Starting(RUN + 1, NOW, spawns=2)
    assert notes(actions) == [DaemonDied("web", 77, None, NOW - BORN, False, 0, False)]


def test_background_daemon_ignores_another_exit():
    event = Exited(RUN, 0, has_processes=False)
    assert step(SPEC, BACKGROUND, event, NOW) == (BACKGROUND, ())


@pytest.mark.parametrize("event", [Stop(), Restart("touch /t")])
def test_requested_stop_of_control_daemon_does_not_stop_the_master(event):
    state, _ = step(CONTROL, STATES["Up"], event, NOW)
    _, actions = step(CONTROL, state, Exited(RUN, 0, has_processes=False), NOW)
    assert not [action for action in actions if isinstance(action, ControlDaemonExited)]


# Transitions from Stopping.


def stopping(then, **changes):
    return STOPPING.replace(started_at=BORN - SECOND, spawns=2, then=then).replace(**changes)


@pytest.mark.parametrize("then", [DOWN, RELOADED])
def test_completed_stop_is_down_without_a_timer(then):
    after, actions = step(SPEC, stopping(then), Exited(RUN, 0, has_processes=False), NOW)
    assert after == Down(RUN)
    note = DaemonStopped("web", 77, 0, NOW - BORN)
    assert actions == (Log(note), CancelTimer(), DaemonDown("web"))


def test_requested_restart_is_immediate_and_resets_the_count():
    after, actions = step(SPEC, stopping(RESTART), Exited(RUN, 0, has_processes=False), NOW)
    assert after == Starting(RUN + 1, NOW, spawns=1)
    assert only(actions, Spawn) == Spawn(RUN + 1)
    assert only(actions, SetTimer).run == RUN + 1


@pytest.mark.parametrize(
    ("age", "expected"),
    [
        (SECOND, Backoff(RUN, spawns=2, until=NOW + SECOND)),
        (4 * SECOND, Starting(RUN + 1, NOW, spawns=3)),
    ],
)
@pytest.mark.parametrize("then", [CRASHED, UNREADY])
def test_restart_delay_depends_on_the_uptime_at_the_crash(age, expected, then):
    state = stopping(then, main_exited=True, started_at=BORN - age, status=9)
    after, _ = step(SPEC, state, KillDomainEmpty(RUN), NOW)
    assert after == expected


def test_unready_control_daemon_does_not_stop_the_master():
    state = stopping(UNREADY, main_exited=True, status=0)
    after, actions = step(CONTROL, state, KillDomainEmpty(RUN), NOW)
    assert isinstance(after, Backoff)
    assert not [action for action in actions if isinstance(action, ControlDaemonExited)]


def test_empty_domain_before_the_exit_is_ignored():
    assert step(SPEC, stopping(DOWN), KillDomainEmpty(RUN), NOW) == (stopping(DOWN), ())


def test_killed_leftovers_are_not_signaled_again():
    _, actions = step(SPEC, stopping(DOWN, killed=True), Exited(RUN, 9, has_processes=True), NOW)
    assert actions == ()


@pytest.mark.parametrize("then", [DOWN, RELOADED, RESTART, CRASHED, UNREADY])
@pytest.mark.parametrize(
    ("event", "sequel"), [(Stop(), DOWN), (Kill(), DOWN), (Reload(), RELOADED)]
)
def test_latest_request_wins_while_stopping(then, event, sequel):
    after, _ = step(SPEC, stopping(then), event, NOW)
    assert after.then == sequel


@pytest.mark.parametrize(
    ("then", "sequel"),
    [(DOWN, RESTART), (RELOADED, RELOADED), (RESTART, RESTART), (CRASHED, CRASHED)],
)
def test_start_during_a_final_stop_restarts_the_daemon(then, sequel):
    assert step(SPEC, stopping(then), Start(), NOW) == (stopping(sequel), ())


def test_second_stop_keeps_the_first_deadline():
    before = stopping(RESTART)
    after, actions = step(SPEC, before, Stop(), NOW - 1)
    assert (after.deadline, actions) == (before.deadline, ())


# Deadlines.


def test_timer_at_the_deadline_kills_the_domain():
    after, actions = step(SPEC, stopping(DOWN), TimerExpired(RUN), NOW)
    assert after == stopping(DOWN, killed=True, deadline=NOW + KILL_TIMEOUT)
    assert actions == (
        KillProcesses(RUN),
        SetTimer(RUN, NOW + KILL_TIMEOUT),
        Log(DaemonKilled("web", 77, NOW - BORN)),
    )


@pytest.mark.parametrize("state", [stopping(DOWN), Backoff(RUN, spawns=2, until=NOW)])
def test_timer_of_an_earlier_state_of_the_run_changes_nothing(state):
    assert step(SPEC, state, TimerExpired(RUN), NOW - 1) == (state, ())


def test_unkillable_daemon_is_reported_stuck_then_abandoned():
    state, actions = step(SPEC, stopping(DOWN, killed=True), TimerExpired(RUN), NOW)
    assert notes(actions) == [DaemonStuck("web", 77, NOW - BORN, abandoned=False)]
    assert only(actions, SetTimer) == SetTimer(RUN, NOW + KILL_TIMEOUT)
    state, actions = step(SPEC, state, TimerExpired(RUN), NOW + KILL_TIMEOUT)
    assert state == Down(RUN)
    assert notes(actions) == [DaemonStuck("web", 77, NOW + KILL_TIMEOUT - BORN, abandoned=True)]
    assert actions[-1] == DaemonDown("web", abandoned=True)


@pytest.mark.parametrize("then", [RELOADED, RESTART, CRASHED, UNREADY])
def test_unkillable_daemon_with_pending_work_is_reported_stuck_and_awaited(then):
    state, actions = step(SPEC, stopping(then, killed=True), TimerExpired(RUN), NOW)
    assert [name_of(action) for action in actions] == ["DaemonStuck"]
    assert state.then == then
    assert state.stuck_logged


@pytest.mark.parametrize("then", [RELOADED, RESTART, CRASHED, UNREADY])
@pytest.mark.parametrize("event", [Stop(), Kill()])
def test_stop_of_a_stuck_daemon_sets_a_timer(then, event):
    state = stopping(then, killed=True, stuck_logged=True)
    after, actions = step(SPEC, state, event, NOW + SECOND)
    assert actions == (SetTimer(RUN, NOW + SECOND + KILL_TIMEOUT),)
    assert (after.then, after.deadline) == (DOWN, NOW + SECOND + KILL_TIMEOUT)


def test_exec_ok_during_a_stop_records_the_pid():
    after, actions = step(SPEC, stopping(DOWN, pid=0), EXEC_OK, NOW)
    assert (after.pid, actions) == (77, ())


# Waiting.


def test_expired_backoff_keeps_the_start_count():
    after, _ = step(SPEC, Backoff(RUN, spawns=4, until=NOW), TimerExpired(RUN), NOW)
    assert after == Starting(RUN + 1, NOW, spawns=5)


@pytest.mark.parametrize("event", [Start(), Restart("touch /t")])
def test_manual_start_during_backoff_resets_the_count(event):
    after, _ = step(SPEC, Backoff(RUN, spawns=4, until=NOW), event, BORN)
    assert after == Starting(RUN + 1, BORN, spawns=1)


def test_late_spawn_failure_is_logged_during_backoff():
    _, actions = step(SPEC, Backoff(RUN, spawns=4, until=NOW + SECOND), FAILURE, NOW)
    assert notes(actions) == [StartFailed("web", "chdir", 2, "/srv", SECOND)]


# Dependencies.


@pytest.mark.parametrize("needs", [{"requires": ("db",)}, {"wants": ("db",)}])
def test_automatic_restart_waits_for_dependencies(needs):
    spec = SPEC.replace(**needs)
    first, actions = step(spec, Down(RUN), Start(), NOW)
    assert isinstance(first, Starting), "the master has seen to them"
    up = UP.replace(since=NOW - 60 * SECOND)
    waiting, actions = step(spec, up, Exited(RUN, 256, has_processes=False), NOW)
    assert waiting == Backoff(RUN, spawns=0, until=NOW, awaits_dependencies=True)
    assert {type(action) for action in actions} == {CancelTimer, AwaitDependencies, Log}
    assert step(spec, waiting, TimerExpired(RUN), NOW) == (waiting, ()), "one that was set before"
    after, actions = step(spec, waiting, DependenciesReady(), NOW + 9 * SECOND)
    assert after == Starting(RUN + 1, NOW + 9 * SECOND, spawns=1)
    assert actions[0] == Spawn(RUN + 1)


def test_restart_delay_precedes_the_wait_for_dependencies():
    spec = SPEC.replace(requires=("db",), max_restarts=(3, 60 * SECOND))
    after, _ = step(
        spec,
        Up(RUN, NOW - 1, spawns=4, pid=77, restart_times=(NOW - 5,)),
        Exited(RUN, 256, False),
        NOW,
    )
    assert after == Backoff(RUN, spawns=4, until=NOW + 4 * SECOND, restart_times=(NOW - 5, NOW))
    assert step(spec, after, DependenciesReady(), NOW) == (after, ())
    later = after.until
    waiting, _ = step(spec, after, TimerExpired(RUN), later)
    assert waiting == Backoff(
        RUN, spawns=4, until=later, restart_times=(NOW - 5, NOW), awaits_dependencies=True
    )


@pytest.mark.parametrize("event", [Start(), Restart(), ResetFailures()])
def test_request_for_a_waiting_daemon_resets_its_failures(event):
    spec = SPEC.replace(requires=("db",))
    waiting = Backoff(RUN, spawns=4, until=NOW, restart_times=(1,), awaits_dependencies=True)
    after, _ = step(spec, waiting, event, NOW + 1)
    assert (after.spawns, after.restart_times, after.awaits_dependencies) == (0, (), True)


def test_stop_signal_follows_the_reload_signal_after_the_main_process_has_exited():
    stopping, _ = step(SPEC, STATES["Up"], Reload(), NOW)
    stopping, _ = step(SPEC, stopping, events.Exited(RUN, 0, True), NOW)
    _, actions = step(SPEC, stopping, events.TimerExpired(RUN), NOW + TIMEOUT)
    assert only(actions, SendSignal) == SendSignal(RUN, 2, send_cont=True)
