"""State machine of a smart daemon. `TABLE` covers every pair of state and event."""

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
from lowsuper.core.daemon.smart_awaiting import SUCCESSOR_TIMEOUT
from lowsuper.core.daemon.smart_up import MISMATCH_GRACE_PERIOD, WRITE_RETRY_DELAY
from lowsuper.core.daemon.states import (
    CRASHED,
    DOWN,
    KILL_TIMEOUT,
    PIDFILE_MISMATCH,
    PIDFILE_OK,
    PIDFILE_RECHECK,
    PIDFILE_SUSPECT,
    PIDFILE_UNREADABLE,
    PIDFILE_UNWRITABLE,
    RELOADED,
    RESTART,
    SLOW_SPAWN_TIMEOUT,
    UNREADY,
)
from lowsuper.core.events import (
    CancelTimer,
    ControlDaemonExited,
    DaemonDown,
    DependenciesReady,
    ExecOk,
    Exited,
    FindRunning,
    HealthCheckResult,
    Kill,
    KillDomainEmpty,
    KillProcesses,
    Log,
    LookupFailed,
    NotReady,
    PidfileChanged,
    PidfileLocked,
    PidfileUnlocked,
    PidfileWriteFailed,
    ProcessFound,
    ProcessNotFound,
    Ready,
    Reaped,
    ReleaseDaemon,
    Reload,
    RemoveDaemonPidfile,
    ResetFailures,
    Restart,
    SendSignal,
    SetTimer,
    Spawn,
    SpawnFailed,
    Start,
    StartOutcome,
    Stop,
    StopIfRunning,
    Terminate,
    TimerExpired,
    WatchdogMissed,
    WriteDaemonPidfile,
)
from lowsuper.core.report.log_events import (
    DaemonAdopted,
    DaemonDied,
    DaemonLeftRunning,
    DaemonStarted,
    DaemonStopped,
    DaemonStopping,
    MainPidChanged,
    PidfileInUse,
    PidfileMismatch,
    PidfileProblem,
    PidfileWaitFailed,
    WaitingForPidfile,
)
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from tests.support.pure.actions import notes

RUN = 3
BORN = 100 * SECOND
NOW = 104 * SECOND
TIMEOUT = 8 * SECOND
FREQ = 10 * SECOND
SPEC = DaemonSpec(
    "db",
    Command("db", ("db",)),
    ConfigOrigin("f.ini", 1, "smart-attach-daemon", "db"),
    stop_timeout=TIMEOUT,
    stop_signal=2,
    pidfile="/p",
    start_timeout=10 * SECOND,
)
SMART2 = SPEC.replace(daemonize=True)
CONTROL = SPEC.replace(control=True)
NOTIFIED = SPEC.replace(notify_pid=True)

FINDING = "the pidfile /p is empty"
WHY = "recorded by lowsuper"
OTHER_BORN = 50 * SECOND
UP = Up(RUN, BORN, spawns=1, pid=77)
STOPPING = Stopping(RUN, since=BORN, deadline=NOW, started_at=BORN, spawns=1, pid=77, then=RESTART)
AWAITING = AwaitingPidfile(RUN, since=BORN, deadline=NOW, started_at=BORN, spawns=1, pid=77)

STATES = {
    "Down": Down(RUN),
    "CheckingPidfile": CheckingPidfile(RUN, spawns=1, first_attempt=True),
    "CheckingPidfile, locked": CheckingPidfile(RUN, spawns=1, locked=True),
    "CheckingPidfile, to stop it": CheckingPidfile(RUN, spawns=0, stop_reason="no lord"),
    "Starting": Starting(RUN, BORN, spawns=1, first_attempt=True),
    "SpawnAborted": SpawnAborted(
        RUN, BORN, spawns=1, failure=SpawnFailed(RUN, "chdir", 2, "/srv", cloned=True)
    ),
    "AwaitingPidfile": AWAITING.replace(first_attempt=True),
    "AwaitingPidfile, command exited": AWAITING.replace(exited=True, status=0),
    "AwaitingPidfile, main process exited": AWAITING.replace(
        started_at=BORN - FREQ, main_lost=True, exited=True, status=0, logged=True
    ),
    "AwaitingPidfile, main process failed, expired": AWAITING.replace(
        main_lost=True, exited=True, status=256, expired=True
    ),
    "Up": UP,
    "Up, pidfile suspect": UP.replace(pidfile_state=PIDFILE_SUSPECT),
    "Up, pidfile being rechecked": UP.replace(pidfile_state=PIDFILE_RECHECK),
    "Up, pidfile mismatch": UP.replace(pidfile_state=PIDFILE_MISMATCH),
    "Up, pidfile unreadable": UP.replace(pidfile_state=PIDFILE_UNREADABLE),
    "Up, pidfile unwritable": UP.replace(pidfile_state=PIDFILE_UNWRITABLE),
    "Stopping": STOPPING.replace(main_exited=True),
    "Backoff": Backoff(RUN, spawns=2, until=NOW),
    "Finished": Finished(RUN, "failed", 256),
}
EVENTS = {
    "Start": Start(),
    "Stop": Stop(),
    "Reload": Reload(),
    "Reload, pidfile changed": Reload(pidfile_changed=True),
    "Kill": Kill(),
    "Restart": Restart(),
    "SkipDelay": events.SkipDelay(),
    "DependenciesReady": DependenciesReady(),
    "Terminate": Terminate(),
    "StopIfRunning": StopIfRunning("no lord"),
    "ResetFailures": ResetFailures(),
    "Ready": Ready(RUN),
    "NotReady": NotReady(RUN, "nobody listens"),
    "HealthCheckResult": HealthCheckResult(RUN, "nobody listens"),
    "PolicyChanged": events.PolicyChanged(),
    "CheckHealth": events.CheckHealth(0),
    "WatchdogMissed": WatchdogMissed(RUN, SECOND),
    "TimerExpired": TimerExpired(RUN),
    "ExecOk": ExecOk(RUN, 77, 33, 33, "cgroup"),
    "SpawnFailed": SpawnFailed(RUN, "clone", 11, "", cloned=False),
    "Exited": Exited(RUN, 256, has_processes=False),
    "Exited, processes remain": Exited(RUN, 256, has_processes=True),
    "KillDomainEmpty": KillDomainEmpty(RUN),
    "PidfileChanged": PidfileChanged(),
    "ProcessFound": ProcessFound(RUN, 78, 33, 34, "cgroup", OTHER_BORN, WHY),
    "ProcessFound, same pid": ProcessFound(RUN, 77, 33, 34, "cgroup", OTHER_BORN, WHY),
    "ProcessNotFound": ProcessNotFound(RUN, FINDING, has_processes=False, should_log=True),
    "ProcessNotFound, processes remain": ProcessNotFound(
        RUN, FINDING, has_processes=True, should_log=True
    ),
    "LookupFailed": LookupFailed(RUN, FINDING),
    "PidfileWriteFailed": PidfileWriteFailed(RUN, FINDING),
    "PidfileLocked": PidfileLocked(RUN, "main, pid 12"),
    "PidfileUnlocked": PidfileUnlocked(RUN),
    "Reaped": Reaped(RUN, 256),
    "CommandsFinished": events.CommandsFinished(RUN, "post_stop"),
}
RUN_EVENTS = [name for name, event in EVENTS.items() if hasattr(event, "run")]

# For each state, the events that have an effect: the next state and the actions, in order. A log
# action is written as its note. All other events are ignored.
IGNORED = ("same", "")
LEFT = ("Down", "DaemonLeftRunning CancelTimer ReleaseDaemon DaemonDown")
AT_ONCE = ("Down", "CancelTimer ReleaseDaemon DaemonDown")
LEFT_FIRST = ("Down", "DaemonLeftRunning StartOutcome CancelTimer ReleaseDaemon DaemonDown")
ASKED = ("Stopping", "SendSignal SetTimer DaemonStopping")
ASKED_FIRST = ("Stopping", "StartOutcome SendSignal SetTimer DaemonStopping")
ADOPTED_AND_ASKED = ("Stopping", "DaemonAdopted SendSignal SetTimer DaemonStopping")
KILLED = ("Stopping", "KillProcesses SetTimer StartOutcome")
KILLED_BROKEN = ("Stopping", "KillProcesses SetTimer StartFailed")
FOUND = ("Up", "DaemonAdopted StartOutcome")
LOOKED = ("same", "FindRunning")
LOOKED_AGAIN = ("AwaitingPidfile", "FindRunning")

