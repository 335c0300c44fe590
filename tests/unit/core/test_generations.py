"""When a daemon moves to the current generation of the configuration."""

from __future__ import annotations

import pytest

from lowsuper.core import events, generations
from lowsuper.core.daemon import CheckingPidfile, Down, Starting, Up
from lowsuper.core.daemon_table import DaemonTable
from lowsuper.core.master import MasterState
from tests.support.pure.config_world import load_text

A = frozenset("a")
SMART = "pidfile = /a.pid"
UP = Up(run=1, since=0, spawns=1, pid=7)
DOWN = Down(1)
CHECKING = CheckingPidfile(1, spawns=1)
IDLE = MasterState()
FOUND = events.ProcessFound(1, 7, 0, 0, "cgroup", 0, "pidfile", changed=("command",))
DISALLOWED = events.StopIfRunning("no lord")


def change_command(keys="", state=DOWN):
    """Return a table in which the daemon `a` has yet to move to its new command."""
    old, new = (load_text(f"[daemon:a]\ncommand = {x}\n{keys}\n") for x in ("old", "new"))
    table = DaemonTable(old)
    table.states["a"] = state
    table.install(new)
    return table


@pytest.mark.parametrize(
    ("keys", "state", "order", "event", "command"),
    [
        (SMART, DOWN, {"outdated": A}, events.Start(), "new"),
        (SMART, DOWN, {}, events.Stop(), "old"),
        (SMART, DOWN, {}, DISALLOWED, "new"),
        (SMART, DOWN, {"outdated": A}, DISALLOWED, "old"),
        (SMART, DOWN, {"stopping": A}, DISALLOWED, "old"),
        (SMART, UP, {"stopping": A}, DISALLOWED, "new"),
        ("", DOWN, {"stopping": A}, DISALLOWED, "new"),
    ],
)
def test_old_settings_stay_until_a_start_if_they_must_find_a_process(
    keys, state, order, event, command
):
    table = change_command(keys, state)
    generations.move_for_event(table, IDLE.with_order(**order), "a", event)
    assert table.specs["a"].command.text == command


def test_daemon_that_is_already_discarded_does_not_come_back():
    table = change_command()
    generations.move(table, IDLE, "gone")
    assert [*table.specs] == ["a"]


@pytest.mark.parametrize(
    ("state", "survivors", "moved"), [(UP, (), []), (UP, A, ["a"]), (DOWN, (), ["a"])]
)
def test_reload_moves_only_the_daemons_that_it_does_not_stop(state, survivors, moved):
    table, master = change_command(state=state), IDLE.with_reload(survivors=frozenset(survivors))
    assert [*generations.select_configured(table, master, events.ConfigRestored())] == moved


@pytest.mark.parametrize(
    ("before", "event", "after", "is_remembered"),
    [
        (UP, events.Reload(), DOWN, True),
        (UP, events.Stop(), DOWN, False),
        (CHECKING, events.Reload(), DOWN, False),
        (CHECKING, FOUND, UP, True),
        (UP, FOUND, UP, False),
    ],
)
def test_launch_is_remembered_for_a_process_that_is_left_or_adopted(
    before, event, after, is_remembered
):
    table = change_command(SMART, after)
    generations.track_launch(table, table.specs["a"], before, event, after)
    assert (table.specs["a"].original is not None) == is_remembered


@pytest.mark.parametrize(("after", "is_remembered"), [(UP, True), (Starting(2, 0, 1), False)])
def test_launch_is_forgotten_only_with_its_process(after, is_remembered):
    table = change_command(SMART)
    table.keep_launch("a")
    generations.track_launch(table, table.specs["a"], CHECKING, events.TimerExpired(1), after)
    assert (table.specs["a"].original is not None) == is_remembered


@pytest.mark.parametrize(
    ("changes", "event", "is_examined"),
    [
        (None, events.TimerExpired(1), False),
        ("touched", events.TimerExpired(1), True),
        ("sources", events.TimerExpired(1), True),
        ("touched", events.ConfigRestored(), False),
        ("refused", events.ConfigRestored(), True),
    ],
)
def test_old_release_is_examined_only_if_a_file_may_restart_its_daemon(changes, event, is_examined):
    table = change_command()
    table.specs["a"] = table.specs["a"].replace(release="/current", chdir="/1")
    master = IDLE.with_deployment(pinned=A)
    if changes:
        master = master.replace(files=master.files.replace(**{changes: ("a",)}))
    spec = table.master_spec
    master = generations.record_pruned_releases(spec, table, master, event, lambda _: True)
    assert master.files.pruned == ((("a", "/1"),) if is_examined else ())
