"""The smart daemon state machine keeps its invariants for any process and pidfile events.

The model tracks the daemon's processes, the PID in its pidfile and the watched process, and
derives the result of each `FindRunning` action from them.
"""

from __future__ import annotations

import json

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from lowsuper.core.base.serialize import from_plain, to_plain
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import (
    STATES,
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Down,
    SpawnAborted,
    Starting,
    Stopping,
    Up,
    step,
)
from lowsuper.core.daemon.smart_awaiting import SUCCESSOR_TIMEOUT
from lowsuper.core.daemon.smart_up import WRITE_RETRY_DELAY
from lowsuper.core.daemon.states import DOWN, PIDFILE_RECHECK, PIDFILE_SUSPECT, PIDFILE_UNWRITABLE
from lowsuper.core.events import (
    CancelTimer,
    ControlDaemonExited,
    DaemonDown,
    ExecOk,
    Exited,
    FindRunning,
    Kill,
    KillDomainEmpty,
    KillProcesses,
    Log,
    LookupFailed,
    PidfileChanged,
    PidfileLocked,
    PidfileUnlocked,
    PidfileWriteFailed,
    ProcessFound,
    ProcessNotFound,
    Reaped,
    ReleaseDaemon,
    Reload,
    RemoveDaemonPidfile,
    Restart,
    SendSignal,
    SetTimer,
    Spawn,
    SpawnFailed,
    Start,
    StartOutcome,
    Stop,
    TimerExpired,
    WriteDaemonPidfile,
)
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from tests.support.effort import times

CLASSES = {each.wire_name: each for each in STATES}
TIMEOUT = 5 * SECOND
FREQ = 4 * SECOND
SPEC = DaemonSpec(
    "d",
    Command("d", ("d",)),
    ConfigOrigin("f", 1, "", ""),
    stop_timeout=TIMEOUT,
    pidfile="/p",
    freq=FREQ,
)
TIMELESS = Down | CheckingPidfile | SpawnAborted
TIMED = (PIDFILE_SUSPECT, PIDFILE_UNWRITABLE)  # of those that are up


