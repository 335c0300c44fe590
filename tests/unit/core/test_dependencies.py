"""Dependency ordering, above all in large, dense graphs."""

from __future__ import annotations

import time

import pytest

from lowsuper.core.events import Boot, Dispatch, SignalReceived, Start
from lowsuper.core.master import ENDED, RUNNING, MasterState
from lowsuper.core.master.dependencies import Availability
from tests.support.pure.config_world import load_text
from tests.support.pure.master_play import Play, config, daemon

COUNT = 400
MOST = 2.0  # CPU seconds for all operations on a group; ten times the usual cost


def run(action, names):
    """Process each daemon in turn; return the daemons that the last step dispatched to."""
    began = time.process_time()
    for name in names:
        done = action(name)
        # Check at every step: a superlinear algorithm would take minutes to finish.
        assert time.process_time() - began < MOST, f"look for a loop over all daemons, at {name}"
    return [action for action in done if isinstance(action, Dispatch)]


@pytest.mark.parametrize("key", ["wants", "requires", "after"])
def test_dependencies_between_large_groups_are_fast(key):
    first = [f"a{number}" for number in range(COUNT)]
    second = [f"b{number}" for number in range(COUNT)]
    waiting = [daemon(name, **{key: tuple(first)}) for name in second]
    play = Play(config(*waiting, *map(daemon, first)))
    assert run(play.step, [Boot()]) == [Dispatch(name, Start()) for name in first]
    assert run(play.settle, first) == [Dispatch(name, Start()) for name in second]
    run(play.settle, second)
    assert play.state.phase == RUNNING
    # The daemons stop in reverse order.
    assert len(run(play.step, [SignalReceived(15)])) == COUNT
    assert len(run(play.down, second)) == COUNT
    run(play.down, first)
    assert play.state.phase == ENDED


@pytest.mark.parametrize(("pinned", "must_wait"), [((), True), (("web",), False)])
def test_spared_daemon_waits_for_a_running_oneshot_unless_it_is_pinned(pinned, must_wait):
    migrate = "[daemon:migrate]\ncommand = migrate\ntype = oneshot\n"
    spec = load_text(f"{migrate}[daemon:web]\ncommand = web\nrequires = migrate\n")
    state = MasterState(phase=RUNNING).with_order(starting=frozenset({"migrate"}))
    state = state.with_deployment(spared=frozenset({"web"}), pinned=frozenset(pinned))
    assert Availability(spec, state, {}).hinders("web", "migrate") == must_wait
