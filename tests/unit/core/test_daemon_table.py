"""Every pair of daemon state and event is either handled or explicitly ignored."""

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
from lowsuper.core.daemon.event_table import STATES_BY_EVENT
from lowsuper.core.daemon.states import DOWN, PIDFILE_RECHECK, PIDFILE_SUSPECT, RESTART
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin, ProbeSpec

RUN, NOW = 3, 100 * SECOND
PLAIN = DaemonSpec("d", Command("d", ("d",)), ConfigOrigin("f", 1, "", ""), stop_timeout=SECOND)
SPECS = (PLAIN, PLAIN.replace(pidfile="/p"), PLAIN.replace(health=ProbeSpec("tcp", "localhost:1")))
FAILED = events.SpawnFailed(RUN, "chdir", 2, "/srv", cloned=True)
UP = Up(RUN, NOW, spawns=1, pid=7)
STOPPING = Stopping(RUN, since=NOW, deadline=NOW, started_at=NOW, spawns=1, pid=7, then=DOWN)
AWAITING = AwaitingPidfile(RUN, since=NOW, deadline=NOW, started_at=NOW, spawns=1, pid=7)

STATES = (
    Down(RUN),
    CheckingPidfile(RUN, spawns=1),
    CheckingPidfile(RUN, spawns=1, locked=True),
    CheckingPidfile(RUN, spawns=0, stop_reason="no lord"),
    Starting(RUN, NOW, spawns=2),
    Starting(RUN, NOW, spawns=2, command="pre_start"),
    STOPPING.replace(pid=0, command="pre_start"),
    SpawnAborted(RUN, NOW, spawns=2, failure=FAILED),
    SpawnAborted(RUN, NOW, spawns=1, failure=FAILED, main_exited=True),
    AWAITING,
    AWAITING.replace(main_lost=True, exited=True),
    UP,
    UP.replace(ready=False),
    UP.replace(background=True),
    UP.replace(pidfile_state=PIDFILE_SUSPECT),
    UP.replace(pidfile_state=PIDFILE_RECHECK),
    STOPPING.replace(then=RESTART),
    STOPPING.replace(main_exited=True),
    Backoff(RUN, spawns=1, until=NOW),
    Backoff(RUN, spawns=1, until=NOW, awaits_dependencies=True),
    Finished(RUN, "failed", 256),
)
EVENTS = (
    events.Start(),
    events.Stop(),
    events.Reload(),
    events.Kill(),
    events.SkipDelay(),
    events.DependenciesReady(),
    events.Restart(),
    events.Terminate(),
    events.StopIfRunning("no lord"),
    events.ResetFailures(),
    events.Ready(RUN),
    events.NotReady(RUN, "nobody listens"),
    events.HealthCheckResult(RUN, "nobody listens"),
    events.PolicyChanged(),
    events.PolicyChanged(PLAIN.replace(stop_timeout=2 * SECOND, backoff=(NOW, NOW))),
    events.CheckHealth(0),
    events.WatchdogMissed(RUN, SECOND),
    events.TimerExpired(RUN),
    events.ExecOk(RUN, 8, 0, 0, "cgroup"),
    FAILED,
    FAILED.replace(cloned=False),
    events.Exited(RUN, 256, has_processes=False),
    events.KillDomainEmpty(RUN),
    events.PidfileChanged(),
    events.ProcessFound(RUN, 8, 0, 0, "cgroup", NOW, "why"),
    events.ProcessNotFound(RUN, "no pidfile", has_processes=False, should_log=False),
    events.LookupFailed(RUN, "no such device"),
    events.PidfileWriteFailed(RUN, "read-only"),
    events.PidfileLocked(RUN, "another"),
    events.PidfileUnlocked(RUN),
    events.Reaped(RUN, 256),
    events.CommandsFinished(RUN, "pre_start"),
)


def find_acting():
    """Return the pairs of classes for which some values have an effect."""
    return {
        (type(state), type(event))
        for spec, state, event in product(SPECS, STATES, EVENTS)
        if step(spec, state, event, NOW) != (state, ())
    }


def test_every_state_and_event_is_tried():
    assert {type(state) for state in STATES} == set(get_args(daemon.State))
    assert {type(event) for event in EVENTS} == set(get_args(events.DaemonEvent))


def test_table_has_a_row_for_every_event():
    assert STATES_BY_EVENT.keys() == set(get_args(events.DaemonEvent))
    assert all(STATES_BY_EVENT.values()), "an event that no state heeds"


def test_table_lists_exactly_the_pairs_with_an_effect():
    assert find_acting() == {
        (state, event) for event, row in STATES_BY_EVENT.items() for state in row
    }


def test_table_excludes_no_handled_pair(monkeypatch):
    acting = find_acting()
    for event in STATES_BY_EVENT:
        monkeypatch.setitem(STATES_BY_EVENT, event, get_args(daemon.State))
    assert find_acting() == acting


@pytest.mark.parametrize("run", [RUN - 1, RUN + 1])
def test_event_of_another_run_changes_nothing(run):
    late = [event.replace(run=run) for event in EVENTS if hasattr(event, "run")]
    for spec, state, event in product(SPECS, STATES, late):
        assert step(spec, state, event, NOW) == (state, ())