STOPS = ("Terminate", "Stop", "Reload", "Reload, pidfile changed")
CHECKS = {
    "ProcessFound": FOUND,
    "ProcessFound, same pid": FOUND,
    "ProcessNotFound": ("Starting", "PidfileProblem Spawn SetTimer"),
    "ProcessNotFound, processes remain": ("AwaitingPidfile", "SetTimer WaitingForPidfile"),
}
AWAITS = {
    "Terminate": ASKED,
    "Restart": ASKED,
    "ResetFailures": ("AwaitingPidfile", ""),
    "Stop": LEFT,
    "Reload": LEFT,
    "Reload, pidfile changed": ASKED,
    "TimerExpired": LOOKED_AGAIN,
    "Exited": LOOKED_AGAIN,
    "Exited, processes remain": LOOKED_AGAIN,
    "PidfileChanged": LOOKED,
    "ProcessFound": ("Up", "CancelTimer DaemonStarted StartOutcome"),
    "ProcessFound, same pid": ("Up", "CancelTimer DaemonStarted StartOutcome"),
    "ProcessNotFound": ("AwaitingPidfile", ""),
    "ProcessNotFound, processes remain": ("AwaitingPidfile", ""),
    "LookupFailed": ("AwaitingPidfile", ""),
    "PidfileWriteFailed": ("Stopping", "PidfileWaitFailed SendSignal SetTimer"),
}
AWAITS_SUCCESSOR = {
    **AWAITS,
    "KillDomainEmpty": LOOKED_AGAIN,
    "ProcessFound": ("Up", "CancelTimer MainPidChanged StartOutcome"),
    "ProcessFound, same pid": ("Up", "CancelTimer StartOutcome"),
    "Reaped": LOOKED_AGAIN,
}
RUNS = {
    "Terminate": ASKED,
    "Restart": ASKED,
    "ResetFailures": ("Up", ""),
    "WatchdogMissed": ("Stopping", "WatchdogExpired SendSignal SetTimer DaemonStopping"),
    "Stop": LEFT,
    "Reload": LEFT,
    "Reload, pidfile changed": ASKED,
    "Exited": LOOKED_AGAIN,
    "Exited, processes remain": LOOKED_AGAIN,
    "PidfileChanged": LOOKED,
    "ProcessFound": ("Up", "MainPidChanged"),
    "LookupFailed": ("Up", "PidfileMismatch"),
    "PidfileWriteFailed": ("Up", "SetTimer PidfileMismatch"),
}
CANCELS_TIMER = {
    "Exited": ("AwaitingPidfile", "CancelTimer FindRunning"),
    "Exited, processes remain": ("AwaitingPidfile", "CancelTimer FindRunning"),
    "ProcessFound": ("Up", "CancelTimer MainPidChanged"),
    "ProcessFound, same pid": ("Up", "CancelTimer"),
}
TABLE = {
    "Down": {
        "Start": ("CheckingPidfile", "CancelTimer FindRunning"),
        "StopIfRunning": ("CheckingPidfile", "CancelTimer FindRunning"),
    },
    "CheckingPidfile, to stop it": {
        **dict.fromkeys(STOPS, AT_ONCE),
        "Start": ("CheckingPidfile", ""),
        "ProcessFound": ADOPTED_AND_ASKED,
        "ProcessFound, same pid": ADOPTED_AND_ASKED,
        "ProcessNotFound": AT_ONCE,
        "ProcessNotFound, processes remain": ("Stopping", "PidfileProblem SendSignal SetTimer"),
        "LookupFailed": ("Down", "PidfileProblem CancelTimer ReleaseDaemon DaemonDown"),
        "PidfileLocked": AT_ONCE,
    },
    "CheckingPidfile": {
        **CHECKS,
        **dict.fromkeys(STOPS, ("Down", "StartOutcome CancelTimer ReleaseDaemon DaemonDown")),
        "LookupFailed": ("Backoff", "SetTimer PidfileProblem StartOutcome"),
        "PidfileLocked": ("CheckingPidfile", "PidfileInUse StartOutcome"),
    },
    "CheckingPidfile, locked": {
        **CHECKS,
        **dict.fromkeys(STOPS, AT_ONCE),
        "LookupFailed": ("Backoff", "SetTimer PidfileProblem"),
        "PidfileLocked": ("same", "PidfileInUse"),
        "PidfileUnlocked": LOOKED,
    },
    "Starting": {
        **dict.fromkeys((*STOPS, "Restart", "Kill"), KILLED),
        "TimerExpired": ("Starting", "SpawnStalled StartOutcome"),
        "ExecOk": ("AwaitingPidfile", "SetTimer FindRunning"),
        "SpawnFailed": ("CheckingPidfile", "StartOutcome StartFailed CancelTimer FindRunning"),
        "Exited": ("AwaitingPidfile", "SetTimer FindRunning"),
        "Exited, processes remain": ("AwaitingPidfile", "SetTimer FindRunning"),
    },
    "SpawnAborted": {
        **dict.fromkeys((*STOPS, "Restart", "Kill"), KILLED_BROKEN),
        "Exited": ("CheckingPidfile", "StartFailed CancelTimer FindRunning"),
        "Exited, processes remain": ("SpawnAborted", "KillProcesses"),
    },
    "AwaitingPidfile": {
        **AWAITS,
        "PolicyChanged": ("AwaitingPidfile", "SetTimer"),
        "Terminate": ASKED_FIRST,
        "Restart": ASKED_FIRST,
        "Stop": LEFT_FIRST,
        "Reload": LEFT_FIRST,
        "Reload, pidfile changed": ASKED_FIRST,
        "PidfileWriteFailed": ("Stopping", "PidfileWaitFailed SendSignal SetTimer StartOutcome"),
    },
    "AwaitingPidfile, command exited": {
        **AWAITS,
        "PolicyChanged": ("AwaitingPidfile", "SetTimer"),
        "KillDomainEmpty": LOOKED_AGAIN,
    },
    "AwaitingPidfile, main process exited": AWAITS_SUCCESSOR,
    "AwaitingPidfile, main process failed, expired": {
        **AWAITS_SUCCESSOR,
        "TimerExpired": LOOKED,
        "Exited, processes remain": LOOKED,
        "ProcessNotFound": ("Stopping", "DaemonDied SendSignal SetTimer"),
        "ProcessNotFound, processes remain": ("Stopping", "DaemonDied SendSignal SetTimer"),
        "LookupFailed": ("Stopping", "PidfileWaitFailed SendSignal SetTimer"),
        "Reaped": LOOKED,
    },
    "Up": {
        **RUNS,
        "ProcessNotFound": ("Up", "SetTimer"),
        "ProcessNotFound, processes remain": ("Up", "SetTimer"),
    },
    "Up, pidfile suspect": {
        **RUNS,
        **CANCELS_TIMER,
        "TimerExpired": ("Up", "FindRunning"),
        "LookupFailed": ("Up", "CancelTimer PidfileMismatch"),
    },
    "Up, pidfile being rechecked": {
        **RUNS,
        "ProcessFound, same pid": ("Up", ""),
        "ProcessNotFound": ("Up", "PidfileMismatch"),
        "ProcessNotFound, processes remain": ("Up", "PidfileMismatch"),
    },
    "Up, pidfile mismatch": RUNS,
    "Up, pidfile unreadable": {
        **RUNS,
        "LookupFailed": IGNORED,
        "PidfileWriteFailed": ("Up", "SetTimer"),
    },
    "Up, pidfile unwritable": {
        **RUNS,
        "LookupFailed": IGNORED,
        "TimerExpired": ("same", "WriteDaemonPidfile"),
        **CANCELS_TIMER,
        "PidfileWriteFailed": ("same", "SetTimer"),
    },
    "Stopping": {
        **dict.fromkeys((*STOPS, "ResetFailures"), ("Stopping", "")),
        "Kill": ("Stopping", "KillProcesses SetTimer DaemonKilled"),
        "TimerExpired": ("Stopping", "KillProcesses SetTimer DaemonKilled"),
        "SpawnFailed": ("CheckingPidfile", "DaemonStopped CancelTimer FindRunning"),
        "Exited": ("CheckingPidfile", "DaemonStopped CancelTimer FindRunning"),
        "Exited, processes remain": ("Stopping", "SendSignal"),
        "KillDomainEmpty": ("CheckingPidfile", "DaemonStopped CancelTimer FindRunning"),
    },
    "Backoff": {
        **dict.fromkeys((*STOPS, "Kill"), AT_ONCE),
        "Restart": ("CheckingPidfile", "CancelTimer FindRunning"),
        "SkipDelay": ("CheckingPidfile", "CancelTimer FindRunning"),
        "ResetFailures": ("Backoff", ""),
        "Start": ("CheckingPidfile", "CancelTimer FindRunning"),
        "TimerExpired": ("CheckingPidfile", "CancelTimer FindRunning"),
        "SpawnFailed": ("same", "StartFailed"),
    },
    "Finished": {
        "Start": ("CheckingPidfile", "CancelTimer FindRunning"),
        "StopIfRunning": ("CheckingPidfile", "CancelTimer FindRunning"),
        **dict.fromkeys((*STOPS, "Kill", "ResetFailures"), ("Down", "")),
    },
}


