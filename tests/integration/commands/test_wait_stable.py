"""`lowsuper wait --stable` against a real master."""

from __future__ import annotations

import time
from contextlib import ExitStack

import pytest

from tests.support.shell import Shell

CONFIG = """
[daemon:steady]
command = sleep 1000
[daemon:setup]
command = true
type = oneshot
[daemon:flapping]
command = sh -c 'sleep 0.2; exit 134'
backoff = 10ms..10ms
[daemon:broken]
command = false
restart = never
[daemon:late]
command = sh -c 'if mkdir {T}/crashed; then sleep 1; exit 134; fi; exec sleep 1000'
start = manual
"""


@pytest.fixture
def shell(masters):
    masters.start(CONFIG)
    return Shell(masters.runtime)


def test_exit_status(shell):
    expected = {
        "100ms steady setup": 0,
        "3 steady flapping --timeout 3.5": 124,
        "1h steady --timeout 0.3": 124,
        "1 broken": 1,
        "1 absent": 5,
        "soon steady": 2,
        "1 steady --stopped": 2,
    }
    found = {words: shell.pipe("wait", "--stable", *words.split()).returncode for words in expected}
    assert found == expected


@pytest.mark.slow
def test_period_begins_again_after_a_restart(shell):
    started = time.monotonic()
    shell.pipe("start", "late", "--no-block")
    assert shell.pipe("wait", "--stable", "3", "steady", "late").returncode == 0
    assert time.monotonic() - started >= 1 + 3


def test_wait_for_all_includes_a_manual_task_that_is_running(masters):
    task = "[daemon:export]\ncommand = sleep 1000\ntype = oneshot\nstart = manual\n"
    master = masters.start(f"[daemon:web]\ncommand = sleep 1000\n{task}")
    assert masters.run("start", "--no-block", "export").returncode == 0
    master.wait_started("export")
    result = masters.run("wait", "--all", "--stable", "10ms", "--timeout", "0.3")
    assert result.returncode == 124, result.stderr


WITH_STOPPED = """\
[lowsuper]
edition = 2
[daemon:front]
command = /bin/sleep 1000
[daemon:db]
command = /bin/sleep 1000
[daemon:api]
command = /bin/sleep 1000
requires = db
"""


@pytest.mark.slow
def test_stopped_daemons_are_named_once_and_the_wait_continues(masters):
    """`wait --all` names a daemon that an operator has stopped."""
    masters.start(WITH_STOPPED)
    shell = Shell(masters.runtime)
    assert shell.pipe("wait", "--all").returncode == 0
    assert shell.pipe("stop", "db").returncode == 0
    with ExitStack() as stack:
        silent = [
            stack.enter_context(shell.terminal("wait", "-q", *arguments))
            for arguments in (("--all", "--timeout", "1h"), ("db",))
        ]
        assert shell.pipe("stop", "front").returncode == 0
        waiting = stack.enter_context(shell.terminal("wait", "-q", "--all"))
        notices = waiting.wait_text("front.*\n").splitlines()
        assert len(notices) == 2
        assert "db" in notices[0]
        assert shell.pipe("start", "--all").returncode == 0
        assert "operator" not in waiting.wait()[1]
        for each in (waiting, *silent):
            status, text = each.wait()
            assert status == 0
            assert "operator" not in text
