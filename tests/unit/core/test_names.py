"""Daemon names stay stable across configuration changes."""

from __future__ import annotations

import time

import pytest

from lowsuper.core.reload.changes import compare
from lowsuper.core.reload.names import keep_names
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import ConfigOrigin


def read(*lines, **fields):
    """Return a configuration of unnamed daemons, PIDFILE:COMMAND or COMMAND, as a file gives it."""
    daemons = []
    taken = {line.name for line in lines if isinstance(line, DaemonSpec)}
    for number, line in enumerate(lines, 1):
        if isinstance(line, DaemonSpec):
            daemons.append(line)
            continue
        pidfile, _, text = line.rpartition(":")
        stem = text.split()[0]
        free = (f"{stem}-{count}" if count > 1 else stem for count in range(1, 99))
        name = next(name for name in free if name not in taken)
        taken.add(name)
        origin = ConfigOrigin("x.ini", number, "attach-daemon", line)
        command = parse_command(text)
        daemons.append(DaemonSpec(name, command, origin, stem=stem, pidfile=pidfile or None))
    return MasterSpec("x", daemons=tuple(daemons), **fields)


def named(name, text, **fields):
    return DaemonSpec(
        name, parse_command(text), ConfigOrigin("x.ini", 9, "command", text), **fields
    )


def names(before, after):
    """Return the names that the daemons of the new file have, in its order."""
    started = {each.name: each for each in before.daemons}
    return [each.name for each in keep_names(before, started, after).daemons]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        # A smart daemon is identified by its pidfile, regardless of command and position.
        (("/a:p 1", "/b:p 2"), ("/c:p 3", "/a:p 1", "/b:p 2"), ["p-3", "p", "p-2"]),
        (("/a:p 1", "/b:p 2"), ("/b:p 2", "/a:p 1"), ["p-2", "p"]),
        (("/a:p 1", "/b:p 2", "/c:p 3"), ("/a:p 1", "/c:p 3"), ["p", "p-3"]),
        (("/a:p 1",), ("/a:q 9",), ["p"]),
        (("a:p",), ("a:p",), ["p"]),
        # A plain daemon is identified by its text and its position among identical lines.
        (("p 1", "p 2"), ("p 0", "p 2", "p 1"), ["p-3", "p-2", "p"]),
        (("p", "p", "q"), ("q", "p", "p", "p"), ["q", "p", "p-2", "p-3"]),
        (("p", "p", "p"), ("p",), ["p"]),
        # A line that replaces a removed line inherits its name...
        (("p 1", "p 2"), ("p 2", "p 3"), ["p-2", "p"]),
        # ...but not the name of a smart daemon, which keeps running.
        (("/a:p 1", "/b:p 2"), ("/b:p 2", "/c:p 3"), ["p-2", "p-3"]),
        (("/a:p 1",), ("p 1",), ["p-2"]),
        # A number that belongs to the program stays.
        (("redis-7 a",), ("redis-7 b", "redis-7 a"), ["redis-7-2", "redis-7"]),
    ],
)
def test_existing_daemon_keeps_its_name(before, after, expected):
    assert names(read(*before), read(*after)) == expected


def test_explicit_name_takes_precedence():
    before = read("/a:p 1", "/b:p 2")
    assert names(before, read(named("p", "x"), "/a:p 1", "/b:p 2")) == ["p", "p-3", "p-2"]
    assert names(read(named("web", "p 1", pidfile="/a")), read("/a:p 1")) == ["web"]


def test_relative_pidfile_is_the_same_in_another_directory():
    before = read("a.pid:p", "b.pid:p", chdir="/old")
    after = read("b.pid:p", "a.pid:p", chdir="/new")
    assert names(before, after) == ["p-2", "p"]
    assert names(before, read("/old/b.pid:p", chdir="/new")) == ["p-2"]


@pytest.mark.parametrize(("old", "new"), [("/run/a.pid", "a.pid"), ("a.pid", "/run/a.pid")])
def test_pidfile_is_the_same_whether_its_path_is_relative_or_absolute(old, new):
    before, after = (read(f"{path}:p", chdir="/run") for path in (old, new))
    assert names(before, after) == ["p"]


def test_dependency_references_follow_a_kept_name():
    before = read("p 1", "p 2")
    after = read("p 2", named("web", "w", requires=("p",), wants=("p",), after=("p", "web")))
    kept = keep_names(before, {each.name: each for each in before.daemons}, after)
    assert kept.daemons[1] == after.daemons[1].replace(
        requires=("p-2",), wants=("p-2",), after=("p-2", "web")
    )


def test_prepending_a_line_changes_only_one_daemon():
    before = read("/a:p 1", "p 2", "p 2", "p 3")
    started = {each.name: each for each in before.daemons}
    after = keep_names(before, started, read("p 0", "/a:p 1", "p 2", "p 2", "p 3"))
    differ = compare(before, started, after)
    assert (differ.added, differ.removed, differ.changed) == (("p-5",), (), ())
    after = keep_names(before, started, read("p 3", "p 2", "/a:p 1"))
    differ = compare(before, started, after)
    assert (differ.added, differ.removed, differ.changed) == ((), ("p-3",), ())


def test_comparing_already_named_daemons_changes_nothing():
    before = read("/a:p 1", "p 2", "p 3")
    started = {each.name: each for each in before.daemons}
    once = keep_names(before, started, read("/z:p", "p 3", "p 9", "/a:p 1"))
    assert keep_names(before, started, once) is once


def test_naming_takes_linear_time():
    def measure(count):
        before = read(*(named(f"n{each}", "x") for each in range(count)))
        specs = [f"/{each}:p {each}" for each in range(3)]
        origin = ConfigOrigin("x.ini", 1, "attach-daemon", "p")
        same = tuple(
            DaemonSpec(f"p-{each}", parse_command("p"), origin, stem="p") for each in range(count)
        )
        start = time.process_time()
        first = keep_names(before, {each.name: each for each in before.daemons}, read(*specs))
        again = before.replace(daemons=same)
        keep_names(again, {each.name: each for each in same}, first.replace(daemons=same[::-1]))
        keep_names(before, {"n0": before.daemons[0]}, again)
        return time.process_time() - start

    few = min(measure(500) for _ in range(3))
    assert min(measure(4000) for _ in range(3)) < 30 * few