def name_of(action):
    return type(action.event if isinstance(action, Log) else action).__name__


def names(actions):
    return " ".join(map(name_of, actions))


def of_kind(actions, *kinds):
    return [action for action in actions if isinstance(action, kinds)]


def only(actions, kind):
    (found,) = of_kind(actions, kind)
    return found


class Play:
    """Feeds events to a daemon; `done` holds the actions of the last step."""

    def __init__(self, spec=SPEC, state=None, now=NOW):
        self.spec, self.now, self.done, self.all = spec, now, (), []
        self.state = Down(RUN - 1) if state is None else state

    def __call__(self, *happened, after=0):
        self.now += after
        for event in happened:
            self.state, self.done = step(self.spec, self.state, event, self.now)
            self.all += self.done
        return self

    @property
    def kind(self):
        return type(self.state)

    @property
    def run(self):
        return self.state.run

    def count(self, *kinds):
        return len(of_kind(self.all, *kinds))

    def found(self, pid=77, reason=WHY):
        return self(ProcessFound(self.run, pid, 33, 34, "cgroup", self.now, reason))

    def absent(self, finding=FINDING, *, left=False, telling=False):
        return self(ProcessNotFound(self.run, finding, left, telling))

    def launch(self, pid=77):
        """Start, and have the program launched."""
        self(Start())
        return self.absent()(ExecOk(self.run, pid, 33, 34, "cgroup"))

    def exited(self, status=0, *, left=False):
        return self(Exited(self.run, status, left))


def up(spec=SPEC):
    """A daemon that has run for a minute."""
    return Play(spec).launch().found()(after=60 * SECOND)


@pytest.mark.parametrize("state", STATES)
def test_transitions_match_the_table(state):
    for name, event in EVENTS.items():
        expected, actions = TABLE[state].get(name, IGNORED)
        before = STATES[state]
        after, done = step(SPEC, before, event, NOW)
        assert names(done) == actions, name
        if expected == "same":
            assert after == before, name
        else:
            assert type(after).__name__ == expected, name
            assert after != before, name


@pytest.mark.parametrize(
    "state",
    [
        "AwaitingPidfile",
        "AwaitingPidfile, command exited",
        "AwaitingPidfile, main process exited",
        "Up",
        "Up, pidfile suspect",
        "Up, pidfile mismatch",
    ],
)
@pytest.mark.parametrize(("event", "then"), [(Stop(), DOWN), (Reload(), RELOADED)])
def test_legion_daemon_is_never_left_running(state, event, then):
    after, done = step(SPEC.replace(legion="l"), STATES[state], event, NOW)
    assert isinstance(after, Stopping)
    assert after.then == then
    assert only(done, SendSignal).signal == SPEC.stop_signal
    assert not of_kind(done, DaemonLeftRunning)


def test_table_has_every_state_and_event():
    assert {type(state) for state in STATES.values()} == set(get_args(daemon.State))
    assert {type(event) for event in EVENTS.values()} == set(get_args(events.DaemonEvent))
    assert TABLE.keys() == STATES.keys()
    assert all(row.keys() <= EVENTS.keys() for row in TABLE.values())


def test_event_of_another_run_is_ignored():
    for spec, state, event, run in product(
        (SPEC, SMART2, NOTIFIED), STATES.values(), RUN_EVENTS, (RUN - 1, RUN + 1)
    ):
        assert step(spec, state, EVENTS[event].replace(run=run), NOW) == (state, ()), event


# Lookup.


def test_start_begins_with_a_lookup():
    play = Play()(Start())
    assert play.state == CheckingPidfile(RUN, spawns=0, first_attempt=True)
    assert play.done == (CancelTimer(), FindRunning(RUN))


def test_running_daemon_is_adopted_instead_of_started():
    play = Play()(Start())(ProcessFound(RUN, 77, 33, 34, "cgroup", OTHER_BORN, WHY))
    assert play.state == Up(RUN, OTHER_BORN, spawns=0, pid=77)
    assert notes(play.done) == [DaemonAdopted("db", 77, 33, 34, "cgroup", NOW - OTHER_BORN, WHY)]
    assert only(play.done, StartOutcome) == StartOutcome("db", ok=True, first=True)
    assert not play.count(Spawn)


def test_adopted_daemon_has_no_negative_age():
    play = Play()(Start())(ProcessFound(RUN, 77, 33, 34, "cgroup", NOW + 1, WHY))
    assert play.state.since == NOW
    assert notes(play.done)[0].age == 0


@pytest.mark.parametrize("telling", [True, False])
def test_absent_daemon_is_started_and_relevant_details_are_logged(telling):
    play = Play()(Start()).absent(telling=telling)
    assert play.state == Starting(RUN, NOW, spawns=1, first_attempt=True)
    said = [PidfileProblem("db", FINDING)] if telling else []
    assert notes(play.done) == said
    assert play.done[-2:] == (Spawn(RUN), SetTimer(RUN, NOW + SLOW_SPAWN_TIMEOUT))


def test_inherited_launch_waits_for_the_pidfile():
    play = Play()(Start()).absent(left=True)
    assert isinstance(play.state, AwaitingPidfile)
    assert play.done == (
        SetTimer(RUN, NOW + FREQ),
        Log(WaitingForPidfile("db", 0, None, FINDING, FREQ)),
    )
    assert not play.count(Spawn, StartOutcome)


def test_leftovers_of_an_exited_daemon_are_stopped_before_the_start():
    play = Play()(Start())(
        ProcessNotFound(RUN, FINDING, has_processes=True, should_log=True, main_exited=True)
    )
    assert isinstance(play.state, Stopping)
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)
    play(KillDomainEmpty(RUN))
    assert isinstance(play.state, CheckingPidfile)
    play(ProcessNotFound(RUN + 1, FINDING, has_processes=False, should_log=False))
    assert only(play.done, Spawn) == Spawn(RUN + 1)


def test_leftovers_without_a_pidfile_are_stopped_once_no_successor_has_appeared():
    play = Play()(Start())(
        ProcessNotFound(RUN, FINDING, has_processes=True, should_log=False, main_exited=True)
    )
    assert not play.count(SendSignal)
    play.now = play.state.deadline
    play(TimerExpired(RUN)).absent(left=True)
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)
    play(KillDomainEmpty(RUN))
    assert isinstance(play.state, CheckingPidfile)


def test_own_pidfile_that_is_lost_during_the_start_is_restored_at_readiness():
    play = Play(SMART2, Up(RUN, NOW, spawns=1, pid=77, ready=False))
    play(PidfileChanged()).absent(left=True)(Ready(RUN))
    assert of_kind(play.done, FindRunning)
    play.absent(left=True)(TimerExpired(RUN), after=MISMATCH_GRACE_PERIOD)
    assert of_kind(play.absent(left=True).done, WriteDaemonPidfile)


def test_failed_readiness_probe_causes_no_lookup_of_the_own_pidfile():
    play = Play(SMART2, Up(RUN, NOW, spawns=1, pid=77, ready=False))
    assert not of_kind(play(NotReady(RUN, "nobody listens")).done, FindRunning)


def test_daemonized_daemon_has_no_successor():
    """Its remaining processes are stopped immediately, regardless of its exit status."""
    play = up(SMART2)(Exited(RUN, None, has_processes=True)).absent(left=True)
    assert isinstance(play.state, Stopping)
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)


def test_inherited_launch_is_adopted_when_its_pidfile_appears():
    play = Play()(Start()).absent(left=True)
    play(PidfileChanged(), after=SECOND)
    assert play.done == (FindRunning(RUN),)
    play(ProcessFound(RUN, 78, 33, 34, "cgroup", OTHER_BORN, WHY))
    assert play.state == Up(RUN, OTHER_BORN, spawns=0, pid=78)
    assert [type(note) for note in notes(play.done)] == [DaemonAdopted]
    assert only(play.done, StartOutcome) == StartOutcome("db", ok=True, first=True)
    assert of_kind(play.done, CancelTimer)


