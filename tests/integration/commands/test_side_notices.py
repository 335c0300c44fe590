"""Notices on standard error that prevent a wrong conclusion, and when they stay away."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.support.fake_master import FakeMaster, daemon
from tests.support.ports import free_port
from tests.support.shell import Shell

HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = /bin/sleep 1000\n"


@pytest.fixture
def shell(tmp_path):
    return Shell(tmp_path / ".run")


@pytest.fixture
def other(tmp_path, monkeypatch):
    """Enter a project whose master is not running, and return the only one that is."""
    (tmp_path / "lowsuper.ini").write_text(HEAD + WEB)
    monkeypatch.chdir(tmp_path)
    with closing(FakeMaster(tmp_path / ".run", file=str(tmp_path / "blog.ini"))) as master:
        yield master.add(daemon("web"))


@pytest.mark.parametrize("command", ["is-healthy", "stop web", "signal HUP web", "shutdown"])
def test_master_of_another_file_is_named_on_a_terminal(shell, other, command):
    assert shell.show(*command.split(), "--no-block")[1].count(other.file) == 1
    assert other.file not in shell.pipe(*command.split(), "--no-block").stderr


@pytest.mark.parametrize("command", ["is-active web", "diff", "stop web -n fake", "apply blog.ini"])
def test_query_or_chosen_master_needs_no_notice(shell, other, command):
    assert other.file not in shell.show(*command.split(), "--no-block")[1]


def test_variable_link_or_missing_project_needs_no_notice(shell, other, tmp_path):
    def is_noted(**env):
        status, text = shell.show("stop", "web", **env)
        assert status == 0
        return other.file in text

    assert not is_noted(LOWSUPER_INSTANCE="fake")
    assert not is_noted(LOWSUPER_SOCKET=str(other.path))
    (tmp_path / "lowsuper.ini").rename(other.file)
    assert not is_noted()
    (tmp_path / "lowsuper.ini").symlink_to(other.file)
    assert not is_noted()


def test_stop_in_a_legion_says_that_it_is_local(masters, shell):
    legion = f"legion = mail 127.0.0.1:{free_port()} 1 aes-128-cbc:secret\n"
    legion += "legion-quorum = mail 0\n"
    sender = "[daemon:sender]\ncommand = /bin/sleep 1000\nlegion = mail\n"
    masters.start(HEAD + "state-dir = {T}/state\n" + legion + WEB + sender)
    assert shell.pipe("wait", "sender").returncode == 0
    for command in ("stop", "disable"):
        done = shell.pipe(command, "--all")
        assert done.returncode == 0
        assert f"lowsuper: sender: {command} affects only this node" in done.stderr
        for arguments in (("sender", "-q"), ("sender", "--json"), ("web",)):
            assert "node" not in shell.pipe(command, *arguments).stderr
    assert "enable it there too" in shell.pipe("enable", "sender").stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", ["start", "restart"])
def test_end_of_a_stop_in_a_legion_names_the_other_nodes(masters, shell, command):
    legion = f"legion = mail 127.0.0.1:{free_port()} 1 aes-128-cbc:secret\n"
    legion += "legion-quorum = mail 0\n"
    sender = "[daemon:sender]\ncommand = /bin/sleep 1000\nlegion = mail\n"
    masters.start(f"{HEAD}{legion}{WEB}min_uptime = 0\n{sender}min_uptime = 0\n")
    assert shell.pipe("wait", "sender").returncode == 0
    assert "node" not in shell.pipe(command, "--all").stderr
    shell.pipe("stop", "--all")
    assert "lowsuper: sender: if you have stopped" in shell.pipe(command, "--all").stderr
    for option in ("-q", "--json"):
        shell.pipe("stop", "sender")
        assert "node" not in shell.pipe(command, "sender", option).stderr


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["", "overlap = true\n"])
def test_stop_after_a_revert_warns_of_the_rejected_settings(masters, shell, keys):
    good = f"{HEAD}{WEB}min_uptime = 1s\n{keys}"
    masters.start(good)

    def stop_after_revert(*options):
        assert shell.pipe("wait", "--stable", "1100ms", "web").returncode == 0
        masters.write(good.replace("/bin/sleep", "/bin/false"))
        assert shell.pipe("apply").returncode == 1
        assert shell.pipe("wait", "web").returncode == 0
        done = shell.pipe("stop", "web", *options)
        masters.write(good)
        for command in (("apply",), ("start", "web")):
            assert shell.pipe(*command).returncode == 0
        return done.returncode, "warning: web: " in done.stderr

    assert stop_after_revert() == (0, True)
    assert stop_after_revert("-q") == (0, False)
    assert "warning" not in shell.pipe("stop", "web").stderr


def test_quiet_logs_do_not_mention_older_output(shell, tmp_path):
    response = {"schema": 1, "ok": True, "lines": ["last"], "older": {"reason": "overwritten"}}
    with closing(FakeMaster(tmp_path / ".run")) as master:
        master.add(daemon("web")).answers["logs"] = lambda _: response
        assert "older output" in shell.pipe("logs", "web", "-n", "5").stderr
        done = shell.pipe("logs", "web", "-n", "5", "-q")
    assert (done.stdout, done.stderr) == ("last\n", "")


@pytest.mark.slow
def test_quiet_commands_do_not_repeat_warnings_about_defaults(masters, shell):
    (masters.directory / "own").write_text("DB=live\n")
    keys = "min_uptime = 0\nenvfile = own\nenv = DB=$(DB:-test)\nenv = DIR=$(DIR:-~/cache)\n"
    path = str(masters.write(HEAD + WEB + keys))
    checked = shell.pipe("check", "--strict", path)
    assert (checked.returncode, (checked.stdout + checked.stderr).count("warning:")) == (0, 2)
    results = [shell.pipe("run", "-q", path, "--", "true")]
    masters.launch(path).wait_ready()
    for command in ("start --all", "apply", "restart web", "reload"):
        results += [shell.pipe(*command.split(), "-q")]
    assert {(each.returncode, each.stdout, each.stderr) for each in results} == {(0, "", "")}
