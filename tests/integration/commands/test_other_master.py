"""`status` says when it shows the master of another file than the project's."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.support.fake_master import FakeMaster, daemon
from tests.support.shell import Shell


@pytest.fixture
def shell(tmp_path):
    return Shell(tmp_path / ".run")


@pytest.fixture
def other(tmp_path, monkeypatch):
    """Enter a project whose master is not running, and return the only one that is."""
    (tmp_path / "lowsuper.ini").touch()
    monkeypatch.chdir(tmp_path)
    with closing(FakeMaster(tmp_path / ".run", file=str(tmp_path / "blog.ini"))) as master:
        yield master.add(daemon("web"))


def test_file_is_named_only_on_a_terminal(shell, other):
    assert shell.show("status")[1].count(other.file) == 1
    assert shell.pipe("status").stderr == ""


@pytest.mark.slow_matrix
@pytest.mark.parametrize("command", ["status -q", "status --json", "status -n fake", "list"])
def test_script_or_chosen_master_gets_no_notice(shell, other, command):
    assert "lowsuper: " not in shell.show(*command.split())[1]


def test_dashboard_names_the_file_on_its_own_screen(shell, other):
    with shell.terminal("status", "-w", columns=400) as terminal:
        terminal.wait_text(r"\x1b\[\?1049h")
        assert other.file in terminal.wait_text("web")
