"""Record serialization and its compatibility between releases."""

from __future__ import annotations

import json

import pytest

from lowsuper.core import daemon, master
from lowsuper.core.base.serialize import (
    IncompatibleStateError,
    SharedValues,
    from_plain,
    load_shared,
    to_plain,
)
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
)
from lowsuper.core.events import SpawnFailed
from lowsuper.core.master import MasterState
from lowsuper.core.master.states import DRAIN, FINISH, Ordering
from lowsuper.core.spec.hook import Exec, Hook
from lowsuper.core.spec.values import Command, ConfigOrigin

PARTS = {"SpawnFailed", "Hook", "Exec", "Command", "Origin", "Ordering"}
CLASSES = {
    each.wire_name: each
    for each in (*daemon.STATES, MasterState, Ordering, Hook, Exec, Command, ConfigOrigin)
}
HOOK = Hook(
    "touch", Exec(Command("x", ("x",))), ConfigOrigin("f", 1, "touch-exec", "/f x"), path="/f"
)
FAILURE = SpawnFailed(3, "chdir", 2, "/srv\udce9", cloned=True)
UP = Up(run=1, since=2, spawns=3, pid=4)
STOPPING = Stopping(run=1, since=2, deadline=3, started_at=4, spawns=5, pid=6, then="again")
AWAITING = AwaitingPidfile(run=1, since=2, deadline=3, started_at=4, spawns=5, pid=6)
VALUES = [
    Down(),
    CheckingPidfile(run=1, spawns=2, first_attempt=True, locked=True),
    Starting(run=1, since=2, spawns=3, first_attempt=True),
    AWAITING.replace(main_lost=True, status=9, detail="the pidfile /x\udce9 is empty"),
    SpawnAborted(run=1, since=2, spawns=3, failure=FAILURE),
    UP.replace(ready=False),
    STOPPING.replace(main_exited=True, status=None),
    Backoff(run=1, spawns=2, until=1 << 62),
    Finished(3, "failed", 256),
    MasterState(phase=master.STOPPING, tasks=(DRAIN, HOOK, FINISH)).with_order(
        waiting=frozenset(("class",))
    ),
    (MasterState(), (("a", Down(1)), ("class", UP))),
    (),
    None,
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_value_round_trips_through_json(value):
    again = from_plain(json.loads(json.dumps(to_plain(value))), CLASSES)
    assert again == value
    assert repr(again) == repr(value)


def test_values_has_every_state_class():
    assert {getattr(value, "wire_name", None) for value in VALUES} | PARTS >= CLASSES.keys()


def test_later_release_with_more_fields_reads_older_records():
    assert "ready" not in to_plain(UP)
    assert from_plain({"class": "Up", "run": 1, "since": 2, "spawns": 3, "pid": 4}, CLASSES).ready


@pytest.mark.parametrize(
    ("plain", "reason"),
    [
        ({"class": "Nobody"}, "unknown record type Nobody"),
        ({"class": ["Down"]}, "unknown record type"),
        ({"run": 1}, "unknown record type None"),
        ({"class": "Down", "more": 2}, "unknown field more in Down"),
        ([[{"class": "Nobody"}]], "unknown record type Nobody"),
        ({"class": "Up", "run": 1}, "Up requires the field"),
    ],
)
def test_unknown_data_is_refused(plain, reason):
    with pytest.raises(IncompatibleStateError, match=reason):
        from_plain(plain, CLASSES)


@pytest.mark.parametrize("value", [1.5, b"x", [1], {"a": 1}, {1}])
def test_unsupported_value_is_refused(value):
    with pytest.raises(TypeError, match="cannot serialize"):
        to_plain(value)


def test_large_value_is_stored_and_restored_once():
    argv = tuple(f"argument-{number}" for number in range(100))
    commands = tuple(Command(str(number), argv) for number in range(100))
    shared = SharedValues()
    text = json.dumps([to_plain(commands, shared), shared.table])
    assert text.count('"argument-7"') == 1
    plain, table = json.loads(text)
    restored = from_plain(plain, CLASSES, load_shared(table, CLASSES))
    assert restored == commands
    assert restored[0].argv is restored[1].argv