class SmartMachine(RuleBasedStateMachine):
    """A smart daemon, its processes and its pidfile."""

    @initialize(
        daemonize=st.booleans(),
        notify=st.booleans(),
        control=st.sampled_from([False, False, False, True]),
    )
    def begin(self, daemonize, notify, control):
        self.spec = SPEC.replace(daemonize=daemonize, notify_pid=notify, control=control)
        # With an explicit `restart = always`, not even a control daemon is marked as failed.
        always = SPEC.origin.replace(key="restart", value="always")
        self.spec = self.spec.replace(origin=SPEC.origin.replace(settings=(always,)))
        self.state, self.now, self.timer = Down(), 1000 * SECOND, None
        self.serial = 0
        self.live: dict[int, int] = {}  # the daemon's processes, and when they began
        self.file = 0  # the pid in the pidfile; 0 if it holds no number
        self.writable, self.blind = True, False
        self.absent = False  # the last lookup found no running instance
        self.holder = False  # another master has the lock
        self.governed = False  # true from the first lookup until the release
        self.waits_for_lock = False
        self.launched = self.watched = 0  # pids of this run
        self.failing = False  # the helper of this run has failed, or was never cloned
        self.exec_reported = True
        self.ended = False  # Exited of this run was posted
        self.deadline = None  # the latest time for SIGKILL
        self.killed = False
        self.late = []  # of runs that are over, or Reaped
        self.asked = self.born = -(10**12)
        self.totals = {"starts": 0, "downs": 0, "firsts": 0, "leaves": 0}
        self.trace = []

    # Actions of the state machine.

    def send(self, event):
        self.trace.append((self.now, event))
        before = self.state
        after, actions = step(self.spec, before, event, self.now)
        self.state = from_plain(json.loads(json.dumps(to_plain(after))), CLASSES)
        assert self.state == after
        assert sum(isinstance(action, Spawn) for action in actions) <= 1
        answers = []
        for action in actions:
            self.perform(action, before, event, answers)
        for answer in answers:
            self.send(answer)

    def perform(self, action, before, event, answers):  # noqa: C901
        if isinstance(
            action,
            SendSignal
            | KillProcesses
            | RemoveDaemonPidfile
            | ReleaseDaemon
            | WriteDaemonPidfile
            | Spawn,
        ):
            held = isinstance(action, ReleaseDaemon) and isinstance(
                before, CheckingPidfile | Backoff
            )
            assert self.governed or held, "not ours any more, or not yet"
        match action:
            case FindRunning(run=run):
                assert run == self.state.run
                answers.append(self.look(run))
            case WriteDaemonPidfile(run=run):
                answers.append(self.name(run))
            case Spawn(run=run):
                self.spawn(run)
            case RemoveDaemonPidfile():
                assert not self.live
                if self.writable:
                    self.file = 0
            case ReleaseDaemon():
                self.totals["leaves"] += 1
                self.governed = self.waits_for_lock = False
                self.deadline = None
            case SendSignal():
                # Stop and Reload signal the daemon only with notifypid or if its supervision
                # changes.
                if isinstance(event, Stop | Reload) and isinstance(self.state, Down):
                    assert self.spec.notify_pid
                    assert isinstance(before, Up)
                else:
                    assert not isinstance(event, Stop | Kill)
                    assert not isinstance(event, Reload) or event.pidfile_changed
                    assert not self.killed
                    self.deadline = self.deadline or self.now + TIMEOUT
            case KillProcesses():
                if isinstance(event, Stop | Reload | Kill):
                    assert isinstance(before, Starting | SpawnAborted | Stopping), (
                        "left, not killed"
                    )
                self.killed, self.deadline = True, None
            case SetTimer(run=run, at=at):
                assert at >= self.now
                assert run == self.state.run
                self.timer = (at, run)
            case CancelTimer():
                self.timer = None
            case DaemonDown(abandoned=_):
                self.totals["downs"] += 1
                assert self.totals["leaves"] == self.totals["downs"]
                assert not self.governed
            case StartOutcome(first=first):
                self.totals["firsts"] += first
            case ControlDaemonExited():
                assert self.spec.control
                assert not self.live
            case Log():
                pass

    def look(self, run):
        self.absent = False
        if self.blind:
            return LookupFailed(run, "f")
        if not self.governed:
            if self.holder:
                self.waits_for_lock = True
                return PidfileLocked(run, "h")
            self.governed = True
            self.waits_for_lock = False
            self.killed = False
            self.ended = not self.live
        pid = 0
        if self.file in self.live:
            pid = self.file
        elif isinstance(self.state, CheckingPidfile) and self.watched in self.live:
            pid = self.watched  # as recorded
        if not pid:
            self.absent = True
            return ProcessNotFound(
                run, f"{self.file}", has_processes=bool(self.live), should_log=self.file != 0
            )
        if pid != self.watched or isinstance(self.state, CheckingPidfile):
            self.watched, self.ended = pid, False
        return ProcessFound(run, pid, 0, 0, "x", self.live[pid], "w")

    def name(self, run):
        pid = self.watched if self.watched in self.live else self.launched
        if not self.writable:
            return PidfileWriteFailed(run, "f")
        self.file = pid
        if pid in self.live:
            self.watched = pid
        return ProcessFound(run, pid, 0, 0, "x", self.now, "w")

    def spawn(self, run):
        assert self.absent, "unseen"
        self.absent = False
        assert run == self.state.run
        assert not self.live, "beside another"
        if self.asked < self.born:
            assert self.now - self.born >= SECOND, "too often"
        self.born = self.now
        self.launched, self.watched = self.fork(), 0
        self.failing = self.exec_reported = self.ended = self.killed = False
        self.deadline = None

    def fork(self):
        self.serial += 1
        self.live[self.serial] = self.now
        return self.serial

    @property
    def main(self):
        """The process whose exit is reported."""
        return self.watched or self.launched

    def report(self, pid, status):
        """Report a process exit as the system layer would."""
        if not self.governed:
            return
        run, left = self.state.run, bool(self.live)
        if not self.ended and pid == self.main:
            self.ended = True
            self.send(Exited(run, status, left))
        elif self.ended and not left:
            self.send(KillDomainEmpty(run))

    # Events.

    @precondition(lambda self: isinstance(self.state, Down))
    @rule(runs=st.booleans())
    def start(self, runs):
        self.totals["starts"] += 1
        self.asked = self.now
        self.send(Start())
        if runs and isinstance(self.state, Starting):
            self.execute()

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule(event=st.sampled_from([Stop(), Reload(), Reload(pidfile_changed=True), None, None, None]))
    def stop(self, event):
        if event is None:
            return
        before = self.state
        self.send(event)
        if isinstance(event, Stop) or not event.pidfile_changed:
            assert isinstance(self.state, Down | Stopping)
            ends = isinstance(before, Starting | SpawnAborted | Stopping)
            assert ends or isinstance(self.state, Down), "left, not waited for"
        elif isinstance(before, AwaitingPidfile) and before.exited and before.empty:
            assert isinstance(self.state, Down), "nothing of it is there"
        elif not isinstance(before, CheckingPidfile | Backoff):  # which may not have seen it
            assert isinstance(self.state, Stopping), "left to no next instance"

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule(really=st.sampled_from([True, False, False]))
    def kill(self, really):
        """The master does not wait any more, or reloads brutally."""
        if not really:
            return
        before = self.state
        self.send(Kill())
        if isinstance(before, CheckingPidfile | AwaitingPidfile | Up):
            assert self.state == before, "what survives the master is not killed"

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule(really=st.sampled_from([True, False]))
    def touch(self, really):
        if really:
            self.asked = self.now
            self.send(Restart("touch /t"))

    @precondition(
        lambda self: isinstance(self.state, Starting | Stopping) and not self.exec_reported
    )
    @rule()
    def execute(self):
        if self.launched in self.live and not self.failing:
            self.exec_reported = True
            self.send(ExecOk(self.state.run, self.launched, 0, 0, "x"))

    @precondition(lambda self: isinstance(self.state, Starting) and not self.exec_reported)
    @rule(cloned=st.booleans())
    def fail(self, cloned):
        if self.launched not in self.live or len(self.live) > 1:
            return
        self.exec_reported = self.failing = True
        if not cloned:
            self.live.clear()
            self.ended = True
        self.send(SpawnFailed(self.state.run, "chdir", 2, "/x", cloned))

    @precondition(lambda self: self.live and not self.failing)
    @rule(writes=st.booleans(), notifies=st.booleans())
    def fork_another(self, writes, notifies):
        """Simulate daemonization or an in-place upgrade."""
        if not self.exec_reported:
            return
        pid = self.fork()
        if writes:
            self.file = pid
            if notifies:
                self.send(PidfileChanged())

    @rule(pid=st.sampled_from([0, 0, 10**6, -1]), notifies=st.booleans())
    def write_pidfile(self, pid, notifies):
        """Remove the pidfile, corrupt it, or write the correct pid to it."""
        self.file = max(self.live, default=0) if pid < 0 else pid
        if notifies:
            self.send(PidfileChanged())

    @precondition(lambda self: self.live)
    @rule(
        first=st.booleans(),
        everything=st.booleans(),
        status=st.sampled_from([0, 0, 256, 9, None]),
    )
    def die(self, first, everything, status):
        """Terminate one or all of the daemon's processes."""
        pids = sorted(self.live, reverse=not first)
        for pid in pids if everything else pids[:1]:
            del self.live[pid]
            if status is None:
                self.late.append(Reaped(self.state.run, 256))
            if not self.exec_reported and pid == self.launched:
                self.exec_reported = True
                self.late.append(ExecOk(self.state.run, pid, 0, 0, "x"))
            self.report(pid, status)

    @precondition(lambda self: self.killed and self.live)
    @rule()
    def die_by_sigkill(self):
        self.die(first=True, everything=True, status=9)

    @precondition(lambda self: self.late)
    @rule()
    def come_late(self):
        before, event = self.state, self.late.pop()
        self.send(event)
        if event.run != before.run:
            assert self.state == before

    @precondition(lambda self: not self.governed)
    @rule(holder=st.booleans())
    def start_or_stop_another_master(self, holder):
        self.holder = holder
        if not holder and self.waits_for_lock:
            self.send(PidfileUnlocked(self.state.run))

    @rule(writable=st.booleans(), blind=st.sampled_from([False, False, True]))
    def remount(self, writable, blind):
        self.writable, self.blind = writable, blind

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule(time=st.sampled_from([0, 1, SECOND, FREQ, 4 * SECOND, 31 * SECOND]))
    def pass_time(self, time):
        """Time passes, but no timer is missed."""
        self.now += time
        if self.timer is not None and self.timer[0] <= self.now:
            at, run = self.timer
            self.timer, self.now = None, max(at, self.now - time)
            self.send(TimerExpired(run))

    @precondition(lambda self: not isinstance(self.state, Down))
    @rule()
    def stale_timer(self):
        """Deliver a timer that expired before the state machine replaced it."""
        if self.timer is None or self.timer[0] > self.now:
            before = self.state
            early = isinstance(before, Starting)  # it has one only
            early |= isinstance(before, Up) and before.pidfile_state in TIMED  # an early check
            if not early:
                self.send(TimerExpired(before.run))
                assert self.state == before

    @rule(
        kind=st.sampled_from([TimerExpired, PidfileUnlocked, KillDomainEmpty, "x", "f", "a"]),
        off=st.sampled_from([-1, 1, 2]),
    )
    def stale_event(self, kind, off):
        run, before = self.state.run + off, self.state
        if kind == "x":
            event = Exited(run, 9, False)
        elif kind == "f":
            event = ProcessFound(run, 10**6, 0, 0, "x", 0, "w")
        elif kind == "a":
            event = ProcessNotFound(run, "f", False, True)
        else:
            event = kind(run)
        self.send(event)
        assert self.state == before

    # Invariants.

    @invariant()
    def a_timer_is_there_when_it_is_needed(self):
        state = getattr(self, "state", None)
        if isinstance(state, TIMELESS):
            assert self.timer is None, state
        elif isinstance(state, Up):
            assert state.pidfile_state != PIDFILE_RECHECK, "that is answered at once"
            assert (self.timer is not None) == (state.pidfile_state in TIMED)
            assert self.timer is None or self.timer[0] <= self.now + WRITE_RETRY_DELAY
        elif isinstance(state, AwaitingPidfile):
            assert self.timer == (state.deadline, state.run)
        elif isinstance(state, Backoff):
            assert self.timer == (state.until, state.run)
        elif isinstance(state, Stopping) and state.then == DOWN:
            assert self.timer is not None

    @invariant()
    def a_failure_leaves_a_successor_a_moment_only(self):
        state = getattr(self, "state", None)
        if isinstance(state, AwaitingPidfile) and state.main_lost and state.status and self.absent:
            assert state.deadline - self.now <= SUCCESSOR_TIMEOUT

    @invariant()
    def deadline_is_kept(self):
        if getattr(self, "deadline", None) is not None and self.live and not self.killed:
            assert self.now <= self.deadline
            assert self.timer is not None
            assert self.timer[0] <= self.deadline

    @invariant()
    def up_has_the_process_that_is_watched(self):
        state = getattr(self, "state", None)
        if isinstance(state, Up):
            assert state.pid == self.watched
            assert state.pid in self.live or not self.ended

    @invariant()
    def backoff_is_empty(self):
        if isinstance(getattr(self, "state", None), Backoff):
            assert not self.live or all(born >= self.born for born in self.live.values())

    @invariant()
    def every_start_is_settled_and_goes_down_once(self):
        if not hasattr(self, "totals"):
            return
        running = not isinstance(self.state, Down)
        assert self.totals["starts"] - self.totals["downs"] == running
        assert self.totals["leaves"] == self.totals["downs"]
        assert self.totals["firsts"] <= self.totals["starts"]
        if not running or isinstance(self.state, Up | Backoff | Stopping):
            assert self.totals["firsts"] == self.totals["starts"]

    @invariant()
    def whoever_is_not_down_governs_or_waits_for_the_lock(self):
        if hasattr(self, "state"):
            held = self.governed or self.waits_for_lock
            if isinstance(self.state, Down):
                assert not held
            else:
                assert held or isinstance(self.state, Backoff)

    def teardown(self):
        """Played again from the beginning, the trace leads to the same state."""
        if hasattr(self, "trace"):
            state = Down()
            for now, event in self.trace:
                state, _ = step(self.spec, state, event, now)
            assert state == self.state


SmartMachine.TestCase.settings = settings(
    max_examples=times(250), stateful_step_count=60, deadline=None
)
TestSmartMachine = SmartMachine.TestCase
