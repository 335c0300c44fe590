"""Conditions under which a master may re-execute itself."""

from __future__ import annotations

import json

import pytest

from lowsuper.core.base.serialize import from_plain, to_plain
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import (
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Down,
    Starting,
    Stopping,
    Up,
)
from lowsuper.core.daemon.running import needs_probe
from lowsuper.core.events import (
    Exited,
    KillDomainEmpty,
    LookupFailed,
    ProcessFound,
    ProcessNotFound,
)
from lowsuper.core.master import RELOADING, RUNNING, MasterState
from lowsuper.core.reexec import busy_reason, catch_up, watchdog_risk
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin, ProbeSpec, Secret

PLAIN = DaemonSpec("web", Command("web", ("web",)), ConfigOrigin("f", 1, "command", "web"))
SMART = PLAIN.replace(pidfile="/run/web.pid")
BY_PIPE = PLAIN.replace(ready=ProbeSpec("fd", "3"))
CALM = MasterState(phase=RUNNING)
FOUND = ProcessFound(1, 4, 0, 0, "cgroup", 0, "")
CHECKING = CheckingPidfile(run=1, spawns=2)
STARTING = Starting(run=1, since=2, spawns=3)
AWAITING = AwaitingPidfile(run=1, since=2, deadline=3, started_at=4, spawns=5, pid=6)
UP = Up(run=1, since=2, spawns=3, pid=4)
STOPPING = Stopping(run=1, since=2, deadline=3, started_at=4, spawns=5, pid=6, then="down")


@pytest.mark.parametrize(
    ("spec", "state", "goes_over"),
    [
        (PLAIN, Down(), True),
        (PLAIN, STARTING, True),
        (SMART, STARTING, False),
        (PLAIN, STOPPING, True),
        (SMART, STOPPING, False),
        (SMART, AWAITING, True),
        (SMART, CHECKING, False),
        (SMART, CHECKING.replace(locked=True), True),
        (SMART, UP, True),
        (BY_PIPE, UP.replace(ready=False), True),
        (BY_PIPE, UP, True),
        (PLAIN, Backoff(run=1, spawns=2, until=3), True),
    ],
)
def test_reexec_waits_for_operations_in_progress(spec, state, goes_over):
    found = busy_reason(CALM, {"web": spec}, {"web": state})
    assert found == ("" if goes_over else "web is starting or stopping")


@pytest.mark.parametrize(
    "state",
    [CALM.replace(phase=RELOADING), CALM.with_reload(loading=True), CALM.replace(hook=object())],
)
def test_busy_master_finishes_its_operation_first(state):
    assert "reloading" in busy_reason(state, {}, {})


def test_probe_resumes_only_for_a_running_daemon_that_is_not_ready():
    unready = UP.replace(ready=False)
    assert needs_probe(BY_PIPE, unready)
    assert not any(needs_probe(BY_PIPE, state) for state in (UP, STARTING))
    assert needs_probe(BY_PIPE.replace(kind="oneshot"), unready)  # a smoke test


def test_legion_secret_is_handed_over():
    (secret,) = from_plain(json.loads(json.dumps(to_plain((Secret("caf\udce9"),)))), {})
    assert secret == Secret("caf\udce9")
    assert secret not in (Secret("other"), "caf\udce9")


@pytest.mark.parametrize(
    ("took", "watchdog", "is_risky"),
    [(1, 30, False), (15, 30, True), (40, 30, True), (40, 0, False)],
)
def test_hardware_watchdog_does_not_expire_during_reexec(took, watchdog, is_risky):
    assert bool(watchdog_risk(took * SECOND, watchdog * SECOND)) == is_risky


@pytest.mark.parametrize(
    ("state", "result", "left", "event"),
    [
        (UP, ProcessNotFound(1, "", True, False), True, Exited(1, 9, True)),
        (UP, LookupFailed(1, ""), True, Exited(1, 9, False)),
        (
            AWAITING.replace(exited=True),
            ProcessNotFound(1, "", False, False),
            False,
            KillDomainEmpty(1),
        ),
        (AWAITING, LookupFailed(1, ""), False, Exited(1, 9, False)),
        (UP, FOUND, True, FOUND),
        (CHECKING.replace(locked=True), LookupFailed(1, ""), False, LookupFailed(1, "")),
    ],
)
def test_smart_daemon_that_is_not_found_again(state, result, left, event):
    assert catch_up(state, result, 9, has_processes=left) == event
