"""The daemon state machine keeps its invariants for any sequence of events.

Invariants specific to smart daemons are in test_daemon_smart.py.
"""

from __future__ import annotations

import json
from typing import get_args

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from lowsuper.core import events
from lowsuper.core.base.serialize import from_plain, to_plain
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import (
    STATES,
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
from lowsuper.core.daemon.states import CRASHED, DOWN, KILL_TIMEOUT, RELOADED, RESTART, UNREADY
from lowsuper.core.events import (
    AwaitDependencies,
    CancelTimer,
    ControlDaemonExited,
    DaemonDown,
    DaemonFinished,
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
    PolicyChanged,
    ProcessFound,
    ProcessNotFound,
    Ready,
    Reaped,
    ReleaseDaemon,
    Reload,
    RemoveDaemonPidfile,
    ResetFailures,
    Restart,
    ScheduleHealthCheck,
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
    WriteDaemonPidfile,
)
from lowsuper.core.spec.backoff import DEFAULT_MAX_DELAY, count_spawns, default_restart_delay
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin, ProbeSpec
from tests.support.effort import times

CLASSES = {each.wire_name: each for each in STATES}
TIMEOUT = 5 * SECOND
SPEC = DaemonSpec("d", Command("d", ("d",)), ConfigOrigin("f", 1, "", ""), stop_timeout=TIMEOUT)

RUNS = st.integers(0, 6)
TIMES = st.integers(0, 200 * SECOND)
COUNTS = st.integers(0, 400)
FAILURES = st.builds(
    SpawnFailed,
    run=RUNS,
    step=st.sampled_from(["", "clone", "chdir"]),
    errno=st.integers(0, 40),
    subject=st.sampled_from(["", "/x"]),
    cloned=st.booleans(),
)
EVENTS = st.one_of(
    st.sampled_from([Start(), Stop(), Reload(), Kill(), Restart("touch /t")]),
    st.sampled_from([Restart(), Terminate(), ResetFailures()]),
    st.builds(Ready, RUNS),
    st.builds(NotReady, RUNS, st.just("x")),
    st.builds(HealthCheckResult, RUNS, st.sampled_from(["", "x"])),
    st.just(PolicyChanged()),
    st.builds(WatchdogMissed, RUNS, st.just(5)),
    st.builds(TimerExpired, RUNS),
    st.builds(
        ExecOk, run=RUNS, pid=st.just(7), uid=st.just(0), gid=st.just(0), domain_type=st.just("x")
    ),
    FAILURES,
    st.builds(Exited, run=RUNS, status=st.integers(0, 65535), has_processes=st.booleans()),
    st.builds(KillDomainEmpty, RUNS),
)
STATUSES = st.sampled_from([0, 256, 9])
RECENT = st.lists(TIMES, max_size=3).map(lambda times: tuple(sorted(times)))
SMART_EVENTS = st.one_of(
    EVENTS,
    st.builds(Exited, run=RUNS, status=st.none(), has_processes=st.booleans()),
    st.just(PidfileChanged()),
    st.builds(
        ProcessFound,
        run=RUNS,
        pid=st.sampled_from([7, 8]),
        uid=st.just(0),
        gid=st.just(0),
        domain_type=st.just("x"),
        started_at=TIMES,
        reason=st.just("w"),
    ),
    st.builds(
        ProcessNotFound,
        run=RUNS,
        detail=st.sampled_from("fg"),
        has_processes=st.booleans(),
        should_log=st.booleans(),
    ),
    st.builds(PidfileWriteFailed, run=RUNS, detail=st.just("f")),
    st.builds(LookupFailed, run=RUNS, detail=st.just("f")),
    st.builds(PidfileLocked, run=RUNS, holder=st.just("h")),
    st.builds(PidfileUnlocked, RUNS),
    st.builds(Reaped, run=RUNS, status=STATUSES),
)
ANY_STATE = st.one_of(
    st.builds(Down, RUNS),
    st.builds(Starting, run=RUNS, since=TIMES, spawns=COUNTS, first_attempt=st.booleans()),
    st.builds(
        SpawnAborted,
        run=RUNS,
        since=TIMES,
        spawns=COUNTS,
        failure=FAILURES,
        main_exited=st.booleans(),
    ),
    st.builds(
        CheckingPidfile, run=RUNS, spawns=COUNTS, first_attempt=st.booleans(), locked=st.booleans()
    ),
    st.builds(
        AwaitingPidfile,
        run=RUNS,
        since=TIMES,
        deadline=TIMES,
        started_at=TIMES,
        spawns=COUNTS,
        pid=st.sampled_from([0, 7, 8]),
        first_attempt=st.booleans(),
        main_lost=st.booleans(),
        exited=st.booleans(),
        status=st.none() | STATUSES,
        empty=st.booleans(),
        logged=st.booleans(),
        expired=st.booleans(),
        detail=st.sampled_from(["", "f"]),
    ),
    st.builds(
        Up,
        run=RUNS,
        since=TIMES,
        spawns=COUNTS,
        pid=COUNTS,
        ready=st.booleans(),
        background=st.booleans(),
        pidfile_state=st.integers(0, 2),
        first_attempt=st.booleans(),
        restart_times=RECENT,
        failed_checks=st.integers(0, 3),
    ),
    st.builds(
        Stopping,
        run=RUNS,
        since=TIMES,
        deadline=TIMES,
        started_at=TIMES,
        spawns=COUNTS,
        pid=COUNTS,
        then=st.sampled_from([DOWN, RELOADED, RESTART, CRASHED, UNREADY]),
        main_exited=st.booleans(),
        status=st.none() | st.integers(0, 65535),
        killed=st.booleans(),
        stuck_logged=st.booleans(),
    ),
    st.builds(Backoff, run=RUNS, spawns=COUNTS, until=TIMES, restart_times=RECENT),
    st.builds(
        Finished,
        run=RUNS,
        outcome=st.sampled_from(["done", "exited", "failed"]),
        status=st.none() | STATUSES,
    ),
)
SPECS = st.builds(
    SPEC.replace,
    control=st.booleans(),
    pidfile=st.sampled_from([None, "/p", "/p"]),
    daemonize=st.booleans(),
    notify_pid=st.booleans(),
    max_throttle=st.none() | st.integers(0, 400 * SECOND),
    reload_signal=st.none() | st.just(1),
    kind=st.sampled_from(["simple", "simple", "oneshot"]),
    requires=st.sampled_from([(), (), ("db",)]),
    ready=st.sampled_from([None, None, ProbeSpec("notify"), ProbeSpec("tcp", "127.0.0.1:1")]),
    start_timeout=st.none() | st.just(SECOND),
    min_uptime=st.none() | st.just(5 * SECOND),
    health=st.sampled_from([None, ProbeSpec("tcp", "127.0.0.1:1")]),
    health_fails=st.sampled_from([None, 1, 2]),
    restart=st.sampled_from(["always", "on-failure", "never"]),
    backoff=st.none() | st.just((SECOND, 9 * SECOND)),
    max_restarts=st.none() | st.just((1, 60 * SECOND)),
)
NOWS = st.integers(200 * SECOND, 400 * SECOND)
UP = Up(run=1, since=0, spawns=1, pid=7)


@given(SPECS, ANY_STATE, SMART_EVENTS, NOWS)
@settings(max_examples=times(600), deadline=None)
def test_step_is_total_and_deterministic(spec, state, event, now):
    first, second = step(spec, state, event, now), step(spec, state, event, now)
    assert first == second
    after, actions = first
    assert isinstance(after, STATES)
    assert all(isinstance(action, get_args(events.DaemonAction)) for action in actions)


@given(SPECS, ANY_STATE, SMART_EVENTS, NOWS)
@settings(max_examples=times(600), deadline=None)
def test_becoming_ready_starts_the_checks(spec, state, event, now):
    after, actions = step(spec, state, event, now)
    checks = [action for action in actions if isinstance(action, ScheduleHealthCheck)]
    assert all(each.run == after.run and each.at > now for each in checks)
    was, now_is = (isinstance(each, Up) and each.ready for each in (state, after))
    if spec.health is None or not now_is:
        assert checks == []
    elif not was or isinstance(event, PolicyChanged | HealthCheckResult):
        assert len(checks) == (getattr(event, "run", state.run) == state.run)


@given(st.lists(st.booleans(), max_size=30), st.integers(1, 5))
@settings(max_examples=times(200), deadline=None)
def test_consecutive_failed_checks_stop_the_daemon(outcomes, fails):
    spec = SPEC.replace(health=ProbeSpec("tcp", "127.0.0.1:1"), health_fails=fails)
    state, row = UP, 0
    for is_well in outcomes:
        state, actions = step(spec, state, HealthCheckResult(1, "" if is_well else "x"), 9 * SECOND)
        row = 0 if is_well else row + 1
        if row == fails:
            assert isinstance(state, Stopping)
            return
        assert (state.failed_checks, type(actions[-1])) == (row, ScheduleHealthCheck)


@given(SPECS, ANY_STATE, SMART_EVENTS, NOWS)
@settings(max_examples=times(600), deadline=None)
def test_event_of_another_run_changes_nothing(spec, state, event, now):
    if getattr(event, "run", state.run) != state.run:
        assert step(spec, state, event, now) == (state, ())


@given(SPECS, ANY_STATE, SMART_EVENTS, NOWS)
@settings(max_examples=times(600), deadline=None)
def test_step_starts_at_most_one_run_and_increments_the_counter(spec, state, event, now):
    after, actions = step(spec, state, event, now)
    spawns = [action for action in actions if isinstance(action, Spawn)]
    assert spawns in ([], [Spawn(after.run)])
    starts = isinstance(after, Starting) and (type(state) is not Starting or after.run != state.run)
    assert bool(spawns) == starts
    assert after.run in (state.run, state.run + 1)
    if after.run != state.run:
        assert spawns or FindRunning(after.run) in actions
    if spec.pidfile is None and not isinstance(state, CheckingPidfile | AwaitingPidfile):
        assert bool(spawns) == (after.run != state.run)
    for action in actions:
        if isinstance(action, SetTimer):
            assert action.run == after.run
            assert action.at >= now or isinstance(state, AwaitingPidfile)
        elif isinstance(action, SendSignal | KillProcesses | RemoveDaemonPidfile | ReleaseDaemon):
            assert action.run == state.run
        elif isinstance(action, FindRunning | WriteDaemonPidfile):
            assert action.run == after.run


@given(SPECS, ANY_STATE, SMART_EVENTS, NOWS)
@settings(max_examples=times(600), deadline=None)
def test_going_down_is_reported_once_and_releases_the_daemon(spec, state, event, now):
    after, actions = step(spec, state, event, now)
    kinds = [type(action) for action in actions]
    over = isinstance(after, Finished) and not isinstance(state, Finished)
    down = isinstance(after, Down) and not isinstance(state, Down | Finished)
    smart = spec.pidfile is not None
    assert kinds.count(DaemonDown) == down
    assert kinds.count(DaemonFinished) == over
    assert kinds.count(ReleaseDaemon) == ((down or over) and smart)
    if down or over:
        end = DaemonDown if down else DaemonFinished
        last = [CancelTimer, ReleaseDaemon, end] if smart else [CancelTimer, end]
        assert kinds[-len(last) :] == last


@given(SPECS, ANY_STATE, SMART_EVENTS, NOWS)
@settings(max_examples=times(600), deadline=None)
def test_first_attempt_is_reported_once(spec, state, event, now):
    after, actions = step(spec, state, event, now)
    first = [action for action in actions if isinstance(action, StartOutcome) and action.first]
    assert len(first) <= 1
    was = getattr(state, "first_attempt", False) or (
        isinstance(state, Down | Finished) and event == Start()
    )
    if was and not getattr(after, "first_attempt", False):
        assert first, "somebody waits for it for ever"
    if not was:
        assert not first


@given(ANY_STATE)
def test_state_survives_serialization(state):
    assert from_plain(json.loads(json.dumps(to_plain(state))), CLASSES) == state


@given(st.integers(0, 10**6), st.integers(0, 10**12), st.none() | st.integers(0, 10**12))
def test_restart_delay_is_bounded(spawns, age, longest):
    pause = default_restart_delay(spawns, age, longest)
    most = longest or DEFAULT_MAX_DELAY
    assert pause == 0 or min(SECOND, most) <= pause <= most
    assert (pause == 0) == (age > 3 * SECOND)
    assert default_restart_delay(spawns + 1, age, longest) >= pause
    assert count_spawns(spawns, age) in (0, spawns)


class DaemonMachine(RuleBasedStateMachine):
    """A daemon whose processes are modelled as flags, and the state machine's invariants."""

    @initialize(
        control=st.booleans(),
        throttle=st.sampled_from([None, 2 * SECOND, SECOND // 2]),
        needs=st.sampled_from([(), ("db",)]),
    )
    def begin(self, control, throttle, needs):
        self.spec = SPEC.replace(control=control, max_throttle=throttle, requires=needs)
        # With an explicit `restart = always`, not even a control daemon is marked as failed.
        always = SPEC.origin.replace(key="restart", value="always")
        self.spec = self.spec.replace(origin=SPEC.origin.replace(settings=(always,)))
        self.may_start = False  # all dependencies are ready
        self.state, self.now, self.timer = Down(), 1000 * SECOND, None
        self.main = self.rest = False  # processes of the run that live
        self.outcome = None  # the unreported outcome of the start
        self.exit = self.emptied = None  # reports that are under way
        self.killed = self.wanted = False
        self.deadline = None  # the latest time for SIGKILL
        self.born = self.asked = -(10**12)
        self.totals = {"starts": 0, "downs": 0, "firsts": 0}
        self.trace = []

    # Actions of the state machine.

    def send(self, event):
        state = self.state
        self.trace.append((self.now, event))
        after, actions = step(self.spec, state, event, self.now)
        assert (after, actions) == step(self.spec, state, event, self.now)
        json_state = json.loads(json.dumps(to_plain(after)))
        self.state = from_plain(json_state, CLASSES)  # a re-exec may happen at any moment
        assert self.state == after
        for action in actions:
            self.perform(action)

    def perform(self, action):  # noqa: C901
        match action:
            case Spawn(run=run):
                self.spawn(run)
            case KillProcesses(run=run):
                assert run == self.state.run
                self.killed, self.deadline = True, None
            case SendSignal():
                assert self.main or self.rest or self.exit
                assert not self.killed
                if self.deadline is None:
                    self.deadline = self.now + TIMEOUT
            case SetTimer(run=run, at=at):
                assert at >= self.now
                self.timer = (at, run)
            case CancelTimer():
                self.timer = None
            case AwaitDependencies():
                assert self.state.awaits_dependencies
            case DaemonDown(abandoned=abandoned):
                self.totals["downs"] += 1
                assert isinstance(self.state, Down)
                assert abandoned == bool(self.lives)
                if abandoned:  # surviving processes no longer belong to this daemon
                    self.main = self.rest = False
                    self.outcome = self.exit = self.emptied = None
            case StartOutcome(ok=_, first=first):
                self.totals["firsts"] += first
            case ControlDaemonExited():
                assert self.spec.control
            case Log():
                pass

    @property
    def lives(self):
        return self.main or self.rest or self.exit or self.emptied

    def spawn(self, run):
        assert not self.lives, "beside another"
        assert self.wanted, "while stopped"
        assert self.may_start or not self.spec.requires, "without what it needs"
        self.may_start = False
        assert run == self.state.run
        if self.asked < self.born:
            least = min(SECOND, self.spec.max_throttle or SECOND)
            assert self.now - self.born >= least, "too often"
        self.born = self.now
        self.main, self.killed, self.deadline = True, False, None
        self.outcome = "pending"

    # Events.

    # Most events have no effect on a daemon that is down, so few of them are tried.

    @precondition(lambda self: isinstance(self.state, Down))
    @rule(stale=st.none() | EVENTS, runs=st.sampled_from([True, True, False]))
    def start(self, stale, runs):
        if stale is not None and not isinstance(stale, Start):
            self.send(stale)
            assert isinstance(self.state, Down)
        self.totals["starts"] += 1
        self.asked, self.wanted, self.may_start = self.now, True, True
        self.send(Start())
        if runs:
            self.execute()

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule(event=st.sampled_from([Stop(), Kill(), Reload(), Kill(), Stop()]))
    def stop(self, event):
        self.wanted = False
        self.send(event)

    @precondition(lambda self: not isinstance(self.state, Down | SpawnAborted))
    @rule(really=st.sampled_from([True, False, False]))
    def touch(self, really):
        if not really:
            return
        self.asked = self.now
        if isinstance(self.state, Stopping):
            self.wanted = self.wanted or self.state.then != RELOADED
        self.send(Restart("touch /t"))

    @precondition(lambda self: isinstance(self.state, Backoff))
    @rule()
    def clear(self):
        self.may_start = self.state.awaits_dependencies
        self.send(DependenciesReady())

    @precondition(lambda self: self.main and self.outcome == "pending")
    @rule()
    def execute(self):
        self.outcome = None
        self.send(ExecOk(self.state.run, 7, 0, 0, "x"))

    @precondition(lambda self: self.main and self.outcome == "pending")
    @rule(how=st.sampled_from(["fails", "not cloned"]))
    def fail(self, how):
        run = self.state.run
        self.outcome = None
        if how == "fails":
            self.exit = Exited(run, 127 << 8, has_processes=False)
            self.main = False
            self.send(SpawnFailed(run, "chdir", 2, "/x", cloned=True))
        else:
            self.main = False
            self.send(SpawnFailed(run, "clone", 11, "", cloned=False))

    @precondition(lambda self: self.main)
    @rule(left=st.booleans(), late=st.booleans())
    def die(self, left, late):
        self.main, self.rest = False, left
        exited = Exited(self.state.run, 256, has_processes=left)
        if late:  # its outcome or a request is reported first
            self.exit = exited
        else:
            if self.outcome == "pending":
                self.outcome = "late"
            self.send(exited)

    @precondition(lambda self: self.exit)
    @rule()
    def report_exit(self):
        exited, self.exit = self.exit, None
        if self.outcome == "pending":
            self.outcome = "late"
        self.send(exited)

    @precondition(lambda self: self.outcome == "late")
    @rule(ok=st.booleans(), run=st.just(0))
    def report_outcome_late(self, ok, run):
        """The exit was seen first: the run is over, or only leftovers of it live."""
        self.outcome = None
        before = self.state
        run = before.run
        self.send(ExecOk(run, 7, 0, 0, "x") if ok else SpawnFailed(run, "", 0, "", cloned=True))
        assert type(self.state) is type(before)

    @precondition(lambda self: self.rest and not self.exit)
    @rule()
    def empty(self):
        self.rest = False
        self.send(KillDomainEmpty(self.state.run))

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule(time=st.sampled_from([0, 1, SECOND // 2, SECOND, 4 * SECOND, 31 * SECOND]))
    def pass_time(self, time):
        """Time passes, but no timer is missed."""
        self.now += time
        if self.timer is not None and self.timer[0] <= self.now:
            at, run = self.timer
            self.timer, self.now = None, max(at, self.now - time)
            self.send(TimerExpired(run))

    @precondition(lambda self: isinstance(self.state, Stopping | Backoff))
    @rule()
    def stale_timer(self):
        """Deliver a timer that expired before the state machine replaced it."""
        if self.timer is not None and self.timer[0] > self.now:
            before, trace = self.state, len(self.trace)
            self.send(TimerExpired(self.state.run))
            assert self.state == before
            assert len(self.trace) == trace + 1

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule(event=EVENTS)
    def stale_event(self, event):
        if getattr(event, "run", None) is not None and event.run != self.state.run:
            before = self.state
            self.send(event)
            assert self.state is before or self.state == before

    # Invariants.

    @invariant()
    def down_means_empty_without_a_timer(self):
        if isinstance(getattr(self, "state", None), Down):
            assert self.timer is None
            assert not self.lives

    @invariant()
    def up_needs_no_timer(self):
        assert self.timer is None or not isinstance(self.state, Up | SpawnAborted)

    @invariant()
    def deadline_is_kept(self):
        if getattr(self, "deadline", None) is not None and self.lives and not self.killed:
            assert self.now <= self.deadline
            assert self.timer is not None
            assert self.timer[0] <= self.deadline

    @invariant()
    def a_stop_has_a_timer(self):
        """A pending stop always completes eventually."""
        state = getattr(self, "state", None)
        if isinstance(state, Stopping) and state.then == DOWN:
            assert self.timer is not None
            assert self.timer[0] <= self.now + max(TIMEOUT, KILL_TIMEOUT)
        if isinstance(state, Backoff):
            assert self.timer == (None if state.awaits_dependencies else (state.until, state.run))

    @invariant()
    def every_start_goes_down_once(self):
        if hasattr(self, "totals"):
            running = not isinstance(self.state, Down)
            assert self.totals["starts"] - self.totals["downs"] == running
            assert self.totals["firsts"] <= self.totals["starts"]
            if not running or isinstance(self.state, Up | Backoff):
                assert self.totals["firsts"] == self.totals["starts"]

    def teardown(self):
        """Played again from the beginning, the trace leads to the same state."""
        if hasattr(self, "trace"):
            state = Down()
            for now, event in self.trace:
                state, _ = step(self.spec, state, event, now)
            assert state == self.state


DaemonMachine.TestCase.settings = settings(
    max_examples=times(150), stateful_step_count=60, deadline=None
)
TestDaemonMachine = DaemonMachine.TestCase


@given(SPECS, st.integers(1, 60 * SECOND), NOWS)
@settings(max_examples=times(50), deadline=None)
def test_min_uptime_counts_from_readiness(spec, min_uptime, now):
    spec = spec.replace(min_uptime=min_uptime, kind="simple")  # a ready oneshot is stopped
    deadline = now + min_uptime
    state, actions = step(spec, UP.replace(ready=False, first_attempt=True), events.Ready(1), now)
    assert {SetTimer(1, deadline), StartOutcome(spec.name, True, True)} <= set(actions)
    assert step(spec, state, TimerExpired(1), deadline - 1) == (state, ())
    state, actions = step(spec, state, TimerExpired(1), deadline)
    assert not state.confirm_at
    assert StartOutcome(spec.name, True, False) in actions