def test_inherited_launch_without_a_pidfile_is_stopped_before_the_next_start():
    play = Play()(Start()).absent(left=True)
    play(TimerExpired(RUN), after=FREQ).absent(left=True)
    assert isinstance(play.state, Stopping)
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)
    assert only(play.all, StartOutcome) == StartOutcome("db", ok=False, first=True)
    assert not play.count(Spawn)
    play(KillDomainEmpty(RUN))
    assert isinstance(play.state, Backoff)
    assert not play.count(Spawn)


def test_restart_is_throttled_when_an_earlier_masters_leftovers_exit():
    play = Play()(Start()).absent(left=True)(KillDomainEmpty(RUN))
    assert play.done == (FindRunning(RUN),)
    play.absent()
    assert play.state == Backoff(RUN, spawns=1, until=NOW + SECOND)
    assert notes(play.done)[0].launcher_status is None
    play(TimerExpired(RUN), after=SECOND)
    assert play.state == CheckingPidfile(RUN + 1, spawns=1)


def test_backoff_expiry_repeats_the_lookup():
    play = Play(state=Backoff(RUN, spawns=4, until=NOW))(TimerExpired(RUN))
    assert play.state == CheckingPidfile(RUN + 1, spawns=4)
    play.found()
    assert (play.kind, play.state.spawns, play.count(Spawn)) == (Up, 4, 0)


@pytest.mark.parametrize("event", [Start(), Restart("touch /t")])
def test_manual_start_during_backoff_cancels_the_timer_and_resets_the_count(event):
    play = Play(state=Backoff(RUN, spawns=4, until=NOW + SECOND))(event)
    assert play.state == CheckingPidfile(RUN + 1, spawns=0)
    assert play.done == (CancelTimer(), FindRunning(RUN + 1))


def test_locked_pidfile_is_awaited():
    play = Play()(Start(), PidfileLocked(RUN, "main, pid 12"))
    assert play.state == CheckingPidfile(RUN, spawns=0, locked=True)
    assert play.done == (
        Log(PidfileInUse("db", "/p", "main, pid 12")),
        StartOutcome("db", False, True),
    )
    play(PidfileChanged(), Restart("touch /t"), TimerExpired(RUN), Start())
    assert not play.done
    play(PidfileUnlocked(RUN))
    assert play.done == (FindRunning(RUN),)
    play(PidfileLocked(RUN, "third, pid 13"))
    assert play.done == (Log(PidfileInUse("db", "/p", "third, pid 13")),)
    play(PidfileUnlocked(RUN)).absent()
    assert play.kind == Starting
    play(ExecOk(RUN, 77, 0, 0, "cgroup")).found()
    assert of_kind(play.all, StartOutcome) == [
        StartOutcome("db", False, True),
        StartOutcome("db", True, False),
    ]


@pytest.mark.parametrize("event", [Stop(), Reload(), Reload(pidfile_changed=True)])
def test_stop_while_locked_releases_the_daemon(event):
    play = Play()(Start(), PidfileLocked(RUN, "main, pid 12"), event)
    assert play.state == Down(RUN)
    assert (play.count(ReleaseDaemon), play.count(DaemonDown), play.count(StartOutcome)) == (
        1,
        1,
        1,
    )
    assert not play.count(SendSignal, KillProcesses)


# The first start.


@pytest.mark.parametrize(("spec", "ask"), [(SPEC, FindRunning), (SMART2, WriteDaemonPidfile)])
def test_launch_awaits_or_writes_the_pidfile(spec, ask):
    play = Play(spec).launch()
    assert play.done == (SetTimer(RUN, NOW + FREQ), ask(RUN))
    assert not play.count(StartOutcome)
    play(after=SECOND // 2).found(78 if ask is FindRunning else 77)
    assert play.kind == Up
    (note,) = notes(play.done)
    assert note == DaemonStarted("db", play.state.pid, 33, 34, "cgroup", SECOND // 2)
    assert only(play.all, StartOutcome) == StartOutcome("db", ok=True, first=True)
    assert of_kind(play.done, CancelTimer)


@pytest.mark.parametrize("status", [0, 256, 9])
def test_launcher_exits_before_the_pidfile_appears(status):
    play = Play().launch().exited(status, left=True)
    assert play.done == (FindRunning(RUN),)
    play.absent("the pidfile /p is not there")
    assert (play.kind, play.done) == (AwaitingPidfile, ())
    play(PidfileChanged(), after=SECOND).found(78)
    assert (play.kind, play.state.pid) == (Up, 78)
    assert not play.count(SendSignal, KillProcesses)


@pytest.mark.parametrize("status", [0, 256])
def test_launcher_exits_after_the_pidfile_appears(status):
    """The launcher's exit event may have been pending when the pidfile was read."""
    play = Play().launch()(PidfileChanged()).found(78).exited(status, left=True)
    assert play.done == (FindRunning(RUN),)
    play.found(78)
    assert (play.kind, play.state.pid, play.state.since) == (Up, 78, NOW)
    assert not notes(play.done)
    assert not play.count(SendSignal)


def test_launcher_exits_before_exec_is_reported():
    play = Play()(Start()).absent().exited(left=True)
    assert play.done == (SetTimer(RUN, NOW + FREQ), FindRunning(RUN))
    play.absent()(ExecOk(RUN, 77, 0, 0, "cgroup")).found(78)
    assert (play.kind, play.state.pid) == (Up, 78)
    assert [type(note) for note in notes(play.done)] == [DaemonStarted]


@pytest.mark.parametrize("status", [1 << 8, 9])
@pytest.mark.parametrize("start_timeout", [None, 3 * FREQ])
def test_failed_launcher_fails_the_start_after_the_longer_timeout(status, start_timeout):
    play = Play(SPEC.replace(start_timeout=start_timeout)).launch()
    play.exited(status, left=True).absent(left=True)
    while play.kind == AwaitingPidfile and play.now < NOW + 10 * FREQ:
        play(TimerExpired(RUN), after=play.state.deadline - play.now).absent(left=True)
    waited = start_timeout or FREQ
    assert notes(play.done) == [PidfileWaitFailed("db", FINDING, status, waited, True, None)]
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)
    assert play(KillDomainEmpty(RUN)).state == Backoff(RUN, spawns=1, until=NOW + waited + SECOND)


@pytest.mark.parametrize(
    ("status", "kind"),
    [(1 << 8, Stopping), (0, AwaitingPidfile), (2 << 8, AwaitingPidfile), (None, AwaitingPidfile)],
)
def test_exit_of_an_overdue_launcher_decides_the_start(status, kind):
    play = Play(SPEC.replace(start_timeout=None, success_codes=(0, 2))).launch()
    play(TimerExpired(RUN), after=FREQ).absent(left=True)
    assert play(Exited(RUN, status, True), after=SECOND).absent(left=True).kind == kind


def request_elsewhere(spec=SPEC):
    """The launcher exits with 0 and leaves no process; it may have called another service."""
    return Play(spec).launch().exited().absent()


def test_successful_launcher_exit_waits_for_the_pidfile():
    play = request_elsewhere()
    assert notes(play.done) == [WaitingForPidfile("db", 77, 0, FINDING, FREQ, has_processes=False)]
    play(PidfileChanged(), after=SECOND).absent()
    assert not play.done, "said once"
    play(PidfileChanged(), after=SECOND).found(99)
    assert (play.kind, play.state.pid) == (Up, 99)
    assert [type(note) for note in notes(play.done)] == [DaemonStarted]


def test_successful_launcher_without_a_daemon_is_retried():
    play = request_elsewhere()(TimerExpired(RUN), after=FREQ).absent()
    assert notes(play.done) == [PidfileWaitFailed("db", FINDING, 0, FREQ, False, SECOND)]
    assert play.state == Backoff(RUN, spawns=1, until=NOW + FREQ + SECOND)


@pytest.mark.parametrize(
    ("event", "kind"),
    [(Terminate(), Down), (Reload(), Down), (Restart(), CheckingPidfile), (Stop(), Down)],
)
def test_exit_of_a_delegated_daemon_does_not_wait(event, kind):
    play = request_elsewhere()(event)
    assert play.kind == kind
    assert not play.count(SendSignal)
    assert only(play.all, StartOutcome) == StartOutcome("db", ok=False, first=True)


def test_control_daemon_exiting_with_0_before_its_pidfile_stops_the_master():
    assert request_elsewhere(SPEC.replace(control=True)).kind == Down


@pytest.mark.parametrize(("status", "early"), [(256, False), (256, True)])
def test_failed_launcher_without_remaining_processes_fails_immediately(status, early):
    play = Play()(Start()).absent()
    if not early:
        play(ExecOk(RUN, 77, 0, 0, "cgroup")).absent()
    play.exited(status).absent()
    assert play.state == Backoff(RUN, spawns=1, until=NOW + SECOND)
    assert notes(play.done) == [PidfileWaitFailed("db", FINDING, status, 0, False, SECOND)]
    assert only(play.all, StartOutcome) == StartOutcome("db", ok=False, first=True)
    assert only(play.done, SetTimer) == SetTimer(RUN, NOW + SECOND)


def test_daemon_is_not_ready_if_the_launchers_leftovers_exit():
    play = Play().launch().exited(left=True).absent()(KillDomainEmpty(RUN), after=SECOND).absent()
    assert play.kind == Backoff
    assert notes(play.done) == [PidfileWaitFailed("db", FINDING, 0, SECOND, False, SECOND)]


@pytest.mark.parametrize("launcher", [None, 0, 768])
def test_deadline_stops_remaining_processes_before_restarting(launcher):
    play = Play().launch()
    if launcher is not None:
        play.exited(launcher, left=True).absent(left=True)
    play(TimerExpired(RUN), after=FREQ)
    assert play.done == (FindRunning(RUN),)
    play.absent(left=True)
    assert notes(play.done) == [PidfileWaitFailed("db", FINDING, launcher, FREQ, True, None)]
    assert play.state.then == UNREADY
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)
    assert only(play.done, SetTimer) == SetTimer(RUN, play.now + TIMEOUT)
    play(ProcessFound(RUN, 78, 0, 0, "cgroup", NOW, WHY), PidfileChanged(), Reaped(RUN, 9))
    assert not play.done  # the daemon is being stopped regardless
    play(TimerExpired(RUN), after=TIMEOUT)
    assert only(play.done, KillProcesses) == KillProcesses(RUN)
    assert play.count(Spawn) == 1
    if launcher is None:
        play.exited(9)
    else:
        play(KillDomainEmpty(RUN))
    assert play.state == Backoff(RUN, spawns=1, until=play.now + SECOND)
    assert play.count(Spawn) == 1


