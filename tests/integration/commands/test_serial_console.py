"""Subcommands on a terminal that reports no size, like a serial console."""

from __future__ import annotations

import os
import re

import pytest

from tests.support.shell import Shell

NO_SIZE = {"columns": 0, "rows": 0}
CONFIG = """
[lowsuper]
edition = 2
[daemon:alpha]
command = sh -c 'echo greeting; exec sleep 1000'
[daemon:waits-for-a-file]
command = sleep 1000
ready = file:{T}/a-file-that-never-appears-and-whose-name-is-too-long-for-a-line
"""


@pytest.fixture
def shell(masters):
    masters.begin(CONFIG).wait_output("greeting")
    return Shell(masters.runtime)


def test_dashboard_takes_the_usual_size(shell):
    with shell.terminal("status", "--watch", **NO_SIZE) as session:
        text = session.wait_text(r"(?s)alpha.*waits-for-a-file.*quit")
        assert max(map(len, re.sub(r"\x1b\[[?\d;]*\w", "", text).splitlines())) <= 80
        os.write(session.fd, b"l")
        session.wait_text("greeting")


@pytest.mark.slow
def test_progress_names_the_daemon(shell):
    with shell.terminal("wait", "waits-for-a-file", **NO_SIZE) as session:
        session.wait_text("waiting .* waits-for-a-file")


@pytest.mark.slow
def test_other_subcommands_omit_nothing(shell):
    for words in (["status"], ["why", "alpha"], ["tree"], ["exec", "alpha", "--", "echo", "alpha"]):
        _, text = shell.show(*words, **NO_SIZE)
        assert "alpha" in text
        assert "Traceback" not in text
