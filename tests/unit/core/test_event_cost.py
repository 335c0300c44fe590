"""The work for an event about one daemon does not depend on the number of other daemons."""

from __future__ import annotations

import sys

import pytest

from lowsuper.core import events, master
from lowsuper.core.daemon import Down, Starting, Up
from lowsuper.core.spec.model import ON_DEMAND, DaemonSpec, MasterSpec
from lowsuper.core.spec.values import Command, ConfigOrigin

TEMPLATE = DaemonSpec(
    "", Command("true", ("true",)), ConfigOrigin("test.ini", 1, "command", "true")
)


def count_lines(event, others: int, *, booting: bool = False) -> int:
    """Return the number of Python lines that the master executes for an event."""
    running = [TEMPLATE.replace(name=f"d{number}") for number in range(others)]
    job = TEMPLATE.replace(name="job", every=10**9, requires=("d0",))
    spec = MasterSpec(
        "test", daemons=(*running, job, TEMPLATE.replace(name="web", start=ON_DEMAND))
    )
    states = {each.name: Up(run=1, since=0, spawns=1, pid=100) for each in running}
    states |= {"job": Down(), "web": Down()}
    state = master.MasterState(phase=master.RUNNING, active_count=others)
    if booting:
        states[running[-1].name] = Starting(run=1, since=0, spawns=1, first_attempt=True)
        state = master.MasterState(tasks=("started",), pending_starts=1, due=("job",))
    master.step(spec, state, event, states, 1)  # builds the index
    lines = 0

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        master.step(spec, state, event, states, 1)
    finally:
        sys.settrace(previous)
    return lines


@pytest.mark.parametrize(
    "event",
    [
        events.StartTriggered(("job",)),
        events.StartTriggered(("web",)),
        events.DaemonFinished("job", False, 0),
        events.DaemonFinished("job", True, 256),
        events.DaemonDown("web"),
        events.AwaitDependencies("job"),
        events.ControlCommand("start", ("job",), "test"),
        events.ControlCommand("stop", ("d0",), "test"),
        events.ControlCommand("restart", ("d0",), "test"),
    ],
    ids=repr,
)
def test_event_does_not_visit_other_daemons(event):
    assert count_lines(event, 1000) < count_lines(event, 10) + 500


def test_due_job_does_not_make_startup_quadratic():
    event = events.DaemonStateChanged()
    assert count_lines(event, 1000, booting=True) < count_lines(event, 10, booting=True) + 500