def test_valid_pidfile_at_the_deadline_is_accepted():
    play = Play().launch()(TimerExpired(RUN), after=FREQ).found(78)
    assert (play.kind, play.state.pid) == (Up, 78)
    assert of_kind(play.done, CancelTimer)


def test_timer_that_races_with_the_pidfile_is_ignored():
    play = Play().launch()(after=FREQ).found(78)
    before = play.state
    assert play(TimerExpired(RUN)).state == before
    assert not play.done


def test_spawn_timer_does_not_end_the_pidfile_wait():
    unlimited = SPEC.replace(start_timeout=None)
    play = Play(unlimited, state=Starting(RUN, NOW - SLOW_SPAWN_TIMEOUT, spawns=1))(
        ExecOk(RUN, 77, 0, 0, "x"), TimerExpired(RUN)
    )
    assert (play.kind, play.done) == (AwaitingPidfile, ())


def test_failed_attempts_increase_the_restart_delay():
    play, pauses = Play().launch(), []
    for _ in range(4):
        play.exited(256).absent()
        pauses.append(play.state.until - play.now)
        play(TimerExpired(play.run), after=pauses[-1]).absent()
        play(ExecOk(play.run, 77, 0, 0, "x"))
    assert pauses == [SECOND, 2 * SECOND, 3 * SECOND, 4 * SECOND]


def test_daemon_is_stopped_if_its_pidfile_cannot_be_written():
    finding = "the pidfile /p cannot be written: read-only"
    play = Play(SMART2).launch()(PidfileWriteFailed(RUN, finding))
    assert play.state.then == UNREADY
    assert notes(play.done) == [PidfileWaitFailed("db", finding, None, 0, True, None)]
    assert only(play.all, StartOutcome) == StartOutcome("db", ok=False, first=True)
    play.exited(2)
    assert play.state == Backoff(RUN, spawns=1, until=NOW + SECOND)
    assert only(play.done, RemoveDaemonPidfile) == RemoveDaemonPidfile(RUN)


@pytest.mark.parametrize("event", [Stop(), Reload()])
@pytest.mark.parametrize("spec", [SPEC, NOTIFIED])
@pytest.mark.parametrize("gone", [False, True])
def test_stop_during_the_pidfile_wait_leaves_the_launch_running(spec, event, gone):
    play = Play(spec).launch()
    if gone:
        play.exited(0, left=True).absent()
    play(event)
    assert play.state == Down(RUN)
    assert notes(play.done)[0].pid == (0 if gone else 77)
    assert not play.count(SendSignal, KillProcesses)
    assert play.done[-3:] == (CancelTimer(), ReleaseDaemon(RUN), DaemonDown("db"))


@pytest.mark.parametrize("gone", [False, True])
def test_touch_while_awaiting_stops_the_daemon_and_repeats_the_lookup(gone):
    play = Play().launch()
    if gone:
        play.exited(0, left=True).absent()
    play(Restart("touch /t"))
    assert (play.state.then, play.state.main_exited) == (RESTART, gone)
    assert of_kind(play.done, SendSignal, StartOutcome) == [
        StartOutcome("db", False, True),
        SendSignal(RUN, 2, send_cont=True),
    ]
    if gone:
        play(KillDomainEmpty(RUN))
    else:
        play.exited()
    assert play.state == CheckingPidfile(RUN + 1, spawns=0)


# Daemon exit.


def test_oom_kill_is_reported_without_a_successor():
    play = up()
    play(Exited(RUN, 9, has_processes=False, oom="memory.max 1M")).absent(telling=True)
    (died,) = notes(play.done)
    assert (died.status, died.oom) == (9, "memory.max 1M")


@pytest.mark.parametrize("status", [0, 256, 9, None])
@pytest.mark.parametrize("spec", [SPEC, SMART2])
def test_exit_without_leftovers_is_checked_and_restarts_immediately(spec, status):
    play = up(spec).exited(status)
    assert play.done == (FindRunning(RUN),)
    play.absent(telling=True)
    assert play.state == Starting(RUN + 1, play.now, spawns=1)
    assert notes(play.done) == [DaemonDied("db", 77, status, 60 * SECOND, False, 0, False)]
    assert play.count(FindRunning) == (3 if spec == SPEC else 2)
    unnamed = [RemoveDaemonPidfile(RUN)] if spec == SMART2 else []
    assert of_kind(play.done, RemoveDaemonPidfile) == unnamed


def test_exit_after_a_short_run_delays_the_lookup():
    play = Play().launch().found()(after=2 * SECOND).exited(9).absent()
    assert play.state == Backoff(RUN, spawns=1, until=play.now + SECOND)
    play(TimerExpired(RUN), after=SECOND)
    assert play.state == CheckingPidfile(RUN + 1, spawns=1)


def test_exit_0_with_leftovers_waits_for_a_successor():
    play = up().exited(0, left=True).absent(left=True)
    assert notes(play.done) == [WaitingForPidfile("db", 77, 0, FINDING, FREQ)]
    assert of_kind(play.done, SetTimer) == [SetTimer(RUN, play.now + FREQ)]
    play(PidfileChanged(), after=SECOND).absent(left=True)
    assert play.done == ()  # logged only once
    play(PidfileChanged()).found(78, "in the domain")
    assert notes(play.done) == [MainPidChanged("db", 77, 78, "in the domain")]
    assert (play.kind, play.state.pid) == (Up, 78)
    assert of_kind(play.done, CancelTimer)
    assert not play.count(SendSignal, KillProcesses)


def test_exit_0_without_a_timely_successor_stops_leftovers():
    play = (
        up().exited(0, left=True).absent(left=True)(TimerExpired(RUN), after=FREQ).absent(left=True)
    )
    assert (play.kind, play.state.then) == (Stopping, CRASHED)
    assert of_kind(play.done, SendSignal) == [SendSignal(RUN, 2)]
    play(KillDomainEmpty(RUN))
    assert play.state == CheckingPidfile(RUN + 1, spawns=1)  # it had run long enough


def test_exit_0_finishes_the_run_when_leftovers_exit():
    play = up().exited(0, left=True).absent(left=True)(KillDomainEmpty(RUN), after=SECOND).absent()
    assert play.kind == Starting
    assert notes(play.done) == [DaemonDied("db", 77, 0, 61 * SECOND, False, 0, False)]


