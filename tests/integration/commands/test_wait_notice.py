"""`wait --all` names a daemon that an operator has stopped."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.support.shell import Shell

CONFIG = """\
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
    masters.start(CONFIG)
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
