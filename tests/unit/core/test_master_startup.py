"""The master's state machine: the startup, and the order of dependencies."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon import Backoff, CheckingPidfile, Down, Finished, Starting
from lowsuper.core.events import (
    AnnounceReady,
    AwaitDependencies,
    Boot,
    ControlCommand,
    DaemonFinished,
    DaemonStateChanged,
    DependenciesReady,
    Dispatch,
    DropPrivileges,
    HookFinished,
    Log,
    RunHook,
    Start,
    StartOutcome,
    Terminate,
    WritePidfiles,
)
from lowsuper.core.master import BOOTING, RUNNING, find_waiting
from lowsuper.core.report.log_events import DependencyUnavailable, StartupCompleted
from tests.support.pure.actions import acts, notes
from tests.support.pure.master_play import BACKOFF, SMART, UP, Play, ask, config, daemon, hook


def test_boot_runs_everything_in_order():
    hooks = [
        hook(phase, phase)
        for phase in ("as-user-atexit", "as-user", "as-root", "in-jail", "pre-jail", "asap")
    ]
    play = Play(config(daemon("a"), daemon("b"), hooks=tuple(hooks), user="www"))
    done = acts(play.step(Boot()))
    for index in (5, 4, 3, 2, 1):
        assert done[-1] == RunHook(play.spec.hooks[index])
        done += acts(play.step(HookFinished(0)))
    done += acts(play.settle("a", "b"))
    assert done == [
        RunHook(play.spec.hooks[5]),
        RunHook(play.spec.hooks[4]),
        RunHook(play.spec.hooks[3]),
        WritePidfiles(dropped=False),
        RunHook(play.spec.hooks[2]),
        DropPrivileges(),
        WritePidfiles(dropped=True),
        RunHook(play.spec.hooks[1]),
        Dispatch("a", Start()),
        Dispatch("b", Start()),
        AnnounceReady(),
    ]


def test_pending_start_waits_from_the_beginning():
    play = Play(config(daemon("a"), daemon("b"), daemon("c"), hooks=(hook("as-root"),)))
    play.step(Boot())
    assert find_waiting(play.spec, play.state, play.daemons) == {"a", "b", "c"}
    play.step(ControlCommand("stop", ("b",), "uid 0"))
    assert find_waiting(play.spec, play.state, play.daemons) == {"a", "c"}
    play.step(HookFinished(0))
    play.settle("a", "c")
    assert play.state.phase == RUNNING
    assert find_waiting(play.spec, play.state, play.daemons) == frozenset()


@pytest.mark.parametrize(
    ("fields", "drops"),
    [
        ({}, False),
        ({"user": "www"}, True),
        ({"group": "www"}, True),
        ({"user": "www", "master_as_root": True}, False),
    ],
)
def test_boot_drops_privileges_only_if_configured(fields, drops):
    play = Play(config(**fields))
    assert (DropPrivileges() in play.step(Boot())) == drops
    assert play.state.dropped == drops


def test_boot_logs_the_number_of_failed_starts():
    play = Play(config(daemon("a"), daemon("b")))
    play.step(Boot())
    play.now = 5
    assert play.settle("a", ok=False) == []
    assert notes(play.settle("b")) == [StartupCompleted(2, 1, 5)]


def test_only_the_first_start_outcome_counts():
    play = Play(config(daemon("a"), daemon("b")))
    play.step(Boot())
    play.step(StartOutcome("a", ok=True, first=True))
    assert play.step(StartOutcome("a", ok=True, first=False)) == []
    assert play.state.phase == BOOTING


def test_exited_daemon_waits_for_its_dependencies():
    needs = daemon("c", requires=("a",), wants=("b",))
    play = Play(config(daemon("a"), daemon("b"), needs)).boot()
    waits = Backoff(run=1, spawns=0, until=0, awaits_dependencies=True)
    play.daemons |= {"a": BACKOFF, "c": waits}
    assert play.step(AwaitDependencies("c")) == []
    play.daemons |= {"a": UP, "b": UP.replace(ready=False)}
    assert play.step(DaemonStateChanged()) == []
    play.daemons["b"] = BACKOFF  # one failed attempt ends the wait
    assert play.step(DaemonStateChanged()) == [Dispatch("c", DependenciesReady())]
    assert play.step(DaemonStateChanged()) == []


@pytest.mark.parametrize("key", ["after", "requires"])
def test_dependent_starts_when_its_dependency_is_ready(key):
    play = Play(config(daemon("b", **{key: ("a",)}), daemon("a"), daemon("c", after=("b",))))
    assert [action.name for action in play.step(Boot()) if isinstance(action, Dispatch)] == ["a"]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.settle("b") == [Dispatch("c", Start())]
    assert notes(play.settle("c")) == [StartupCompleted(3, 0, 0)]
    assert play.state.active_count == 3


def test_dependent_waits_until_a_failed_dependency_recovers():
    play = Play(config(daemon("a"), daemon("b", requires=("a",)), daemon("c", after=("b",))))
    play.step(Boot())
    assert notes(play.settle("a", ok=False)) == []  # c has to wait for the outcome of b
    play.daemons["a"] = UP
    assert play.step(StartOutcome("a", ok=True, first=False)) == [Dispatch("b", Start())]


def test_ready_does_not_wait_for_dependents_of_a_daemon_that_failed():
    play = Play(config(daemon("a"), daemon("b", requires=("a",))))
    play.step(Boot())
    assert notes(play.settle("a", ok=False)) == [StartupCompleted(2, 2, 0)]
    play.daemons["a"] = UP
    assert play.step(StartOutcome("a", ok=True, first=False)) == [Dispatch("b", Start())]
    assert (play.state.pending_starts, play.state.order.blocked) == (1, set())


@pytest.mark.parametrize("key", ["after", "wants"])
def test_dependent_starts_if_an_optional_dependency_fails(key):
    play = Play(config(daemon("a"), daemon("b", **{key: ("a",)})))
    play.step(Boot())
    assert play.settle("a", ok=False) == [Dispatch("b", Start())]


@pytest.mark.parametrize(
    "state", [UP.replace(ready=False), Starting(run=1, since=0, spawns=1), Down(1)]
)
def test_dependent_waits_for_all_dependencies(state):
    play = Play(config(daemon("a"), daemon("x"), daemon("b", requires=("a", "x"))))
    play.step(Boot())
    play.daemons["x"] = state
    assert play.settle("a") == []


def test_dependents_of_a_failed_daemon_are_stopped_or_not_started():
    chain = (daemon("a"), daemon("b", requires=("a",)), daemon("c", requires=("b",)))
    play = Play(config(*chain)).boot()
    play.daemons["a"] = Finished(1, "failed", 256)
    done = play.step(DaemonFinished("a", failed=True, status=256))
    assert notes(done) == [
        DependencyUnavailable("b", "a", True),
        DependencyUnavailable("c", "a", True),
    ]
    assert acts(done) == [Dispatch("c", Terminate())]
    assert play.down("c") == [Dispatch("b", Terminate())]
    wait = [DependencyUnavailable("b", "a", False), DependencyUnavailable("c", "b", False)]
    assert play.down("b") == [Log(note) for note in wait]
    assert play.state.active_count == 0
    assert play.state.phase == RUNNING
    # The dependents start again with the daemon.
    assert ask(play, "start", "a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]
    assert play.settle("b") == [Dispatch("c", Start())]
    assert play.settle("c") == []
    assert play.state == Play(play.spec).boot().state


def test_failure_before_readiness_blocks_dependents():
    play = Play(config(daemon("a"), daemon("b", requires=("a",))))
    play.step(Boot())
    assert notes(play.settle("a", ok=False)) == [StartupCompleted(2, 2, 0)]
    play.daemons["a"] = Finished(1, "failed", None)
    done = play.step(DaemonFinished("a", failed=True, status=None))
    assert notes(done) == [DependencyUnavailable("b", "a", False)]
    assert (play.state.order.waiting, play.state.active_count) == ({"b"}, 0)
    assert ask(play, "start", "a") == [Dispatch("a", Start())]
    assert play.settle("a") == [Dispatch("b", Start())]


def test_completed_oneshot_starts_its_dependents():
    play = Play(config(daemon("a", kind="oneshot"), daemon("b", requires=("a",))))
    play.step(Boot())
    play.daemons["a"] = Finished(1, "done", 0)
    assert play.step(StartOutcome("a", ok=True, first=True)) == [Dispatch("b", Start())]
    assert play.step(DaemonFinished("a", failed=False, status=0)) == []
    assert play.state.active_count == 1


def test_ready_waits_for_the_pidfile_of_a_smart_daemon():
    play = Play(config(daemon("a"), SMART, daemon("b", after=("s",))))
    play.step(Boot())
    assert acts(play.settle("a")) == []
    assert play.state.phase == BOOTING
    assert acts(play.settle("s")) == [Dispatch("b", Start())]
    assert AnnounceReady() in play.settle("b")


def test_ready_does_not_wait_for_a_locked_pidfile():
    play = Play(config(SMART))
    play.step(Boot())
    play.daemons["s"] = CheckingPidfile(run=1, spawns=0, locked=True)
    done = play.step(StartOutcome("s", ok=False, first=True))
    assert notes(done) == [StartupCompleted(1, 1, 0)]