@pytest.mark.parametrize("status", [256, 9])
def test_failed_exit_waits_briefly_for_a_successor_then_stops_leftovers(status):
    play = up().exited(status, left=True).absent(left=True)
    assert notes(play.done) == [WaitingForPidfile("db", 77, status, FINDING, SUCCESSOR_TIMEOUT)]
    assert of_kind(play.done, SetTimer) == [SetTimer(RUN, play.now + SUCCESSOR_TIMEOUT)]
    play(PidfileChanged(), after=SUCCESSOR_TIMEOUT // 2).absent(left=True)
    assert play.done == ()  # the deadline is not extended
    play(TimerExpired(RUN), after=SUCCESSOR_TIMEOUT // 2)
    assert play.done == (FindRunning(RUN),)
    assert not play.count(SendSignal)
    play.absent(left=True)
    assert notes(play.done) == [DaemonDied("db", 77, status, 61 * SECOND, True, 0, False)]
    assert (play.kind, play.state.then, play.state.main_exited) == (Stopping, CRASHED, True)
    assert of_kind(play.done, SendSignal, SetTimer) == [
        SendSignal(RUN, 2),
        SetTimer(RUN, play.now + TIMEOUT),
    ]
    play(KillDomainEmpty(RUN))
    assert play.state == CheckingPidfile(RUN + 1, spawns=0)
    assert play.count(Spawn) == 1


@pytest.mark.parametrize("last", [False, True])
def test_failed_exit_follows_a_timely_successor(last):
    """The old process of an upgrade takes over again when the new one fails."""
    play = up()(PidfileChanged()).found(78, "in the domain")
    play.exited(256, left=True).absent(left=True)
    if last:
        play(TimerExpired(RUN), after=SUCCESSOR_TIMEOUT)
    else:
        play(PidfileChanged(), after=SUCCESSOR_TIMEOUT // 2)
    play.found(77, "in the domain")
    assert notes(play.done) == [MainPidChanged("db", 78, 77, "in the domain")]
    assert (play.kind, play.state.pid) == (Up, 77)
    assert of_kind(play.done, CancelTimer)
    assert not play.count(SendSignal, KillProcesses)


def test_failed_exit_finishes_the_run_as_soon_as_leftovers_exit():
    play = (
        up()
        .exited(256, left=True)
        .absent(left=True)(KillDomainEmpty(RUN), after=SUCCESSOR_TIMEOUT // 2)
    )
    assert play.done == (FindRunning(RUN),)
    play.absent()
    assert play.state == Starting(RUN + 1, play.now, spawns=1)
    assert [type(note) for note in notes(play.done)] == [DaemonDied]


def test_freq_limits_the_wait_for_a_successor():
    spec = SPEC.replace(freq=SUCCESSOR_TIMEOUT // 4)
    play = up(spec).exited(256, left=True).absent(left=True)
    assert notes(play.done) == [WaitingForPidfile("db", 77, 256, FINDING, SUCCESSOR_TIMEOUT // 4)]
    assert of_kind(play.done, SetTimer) == [SetTimer(RUN, play.now + SUCCESSOR_TIMEOUT // 4)]


@pytest.mark.parametrize("status", [256, 9])
def test_late_failure_status_shortens_the_wait_and_stops_leftovers(status):
    play = up().exited(None, left=True).absent(left=True)
    assert notes(play.done) == [WaitingForPidfile("db", 77, None, FINDING, FREQ)]
    play(Reaped(RUN, status), after=SECOND)
    assert play.done == (FindRunning(RUN),)
    play.absent(left=True)
    assert play.done == (SetTimer(RUN, play.now + SUCCESSOR_TIMEOUT),)  # already logged
    play(TimerExpired(RUN), after=SUCCESSOR_TIMEOUT).absent(left=True)
    assert notes(play.done) == [DaemonDied("db", 77, status, 62 * SECOND, True, 0, False)]
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)


def test_late_failure_status_does_not_extend_the_deadline():
    play = up().exited(None, left=True).absent(left=True)
    play(Reaped(RUN, 256), after=FREQ - SUCCESSOR_TIMEOUT // 2).absent(left=True)
    assert play.done == ()
    play(TimerExpired(RUN), after=SUCCESSOR_TIMEOUT // 2).absent(left=True)
    assert (play.kind, play.state.then) == (Stopping, CRASHED)


def test_late_success_status_keeps_waiting():
    play = up().exited(None, left=True).absent(left=True)(Reaped(RUN, 0)).absent(left=True)
    assert (play.kind, play.state.status, play.done) == (AwaitingPidfile, 0, ())


def test_late_failure_status_follows_an_existing_successor():
    play = up().exited(None, left=True).absent(left=True)(Reaped(RUN, 256)).found(78)
    assert (play.kind, play.state.pid) == (Up, 78)
    assert not play.count(SendSignal)


def test_late_status_after_the_restart_is_ignored():
    play = up().exited(None).absent()
    before = play.state
    assert play(Reaped(RUN, 9)).state == before


@pytest.mark.parametrize("event", [Stop(), Reload()])
@pytest.mark.parametrize("spec", [SPEC, NOTIFIED])
def test_stop_during_the_successor_wait_leaves_remaining_processes(spec, event):
    play = up(spec).exited(0, left=True).absent(left=True)(event)
    assert play.state == Down(RUN)
    assert notes(play.done)[0].pid == 0
    assert not play.count(SendSignal, KillProcesses)


@pytest.mark.parametrize("left", [False, True])
def test_control_daemon_exit_stops_the_master_once_no_process_remains(left):
    play = up(CONTROL).exited(768, left=left).absent(left=left)
    if left:
        play(TimerExpired(RUN), after=SUCCESSOR_TIMEOUT).absent(left=True)
        assert not play.count(ControlDaemonExited)
        play(KillDomainEmpty(RUN))
    assert play.state == Down(RUN)
    assert only(play.all, ControlDaemonExited) == ControlDaemonExited("db", 768)
    assert of_kind(play.done, ReleaseDaemon, DaemonDown) == [ReleaseDaemon(RUN), DaemonDown("db")]


def test_control_daemon_exit_with_unknown_status_is_a_failure():
    play = Play(CONTROL)(Start()).found()(after=SECOND).exited(None).absent()
    assert only(play.done, ControlDaemonExited) == ControlDaemonExited("db", 256)


def test_control_daemon_exiting_before_its_pid_is_written_stops_the_master():
    play = Play(CONTROL).launch().exited(768).absent()
    assert play.state == Down(RUN)
    assert only(play.done, ControlDaemonExited) == ControlDaemonExited("db", 768)
    assert notes(play.done) == [PidfileWaitFailed("db", FINDING, 768, 0, False, None)]
    assert of_kind(play.done, ReleaseDaemon, DaemonDown, StartOutcome) == [
        StartOutcome("db", False, True),
        ReleaseDaemon(RUN),
        DaemonDown("db"),
    ]


def test_control_daemon_without_a_timely_pidfile_is_retried():
    play = Play(CONTROL).launch().exited(0, left=True).absent(left=True)
    play(TimerExpired(RUN), after=FREQ).absent(left=True)(KillDomainEmpty(RUN))
    assert play.kind == Backoff
    assert not play.count(ControlDaemonExited)


def test_inherited_launch_of_a_control_daemon_is_retried():
    play = Play(CONTROL)(Start()).absent(left=True)(KillDomainEmpty(RUN)).absent()
    assert play.kind == Backoff
    assert not play.count(ControlDaemonExited)


def test_released_control_daemon_does_not_stop_the_master():
    play = up(CONTROL)(Stop())
    assert not play.count(ControlDaemonExited)


# Running.


def test_upgrade_in_place_is_followed():
    play = up()(PidfileChanged())
    assert play.done == (FindRunning(RUN),)
    play.found(78, "in the domain")
    assert play.state == Up(RUN, play.now, spawns=1, pid=78)
    assert play.done == (Log(MainPidChanged("db", 77, 78, "in the domain")),)
    play(PidfileChanged()).found(77, "in the domain")  # and back
    assert play.state.pid == 77


@pytest.mark.parametrize("status", [0, 9])
def test_upgrade_with_late_old_exit_finishes_when_the_new_process_exits(status):
    play = up().found(78).exited(0, left=True)  # exit of the previous process
    play(LookupFailed(RUN, FINDING))(after=SECOND).exited(status)
    assert play.done == (FindRunning(RUN),)
    play.absent()
    assert notes(play.done) == [DaemonDied("db", 78, status, SECOND, False, SECOND, False)]
    assert play.kind == Backoff


def test_upgrade_with_late_old_exit_finishes_on_stop():
    play = up().found(78).exited(0, left=True)(LookupFailed(RUN, FINDING))(Terminate()).exited(2)
    assert play.state == Down(RUN)


def test_pidfile_removed_from_a_live_daemon_is_reported_once_and_starts_nothing():
    play = up()(PidfileChanged()).absent(telling=True, left=True)
    assert play.state.pidfile_state == PIDFILE_SUSPECT
    assert play.done == (SetTimer(RUN, play.now + MISMATCH_GRACE_PERIOD),)
    play(PidfileChanged(), after=MISMATCH_GRACE_PERIOD // 2).absent(left=True)
    assert play.done == ()  # the mismatch deadline is not extended
    play(TimerExpired(RUN), after=MISMATCH_GRACE_PERIOD // 2)
    assert play.state.pidfile_state == PIDFILE_RECHECK
    assert play.done == (FindRunning(RUN),)
    play.absent("the pidfile /p is not there", left=True)
    assert play.state.pidfile_state == PIDFILE_MISMATCH
    assert play.done == (Log(PidfileMismatch("db", 77, "the pidfile /p is not there", False)),)
    before = play.state
    for _ in range(2):
        play(PidfileChanged()).absent(left=True)
        assert play.done == ()
        play.found(77)  # and there it is again
        assert (play.state, play.done) == (before, ())
    assert play.count(Spawn) == 1
    assert not play.count(SendSignal, WriteDaemonPidfile)


@pytest.mark.parametrize("asked", [False, True])
def test_pidfile_restored_in_time_is_not_logged(asked):
    """A pidfile may be read between being truncated and being rewritten."""
    play = up()(PidfileChanged()).absent(left=True)
    if asked:
        play(TimerExpired(RUN), after=MISMATCH_GRACE_PERIOD)
    play.found(77)
    assert play.state.pidfile_state == PIDFILE_OK
    assert play.done == (() if asked else (CancelTimer(),))
    play(PidfileChanged()).absent(left=True)  # the next mismatch is handled afresh
    assert play.done == (SetTimer(RUN, play.now + MISMATCH_GRACE_PERIOD),)
    assert not play.count(SendSignal)
    assert PidfileMismatch not in map(type, notes(play.all))


@pytest.mark.parametrize("asked", [False, True])
def test_timely_pidfile_change_is_followed_without_a_mismatch(asked):
    play = up()(PidfileChanged()).absent(left=True)
    if asked:
        play(TimerExpired(RUN), after=MISMATCH_GRACE_PERIOD)
    play.found(78, "in the domain")
    assert play.state == Up(RUN, play.now, spawns=1, pid=78)
    assert names(play.done) == ("MainPidChanged" if asked else "CancelTimer MainPidChanged")


@pytest.mark.parametrize("left", [False, True])
def test_pidfile_removed_by_an_exiting_daemon_is_not_logged(left):
    play = up()(PidfileChanged()).absent(left=True).exited(0, left=left)
    assert play.done == (CancelTimer(), FindRunning(RUN))
    play.absent(left=left)
    assert PidfileMismatch not in map(type, notes(play.all))
    assert play.kind == (AwaitingPidfile if left else Starting)


@pytest.mark.parametrize(
    "event", [Stop(), Reload(), Reload(pidfile_changed=True), Restart("touch /t")]
)
def test_pidfile_mismatch_is_cleared_when_the_run_ends(event):
    play = up()(PidfileChanged()).absent(left=True)(event)
    if play.kind == Down:
        assert of_kind(play.done, CancelTimer)
    else:
        assert only(play.done, SetTimer) == SetTimer(RUN, play.now + TIMEOUT)
        before = play.state
        assert (
            play(TimerExpired(RUN), after=MISMATCH_GRACE_PERIOD).state == before
        )  # a stale timer from the mismatch


def test_pidfile_that_cannot_be_checked_under_a_live_daemon_is_reported_once():
    play = up()(PidfileChanged()).absent(left=True)
    play(PidfileChanged(), LookupFailed(RUN, "the pidfile /p could not be looked at: EMFILE"))
    assert play.state.pidfile_state == PIDFILE_UNREADABLE
    assert names(play.done) == "CancelTimer PidfileMismatch"
    for _ in range(2):
        play(PidfileChanged(), LookupFailed(RUN, "x"))
        assert play.done == ()
        play.absent(left=True)
        assert play.done == ()
    assert play.kind == Up


def test_daemon_has_time_to_replace_the_pidfile_that_lowsuper_wrote():
    play = up(SMART2)(PidfileChanged()).absent(left=True)
    assert play.done == (SetTimer(RUN, play.now + MISMATCH_GRACE_PERIOD),)
    assert play(PidfileChanged()).absent(left=True).done == ()
    assert play(PidfileChanged()).found(77).done == (CancelTimer(),)


def test_own_pidfile_is_always_rewritten_and_logged_once():
    play = up(SMART2)(PidfileChanged()).absent(left=True)
    play(TimerExpired(RUN), after=MISMATCH_GRACE_PERIOD)
    for number in range(3):
        play(PidfileChanged()).absent(left=True)
        assert only(play.done, WriteDaemonPidfile) == WriteDaemonPidfile(RUN)
        assert len(notes(play.done)) == (number == 0)
        before = play.state
        assert play.found(77).state == before
        assert not play.done


def test_failed_pidfile_write_is_logged_once_and_retried():
    play = up(SMART2)(PidfileChanged()).absent(left=True)(
        PidfileWriteFailed(RUN, "the pidfile /p is full")
    )
    assert notes(play.done) == [PidfileMismatch("db", 77, "the pidfile /p is full", False)]
    for _ in range(2):
        assert only(play.done, SetTimer) == SetTimer(RUN, play.now + WRITE_RETRY_DELAY)
        assert play(TimerExpired(RUN), after=WRITE_RETRY_DELAY).done == (WriteDaemonPidfile(RUN),)
        play(PidfileWriteFailed(RUN, "the pidfile /p is full"))
        assert not notes(play.done)
    play(TimerExpired(RUN), after=WRITE_RETRY_DELAY).found(77)
    assert play.state.pidfile_state == PIDFILE_MISMATCH
    assert play.kind == Up


@pytest.mark.parametrize(
    ("event", "why", "signal"),
    [(Stop(), "stop", 2), (Reload(), "reload", 1)],
)
@pytest.mark.parametrize("notified", [False, True])
def test_stop_leaves_the_daemon_running_and_at_most_notifies_it(event, why, signal, notified):
    play = up(NOTIFIED if notified else SPEC)(event)
    sent = signal if notified else None
    tell = () if sent is None else (SendSignal(RUN, sent),)
    assert (play.kind, play.state.run) == (Down, RUN)
    assert bool(play.state.notified_until) == (notified and why == "reload")
    assert play.done == (
        *tell,
        Log(DaemonLeftRunning("db", 77, why, sent)),
        CancelTimer(),
        ReleaseDaemon(RUN),
        DaemonDown("db"),
    )


def test_reload_notifies_with_the_reload_signal():
    play = up(NOTIFIED.replace(reload_signal=12))(Reload())
    assert only(play.done, SendSignal) == SendSignal(RUN, 12)


@pytest.mark.parametrize("signal", [None, 12])
@pytest.mark.parametrize("spec", [SPEC, SMART2, NOTIFIED])
def test_reload_that_changes_supervision_stops_the_daemon(spec, signal):
    """Otherwise the old instance would not be found, and two instances would run."""
    play = up(spec.replace(reload_signal=signal))(Reload(pidfile_changed=True))
    asked = 2 if signal is None else signal
    assert (play.kind, play.state.then) == (Stopping, RELOADED)
    assert play.done == (
        SendSignal(RUN, asked, send_cont=True),
        SetTimer(RUN, play.now + TIMEOUT),
        Log(DaemonStopping("db", 77, asked, TIMEOUT, "reload")),
    )
    if asked != spec.stop_signal:
        play(TimerExpired(RUN), after=TIMEOUT)
        assert only(play.done, SendSignal).signal == spec.stop_signal
    play(TimerExpired(RUN), after=TIMEOUT)
    assert only(play.done, KillProcesses) == KillProcesses(RUN)
    play.exited(9, left=True)
    assert not play.count(ReleaseDaemon, DaemonDown)
    play(KillDomainEmpty(RUN))
    assert play.state == Down(RUN)
    unnamed = ["RemoveDaemonPidfile"] if spec == SMART2 else []
    assert names(play.done).split() == [
        "DaemonStopped",
        *unnamed,
        "CancelTimer",
        "ReleaseDaemon",
        "DaemonDown",
    ]
    play(Start())
    assert play.state == CheckingPidfile(RUN + 1, spawns=0, first_attempt=True)


@pytest.mark.parametrize("case", ["launched", "gone", "earlier", "lost"])
def test_reload_that_changes_supervision_stops_a_daemon_that_waits_for_its_pidfile(case):
    play = up() if case == "lost" else Play()(Start())
    if case == "earlier":
        play.absent(left=True)
    elif case == "lost":
        play.exited(0, left=True).absent(left=True)
    else:
        play.absent()(ExecOk(RUN, 77, 33, 34, "cgroup")).absent(left=True)
        if case == "gone":
            play.exited(0, left=True).absent(left=True)
    play(Reload(pidfile_changed=True))
    assert play.state.then == RELOADED
    assert play.state.main_exited == (case != "launched")
    assert only(play.done, SendSignal) == SendSignal(RUN, 2, send_cont=True)
    assert len(of_kind(play.all, StartOutcome)) == 1
    if case == "launched":
        play.exited(2)
    else:
        play(KillDomainEmpty(RUN))
    assert play.state == Down(RUN)
    assert (play.count(ReleaseDaemon), play.count(DaemonDown), play.count(Spawn)) == (
        1,
        1,
        case != "earlier",
    )


def test_reload_that_changes_supervision_and_then_a_stop_goes_down():
    play = up()(Reload(pidfile_changed=True), Stop())
    assert (play.kind, play.state.then) == (Stopping, DOWN)
    play(Kill())
    assert only(play.done, KillProcesses) == KillProcesses(RUN)


@pytest.mark.parametrize("notified", [False, True])
def test_forced_reload_signals_and_releases_the_daemon(notified):
    play = up(NOTIFIED if notified else SPEC)(Kill())
    assert (play.kind, play.done) == (Up, ())
    play(Reload())
    tell = "SendSignal " if notified else ""
    assert names(play.done) == f"{tell}DaemonLeftRunning CancelTimer ReleaseDaemon DaemonDown"
    assert notes(play.done)[0].reason == "reload"


@pytest.mark.parametrize("spec", [SPEC, SMART2, NOTIFIED])
def test_touch_restarts_the_daemon(spec):
    play = up(spec)(Restart("touch /t"))
    assert notes(play.done) == [DaemonStopping("db", 77, 2, TIMEOUT, "touch /t")]
    assert only(play.done, SendSignal) == SendSignal(RUN, 2, send_cont=True)
    assert play.state.then == RESTART
    play(PidfileChanged())  # the daemon removes its pidfile
    assert play.done == ()
    play(TimerExpired(RUN), after=TIMEOUT)
    assert only(play.done, KillProcesses) == KillProcesses(RUN)
    play.exited(9, left=True)(KillDomainEmpty(RUN))
    assert play.state == CheckingPidfile(RUN + 1, spawns=0)
    kinds = names(play.done)
    unname = " RemoveDaemonPidfile" if spec == SMART2 else ""
    assert kinds == f"DaemonStopped{unname} CancelTimer FindRunning"
    play.absent()
    assert play.state == Starting(RUN + 1, play.now, spawns=1)


@pytest.mark.parametrize(
    ("event", "then", "after"),
    [(Stop(), DOWN, Down), (Kill(), DOWN, Down), (Reload(), RELOADED, Down)],
)
def test_stop_request_while_stopping_goes_down_after_the_exit(event, then, after):
    play = up()(Restart("touch /t"), event)
    assert play.state.then == then
    assert not play.count(ReleaseDaemon)
    play.exited()
    assert play.kind == after
    assert (play.count(ReleaseDaemon), play.count(DaemonDown)) == (1, 1)


def test_unkillable_daemon_is_abandoned_and_released():
    play = up()(Restart("touch /t"), Stop())
    play(TimerExpired(RUN), after=TIMEOUT)(TimerExpired(RUN), after=KILL_TIMEOUT)(
        TimerExpired(RUN), after=KILL_TIMEOUT
    )
    assert play.state == Down(RUN)
    assert play.done[-3:] == (CancelTimer(), ReleaseDaemon(RUN), DaemonDown("db", abandoned=True))


@pytest.mark.parametrize(
    ("event", "then"),
    [(Stop(), DOWN), (Kill(), DOWN), (Reload(), RELOADED), (Restart("touch /t"), RESTART)],
)
def test_stop_request_terminates_a_starting_daemon(event, then):
    """There is no established instance yet that could be left running."""
    play = Play()(Start()).absent()(event)
    assert (play.kind, play.state.then, play.state.killed) == (Stopping, then, True)
    assert only(play.done, KillProcesses) == KillProcesses(RUN)
    play(ExecOk(RUN, 77, 0, 0, "x")).exited(9)
    assert play.kind == (CheckingPidfile if then == RESTART else Down)
    assert play.count(ReleaseDaemon) == (then != RESTART)


def test_stop_of_an_aborted_spawn_releases_the_daemon():
    play = Play()(Start()).absent()(SpawnFailed(RUN, "chdir", 2, "/x", cloned=True), Stop())
    play.exited(127 << 8)
    assert play.state == Down(RUN)
    assert (play.count(ReleaseDaemon), play.count(DaemonDown), play.count(StartOutcome)) == (
        1,
        1,
        1,
    )


@pytest.mark.parametrize("event", [Stop(), Kill(), Reload()])
def test_stop_during_backoff_releases_the_daemon(event):
    play = Play().launch().exited(256).absent()(event)
    assert play.state == Down(RUN)
    assert play.done == (CancelTimer(), ReleaseDaemon(RUN), DaemonDown("db"))


def test_lookup_precedes_restart_after_leftovers_exit():
    """The daemon may have been started externally while its remaining processes were stopping."""
    play = up().exited(9, left=True).absent(left=True)(TimerExpired(RUN), after=SUCCESSOR_TIMEOUT)
    play.absent(left=True)(KillDomainEmpty(RUN), after=SECOND)
    assert play.state == CheckingPidfile(RUN + 1, spawns=0)
    assert notes(play.done) == [DaemonStopped("db", 77, 9, SECOND, 0)]
    play.found(78)
    assert (play.kind, play.count(Spawn)) == (Up, 1)


def test_slow_failed_spawn_repeats_the_lookup_without_a_timer():
    failure = SpawnFailed(RUN, "clone", 11, "", cloned=False)
    play = Play(state=Starting(RUN, NOW - FREQ, spawns=1))(failure)
    assert play.state == CheckingPidfile(RUN + 1, spawns=1)
    assert play.done[-2:] == (CancelTimer(), FindRunning(RUN + 1))


def test_empty_domain_before_the_exit_is_ignored():
    play = up()(KillDomainEmpty(RUN))
    assert (play.kind, play.done) == (Up, ())


def test_down_ignores_events():
    play = up()(Stop())
    before = play.state
    late = [event for name, event in EVENTS.items() if name not in ("Start", "StopIfRunning")]
    play(*late)
    assert play.state == before
    assert play.count(ReleaseDaemon) == 1


def test_exit_with_failed_lookup_retries_after_a_delay():
    """A successor may have replaced the process."""
    play = up().exited(9)(LookupFailed(RUN, FINDING))
    assert play.state == Backoff(RUN, spawns=0, until=play.now + SECOND)
    assert notes(play.done) == [DaemonDied("db", 77, 9, 60 * SECOND, False, SECOND, False)]
    play(TimerExpired(RUN), after=SECOND)
    assert play.state == CheckingPidfile(RUN + 1, spawns=0)


@pytest.mark.parametrize("status", [0, 9, None])
def test_exit_with_failed_lookup_keeps_leftovers_until_a_lookup_succeeds(status):
    """The remaining processes may include the successor."""
    play = up().exited(status, left=True)(LookupFailed(RUN, FINDING))
    assert notes(play.done) == [WaitingForPidfile("db", 77, status, FINDING, FREQ)]
    assert not play.count(SendSignal)
    play(PidfileChanged()).found(78)
    assert (play.kind, play.state.pid) == (Up, 78)


def test_exit_with_failed_lookup_stops_leftovers_at_the_deadline():
    play = up().exited(9, left=True)(LookupFailed(RUN, FINDING))(TimerExpired(RUN), after=FREQ)
    play(LookupFailed(RUN, FINDING))
    assert only(play.done, SendSignal) == SendSignal(RUN, 2)
    assert play.kind == Stopping


def test_failed_lookup_prevents_a_start():
    """The daemon may be running, so a start could create a second instance."""
    play = Play()(Start())(LookupFailed(RUN, "the pidfile /p could not be looked at: EMFILE"))
    assert play.kind is Backoff
    assert notes(play.done) == [
        PidfileProblem("db", "the pidfile /p could not be looked at: EMFILE", SECOND)
    ]
    assert not play.count(Spawn)
    play(TimerExpired(RUN), after=SECOND)
    assert play.kind is CheckingPidfile
    play(LookupFailed(play.run, "f"))
    assert only(play.done, SetTimer).at == play.now + 2 * SECOND
