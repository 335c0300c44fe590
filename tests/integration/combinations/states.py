"""The states of a daemon: which features allow each, how to reach it and how to recognize it."""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.integration.combinations.features import (
    JOBS,
    ON_DEMAND,
    TIMERS,
    can_work,
    reports_readiness,
)
from tests.integration.combinations.subject import Subject
from tests.integration.combinations.testbed import Testbed

GIVES_UP = {"never-restart", "max-restarts"}


@dataclass(frozen=True)
class State:
    needs: set[str] = field(default_factory=set)  # one of these features
    excludes: set[str] = field(default_factory=set)
    switch: str = ""  # the control file to create
    verbs: tuple[str, ...] = ()  # the requests that lead from a healthy daemon to the state
    needs_readiness: bool = False

    def allows(self, features: set[str]) -> bool:
        return (
            can_work(features)
            and bool(not self.needs or features & self.needs)
            and not features & self.excludes
            and not (self.verbs and "control" in features)  # its exit stops the master
            and (not self.needs_readiness or reports_readiness(features))
        )


_FRESH = ("stop", "start")
STATES = {
    "ready": State(excludes=JOBS),
    "starting": State(set(), JOBS, "hold-ready", _FRESH, needs_readiness=True),
    # A legion kills a slow daemon, and the exit of process 1 kills its namespace.
    "stopping": State(set(), {*JOBS, "legion", "no-init"}, "hold-exit", ("stop",)),
    "stopped": State(verbs=("stop",)),
    "crashing": State(set(), {*TIMERS, *GIVES_UP}, "crash", _FRESH),
    "failed": State(GIVES_UP, TIMERS, "crash", _FRESH),
    "waiting": State({"requires"}, TIMERS, verbs=_FRESH),
    "listening": State(ON_DEMAND),
    "quitting": State(ON_DEMAND, GIVES_UP, "quit"),  # exits with 0 while a client waits
    "working": State(JOBS, set(), "hold-ready", ("restart",)),
    "done": State({"oneshot"}, TIMERS),
    "scheduled": State(TIMERS),
    "replacing": State({"overlap"}, JOBS, "hold-ready", ("restart",), needs_readiness=True),
    "covering": State({"overlap"}, JOBS, "crash", ("restart",)),  # for a broken release
}
COLD_STATES = ("starting", "crashing", "failed", "working")
"""The states that a daemon can also reach at its first start."""


def recognize(subject: Subject) -> str:
    """Return the state that a daemon is in; "" during a transition."""
    runs, serving = subject.runs, subject.serving
    is_broken = subject.is_set("crash") and runs and runs[-1].is_broken
    is_held = subject.is_set("hold-ready") and len(subject.active) > len(serving)
    conditions = {
        "stopping": subject.state == "stopping" and subject.is_set("hold-exit"),
        "covering": is_broken and serving,
        "replacing": is_held and serving,
        "working": is_held and subject.has(*JOBS),
        "starting": is_held,
        "stopped": subject.state == "stopped",
        "failed": subject.state == "failed",
        "waiting": subject.state == "waiting",
        "quitting": subject.is_set("quit") and runs,
        "crashing": is_broken,
        "listening": subject.state == "listening",
        "scheduled": subject.state in ("scheduled", "done") and subject.has(*TIMERS),
        "done": subject.state == "done",
        "ready": subject.status.get("ready") and len(serving) == len(subject.active) == 1,
    }
    return next(filter(conditions.get, conditions), "")


def is_healthy(subject: Subject) -> bool:
    if subject.has(*ON_DEMAND) and not subject.has_clients and subject.state == "listening":
        return True
    return recognize(subject) in ("ready", "done", "scheduled")


def enter(bed: Testbed, subject: Subject, name: str) -> None:
    """Send a healthy daemon on its way to a state."""
    state = STATES[name]
    if state.switch:
        subject.set(state.switch)
    if name == "quitting":
        subject.send_request()
    for verb in state.verbs:
        if verb == "start":
            bed.wait_all([subject], lambda each: each.state == "stopped", 5, "does not stop")
            if name == "waiting":
                _hold(bed, subject.dependencies[0])
        bed.call(verb, subject)


def _hold(bed: Testbed, dependency: Subject) -> None:
    dependency.set("hold-ready")
    for run in dependency.active:
        run.may_stop = True
    bed.call("restart", dependency)
    bed.wait_all([dependency], lambda each: recognize(each) == "starting", 5, "does not restart")
