"""State machine of `run FILE -- COMMAND`."""

from __future__ import annotations

import itertools

import pytest

from lowsuper.session.state_machine import (
    ENDED,
    RUNNING,
    STOPPING,
    AllDaemonsReady,
    CleanupFinished,
    CommandExited,
    DaemonFailed,
    ExitRunner,
    KillLeftovers,
    MasterExited,
    MasterStopping,
    PrintMessage,
    RunCommand,
    RunnerState,
    SetStopTimer,
    SignalCommand,
    SignalReceived,
    StartupFailed,
    StopMaster,
    StopTimedOut,
    step,
)

HUP, INT, QUIT, KILL, TERM = 1, 2, 3, 9, 15


def play(*events, strict=False):
    """Return the state after these events, and the actions other than log messages."""
    state, done = RunnerState(), []
    for event in events:
        state, actions = step(state, event, strict=strict)
        done += [action for action in actions if not isinstance(action, PrintMessage)]
    return state, done


def code_of(*events, strict=False):
    state, done = play(*events, strict=strict)
    assert state.phase == ENDED, state
    assert done[-1] == ExitRunner(done[-1].code)
    return done[-1].code


END = (MasterExited(0), CleanupFinished(True))


def test_command_runs_between_ready_and_stop():
    _, done = play(AllDaemonsReady(), CommandExited(3), *END)
    assert done == [RunCommand(), StopMaster(), KillLeftovers(), ExitRunner(3)]


@pytest.mark.parametrize(
    ("events", "code"),
    [
        ((AllDaemonsReady(), CommandExited(0), *END), 0),
        ((AllDaemonsReady(), CommandExited(137), *END), 137),
        ((StartupFailed(), *END), 125),
        ((MasterStopping(), MasterExited(0), CleanupFinished(True)), 125),
        ((MasterExited(78), CleanupFinished(True)), 78),
        ((MasterExited(1), CleanupFinished(True)), 125),
        ((SignalReceived(TERM), *END), 143),
        ((SignalReceived(INT), *END), 130),
        ((AllDaemonsReady(), CommandExited(0), MasterExited(125), CleanupFinished(True)), 125),
        ((AllDaemonsReady(), CommandExited(0), MasterExited(137), CleanupFinished(True)), 125),
        ((AllDaemonsReady(), CommandExited(0), MasterExited(0), CleanupFinished(False)), 125),
        (
            (
                AllDaemonsReady(),
                MasterStopping(),
                MasterExited(3),
                CommandExited(0),
                CleanupFinished(True),
            ),
            0,
        ),
        ((AllDaemonsReady(), MasterExited(137), CommandExited(143), CleanupFinished(True)), 125),
        ((AllDaemonsReady(), DaemonFailed("a"), CommandExited(4), *END), 4),
    ],
)
def test_exit_code(events, code):
    assert code_of(*events) == code


@pytest.mark.parametrize("event", [DaemonFailed("a"), MasterStopping(), MasterExited(0)])
def test_strict_terminates_the_command(event):
    state, done = play(AllDaemonsReady(), event, strict=True)
    assert (state.phase, state.code) == (RUNNING, 125)
    assert done[1] == SignalCommand(TERM)
    assert isinstance(done[2], SetStopTimer)
    _, actions = step(state, StopTimedOut(), strict=True)
    assert actions[-1] == SignalCommand(KILL)


@pytest.mark.parametrize(
    ("strict", "ending", "code"),
    [
        (True, [CommandExited(0)], 125),
        (True, [CommandExited(3)], 3),
        (True, [SignalReceived(TERM), CommandExited(0)], 0),
        (False, [CommandExited(0)], 0),
    ],
)
def test_strict_counts_a_failure_that_the_command_has_overtaken(strict, ending, code):
    assert code_of(AllDaemonsReady(), *ending, DaemonFailed("a"), *END, strict=strict) == code


def test_first_signal_is_forwarded_and_the_second_kills_everything():
    state, done = play(AllDaemonsReady(), SignalReceived(TERM))
    assert done[1:] == [SignalCommand(TERM)]
    assert state.phase == RUNNING
    _, actions = step(state, SignalReceived(TERM), strict=False)
    assert actions[1:] == (SignalCommand(KILL), StopMaster(now=True))


def test_other_signals_are_only_forwarded():
    state, done = play(AllDaemonsReady(), *[SignalReceived(QUIT)] * 3)
    assert done[1:] == [SignalCommand(QUIT)] * 3
    assert state.signals == 0


@pytest.mark.parametrize(("signal", "now"), [(INT, True), (TERM, False), (HUP, False)])
def test_only_sigint_escalates_a_shutdown_immediately(signal, now):
    state, done = play(AllDaemonsReady(), CommandExited(0), SignalReceived(signal))
    assert state.phase == STOPPING
    assert (StopMaster(now=True) in done) is now
    _, actions = step(state, SignalReceived(signal), strict=False)
    assert actions == (StopMaster(now=True),)


def test_repeated_readiness_runs_the_command_once():
    _, done = play(AllDaemonsReady(), AllDaemonsReady(), CommandExited(0), AllDaemonsReady(), *END)
    assert done.count(RunCommand()) == 1


EVENTS = (
    *(
        AllDaemonsReady(),
        StartupFailed(),
        DaemonFailed("a"),
        MasterStopping(),
        MasterExited(0),
        MasterExited(125),
    ),
    *(
        CommandExited(5),
        SignalReceived(TERM),
        SignalReceived(INT),
        StopTimedOut(),
        CleanupFinished(True),
    ),
)


def test_any_order_of_events_runs_stops_and_finishes_at_most_once():
    for strict, events in itertools.product((False, True), itertools.product(EVENTS, repeat=4)):
        _, done = play(*events, strict=strict)
        assert done.count(RunCommand()) <= 1
        assert done.count(StopMaster()) <= 1
        assert sum(isinstance(action, ExitRunner) for action in done) <= 1
