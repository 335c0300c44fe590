"""When the daemons of an enclosing run may be reused."""

from __future__ import annotations

import os
from contextlib import closing
from types import SimpleNamespace

import pytest

from lowsuper.client.connection import ClientError
from lowsuper.client.daemon import Daemon
from lowsuper.client.enclosing import (
    EnclosingRun,
    explain_changes,
    is_awaiting,
    is_returning,
    list_outdated,
    outlasts,
)
from lowsuper.control.discovery import RUN_MASTER_VARIABLE
from lowsuper.core.base.units import SECOND
from lowsuper.core.master.states import FileChanges
from lowsuper.core.master.watched_files import may_restart
from lowsuper.session import values
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

UNCHANGED = {"added": [], "removed": [], "changed": {}, "master": []}


@pytest.mark.parametrize(
    ("changes", "is_outdated", "remedy"),
    [
        ({}, False, ""),
        ({}, True, "renew"),
        ({"master": ["exports"], "changed": {"a": ["command"]}}, False, "renew"),
        ({"master": ["hooks"]}, False, "renew"),
        ({"changed": {"a": ["dotenv"]}}, False, "renew"),
        ({"changed": {"a": ["command"]}}, False, "apply"),
        ({"added": ["a"]}, False, "apply"),
        ({"removed": ["a"]}, False, "apply"),
    ],
)
def test_apply_is_advised_only_if_it_suffices(changes, is_outdated, remedy):
    text = explain_changes(UNCHANGED | changes, "renew", is_outdated=is_outdated)
    assert text.rpartition(" ")[2] == remedy


@pytest.mark.parametrize("value", ["", "nonsense", "1:none", "1:/nonexistent/a.sock"])
def test_missing_run_is_refused(monkeypatch, value):
    monkeypatch.setenv(RUN_MASTER_VARIABLE, value)
    with pytest.raises(ClientError, match="enclosing run"):
        EnclosingRun("services.ini")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"name": "web"}, []),
        ({"name": "api"}, ["api"]),
        ({"name": "api", "state": "stopping"}, []),
        ({"name": "web~1"}, ["web"]),
        ({"name": "job~1", "type": "oneshot"}, []),
        ({"name": "web-2", "rollout": "queued"}, ["web-2"]),
        ({"name": "web-1", "rollout": "active"}, []),
    ],
)
def test_processes_that_may_have_the_old_code(fields, expected):
    assert list_outdated([Daemon({"state": "ready"} | fields)], ["api"]) == expected


@pytest.mark.parametrize(
    ("rollout", "until", "expected"),
    [("active", 11, True), ("active", 9, False), (None, 11, False), ("failed", 11, True)],
)
def test_trial_is_not_awaited_in_vain(rollout, until, expected):
    assert outlasts(Daemon({"rollout": rollout, "min_uptime_until": until}), 10) == expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"state": "starting"}, True),
        ({"state": "waiting"}, True),
        ({"state": "waiting", "blocked_by": ["db"]}, False),
        ({"state": "ready", "ready": True}, False),
        ({"state": "backoff"}, False),
        ({"state": "stopped"}, False),
    ],
)
def test_restart_is_awaited_until_it_has_a_result(fields, expected):
    assert is_returning(Daemon(fields)) == expected


@pytest.mark.parametrize(
    ("instance", "touched", "expected"),
    [
        ({}, None, False),
        ({"touched": 1.0}, 1.0, True),
        ({"touched": 2.0}, 1.0, False),
        ({"touched": 2.0}, None, False),
        ({"reloading": True}, 1.0, True),
    ],
)
def test_only_the_first_change_and_its_reload_are_awaited(instance, touched, expected):
    assert is_awaiting(instance, touched) == expected


def test_values_stay_those_of_the_command(monkeypatch):
    monkeypatch.setattr(values.proc, "stat", lambda _: SimpleNamespace(ppid=os.getpid()))
    with closing(values.ValuesFile()) as file:
        file.add_variable("A", "é\udcff\n")
        file.set_checksum("1")
        file.publish()
        file.add_variable("A", "later")
        for checksum in "21":
            file.set_checksum(checksum)
            assert values.read_values(0)["is_outdated"] == (checksum == "2")
        assert values.read_values(0)["environ"] == {"A": "é\udcff\n"}
    assert values.read_values(0) is None


WATCHED = FileChanges(sources=(("api", "/api.py"),))
TOUCHED = FileChanges(touched=("/restart",))


@pytest.mark.parametrize(
    ("files", "keys", "command", "expected"),
    [
        (WATCHED, {"start": "manual"}, "stop", False),
        (TOUCHED, {"start": "manual"}, "stop", False),
        (WATCHED, {"start": "manual"}, "start", True),
        (TOUCHED, {"start": "manual"}, "start", True),
        (WATCHED, {"start": "manual", "kind": "oneshot"}, "start", True),
        (WATCHED, {}, "stop", True),  # the fixture starts it again
        (FileChanges(reload_file="/reload"), {"start": "manual"}, "stop", True),
    ],
)
def test_only_a_change_for_stopped_manual_daemons_restarts_nothing(files, keys, command, expected):
    """Which changes to watched files `pytest --lowsuper-reuse` has to wait for."""
    spec = config(daemon("db"), daemon("api", touch=("/restart",), **keys))
    scripts = {"api": [Behaviour(lives=SECOND)]} if "kind" in keys else {}
    world = SimulatedMaster(spec, 0, scripts).boot().run(SECOND)
    world.steer(command, ("api",))
    supervisor = world.run(10 * SECOND).supervisor
    assert may_restart(spec, supervisor.master.replace(files=files), supervisor.states) == expected
