"""The work for an event about one daemon does not depend on the number of other daemons.

Other work grows no faster than the number of daemons.
"""

from __future__ import annotations

import sys

import pytest

from lowsuper.core import events, master
from lowsuper.core.daemon import Down, Starting, Up
from lowsuper.core.daemon_table import DaemonTable
from lowsuper.core.master.dependencies import find_unmet
from lowsuper.core.master.deploy import rollout
from lowsuper.core.master.pending import find_waiting
from lowsuper.core.master.states import Rollout
from lowsuper.core.master.tickets import Ticket, Tickets
from lowsuper.core.master.verdicts import Goal
from lowsuper.core.reload.changes import find_changed_fields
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
    return trace_lines(lambda: master.step(spec, state, event, states, 1))


def trace_lines(call) -> int:
    """Return the number of Python lines that a call executes when it is repeated."""
    call()  # builds the index
    lines = 0

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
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


def make_chain(length: int, last_state):
    """Return daemons that each wait for the next one, and the state of a master with them."""
    names = [f"d{number}" for number in range(length)]
    chain = [TEMPLATE.replace(name=x, requires=(f"d{n + 1}",)) for n, x in enumerate(names)]
    spec = MasterSpec("test", daemons=(*chain, TEMPLATE.replace(name=f"d{length}")))
    states = dict.fromkeys(names, Down()) | {f"d{length}": last_state}
    waiting = frozenset(names)
    state = master.MasterState(phase=master.RUNNING).with_order(waiting=waiting, blocked=waiting)
    return spec, state, states


@pytest.mark.parametrize("last_state", [Down(), Starting(run=1, since=0, spawns=1)], ids=repr)
def test_waiting_chain_is_walked_once(last_state):
    def measure(length):
        spec, state, states = make_chain(length, last_state)
        return trace_lines(lambda: find_unmet(spec, state, state.order.waiting, states))

    assert measure(100) < 15 * measure(10)


def test_query_about_one_daemon_during_startup_visits_no_other():
    def measure(length):
        spec, state, _ = make_chain(length, Down())
        booting = state.replace(phase=master.BOOTING)
        return trace_lines(lambda: find_waiting(spec, booting, ("d1",)))

    assert measure(100) == measure(10)


def test_step_of_a_long_start_does_not_judge_the_waiting_daemons():
    def measure(length):
        spec, state, states = make_chain(length, Starting(run=1, since=0, spawns=1))
        tickets = Tickets()
        tickets.add("1", Ticket({name: Goal("start") for name in states}))

        def step():
            tickets.on_changed(f"d{length}")
            assert tickets.settle(spec, state, states) == []

        return trace_lines(step)

    lines_per_daemon = (measure(110) - measure(10)) / 100
    assert lines_per_daemon < 10


def test_many_rollouts_move_on_in_several_steps():
    names = [f"d{number}" for number in range(200)]
    spec = MasterSpec("test", daemons=tuple(TEMPLATE.replace(name=name) for name in names))
    states = dict.fromkeys(names, Up(run=1, since=0, spawns=1, pid=100))
    rollouts = tuple(Rollout((name,), ()) for name in names)
    state = master.MasterState(phase=master.RUNNING).with_deployment(rollouts=rollouts)
    state, _ = rollout.advance(spec, state, states, 1, may_replace=True)
    assert 0 < len(state.deployment.queued) < len(names)
    assert state.delayed, "a timer continues with the others"


def test_changed_daemon_is_compared_once_by_a_refresh():
    old = TEMPLATE.replace(name="web")
    new = old.replace(chdir="/srv")
    table = DaemonTable(MasterSpec("test", daemons=(old,)))
    table.states["web"] = Up(run=1, since=0, spawns=1, pid=100)
    table.install(MasterSpec("test", daemons=(new,)))
    comparison = trace_lines(lambda: find_changed_fields(old, new))
    assert trace_lines(lambda: table.refresh("web")) < 2 * comparison
    assert table.specs["web"] is old
