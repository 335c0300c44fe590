"""The invariants about processes, checked at every observation.

1. A re-exec succeeds or changes nothing.
2. Only evidence about a daemon can get it killed.
3. "Ready" is a fact about this process.
4. No output is lost or garbled silently: see `output`.
5. Every loop is rate-limited, and the master always obeys.
6. A request or option does only what it says.

Invariants 1, 2 and 6 share one rule: no process is stopped or started unless the current operation
permits it. Rules compare the daemons' own timestamps, so a slow checker causes no false alarm.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable

from tests.integration.combinations.features import (
    IDLE_STOP,
    JOBS,
    MIN_UPTIME,
    SMART,
    reports_readiness,
)
from tests.integration.combinations.states import recognize
from tests.integration.combinations.subject import Run, Subject
from tests.integration.combinations.testbed import Testbed, ViolationError

MAX_STARTS_PER_SECOND = 15
MAX_DESCRIPTORS_PER_DAEMON = 25
_SETUP_FAILED = 70
_STEADY = ("ready", "starting", "stopping", "stopped", "failed", "working", "done", "scheduled")


class Checker:
    def __init__(self, bed: Testbed):
        self.bed = bed
        self._permitted: set[Subject] = set()
        self._run_counts: dict[Subject, int] = {}  # of the daemons that must not be started
        self._replaced: dict[Run, Subject] = {}  # runs that only a working successor may stop
        self._adopted: set[Run] = set()

    def begin(self) -> None:
        """Withdraw the permissions of the last operation."""
        for subject in self._permitted:
            for run in subject.runs:
                run.may_stop |= run not in subject.active[-1:]
        self._permitted.clear()
        self._run_counts = {
            subject: len(subject.runs) for subject in self.bed.subjects if _is_steady(subject)
        }

    def permit_start(self, subjects: Iterable[Subject]) -> None:
        for subject in subjects:
            self._run_counts.pop(subject, None)

    def permit_restart(self, subjects: Iterable[Subject], *, overlap: bool = False) -> None:
        """Allow the master to stop and start daemons; with `overlap` it must honour that key."""
        for subject in subjects:
            self.permit_start([subject])
            self._permitted.add(subject)
            if overlap and subject.has("overlap"):
                self._replaced |= {run: subject for run in subject.serving[:1] if not run.may_stop}
            for run in subject.runs:
                run.may_stop = True
                if not overlap:
                    self._replaced.pop(run, None)

    def expect_adoption(self) -> None:
        """Known limit: a new master assumes readiness that only the start would have shown."""
        kinds = ("ready-notify", "ready-fd", "ready-log")
        for subject in self.bed.subjects:
            if subject.has(*SMART) and subject.has(*kinds):
                self._adopted.update(subject.runs)
                # Health checks begin as soon as the pidfile names the process.
                if subject.has("daemonize", "pid-namespace", "no-init"):
                    subject.clear("hold-ready")

    def check(self) -> None:
        for subject in self.bed.subjects:
            self._check_stops(subject)
            self._check_starts(subject)
            self._check_readiness(subject)
        for run, subject in self._replaced.items():
            if run.was_stopped and not _was_idle(subject, run):
                _check_successor(subject, run)

    def check_descriptors(self) -> None:
        count = len(os.listdir(f"/proc/{self.bed.master.pid}/fd"))
        if count > MAX_DESCRIPTORS_PER_DAEMON * len(self.bed.subjects):
            raise ViolationError(5, f"the master has {count} open descriptors")

    def _check_stops(self, subject: Subject) -> None:
        if subject in self._permitted:
            return
        for run in subject.runs:
            if run.was_stopped and not run.may_stop and not _was_idle(subject, run):
                raise ViolationError(self.bed.invariant, f"{run}: stopped without a reason")

    def _check_starts(self, subject: Subject) -> None:
        if len(subject.runs) > self._run_counts.get(subject, len(subject.runs)):
            invariant = 1 if self.bed.invariant == 1 else 6
            raise ViolationError(invariant, f"{subject.runs[-1]}: started without a reason")
        runs = subject.runs
        for first, last in zip(runs, runs[MAX_STARTS_PER_SECOND:], strict=False):
            if last.times["start"] - first.times["start"] < 1:
                raise ViolationError(5, f"{last}: over {MAX_STARTS_PER_SECOND} starts in a second")
        for run in runs:
            if "duplicate" in run.times and not subject.has("overlap"):
                raise ViolationError(2, f"{run}: started while an earlier process was running")
            if run.values.get("exit") == _SETUP_FAILED:
                raise ViolationError(6, f"{run}: started without its environment or credential")

    def _check_readiness(self, subject: Subject) -> None:
        if not subject.status.get("ready") or not reports_readiness(subject.features):
            return
        for run in set(subject.active) - self._adopted:
            if run.pid == subject.status["pid"] and "ready" not in run.times:
                raise ViolationError(3, f"{run}: reported as ready before it was")


def _is_steady(subject: Subject) -> bool:
    """Return whether the master has no reason to start a daemon."""
    state = recognize(subject)
    if subject.has("frequent", "idle-stop"):
        return state == "stopped" and subject.may_be_down
    if subject.has(*JOBS) and subject.has("every", "legion") and state == "scheduled":
        return False  # the first run may still be due
    return state in _STEADY and not any(run.may_stop and run.pid for run in subject.runs)


def _was_idle(subject: Subject, run: Run) -> bool:
    """Return whether there was a pause in the requests shortly before a run was stopped."""
    if not subject.has("idle-stop") or "signal" not in run.times:
        return False
    end = run.times["signal"]
    start = end - 2 * IDLE_STOP
    served = sorted(t for each in subject.runs for t in each.requests if start < t < end)
    return any(
        b - a > IDLE_STOP * 0.75 for a, b in zip([start, *served], [*served, end], strict=True)
    )


def _check_successor(subject: Subject, old: Run) -> None:
    event = "ready" if reports_readiness(subject.features) else "start"
    uptime = MIN_UPTIME if event == "ready" and "min_uptime" in subject.keys else 0
    latest = old.times.get("signal", time.monotonic()) - uptime
    successors = [run for run in subject.runs if run.number > old.number and not run.is_broken]
    if not any(run.times.get(event, latest + 1) <= latest for run in successors):
        raise ViolationError(3, f"{old}: stopped before a working process had replaced it")
