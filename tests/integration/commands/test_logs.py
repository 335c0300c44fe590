"""`logs` with many daemons, and with output that only the master's file has."""

import json
import os
import time

import pytest

from tests.support.masters import wait_text
from tests.support.polling import wait_until
from tests.support.shell import Shell

COUNT = 40  # more than the connections of a user, and than the workers that follow files
TALKER = "trap 'echo new' USR1; echo old; while :; do sleep 1000 & wait; done"


@pytest.mark.slow
@pytest.mark.parametrize("log", ["", "log = {T}/%(replica).log", "log = {T}/shared.log"])
def test_one_client_follows_all_daemons(masters, log):
    silent = "[daemon:silent]\ncommand = sleep 1000\nlog = null\n"
    master = masters.start(f"{silent}[daemon:w]\nreplicas = {COUNT}\ncommand = {TALKER}\n{log}\n")
    follower = masters.launch("logs", "-f", "--lines=100")
    follower.wait_line("silent")
    for _ in range(COUNT):
        follower.wait_output("old$")
    assert masters.launch("signal", "USR1", "w").wait() == 0
    labels = {follower.wait_output(r"(\S+) .* new$")[1] for _ in range(COUNT)}
    assert len(labels) == (1 if "shared" in log else COUNT)
    assert master.stop() == follower.wait() == 0
    assert sum(line.endswith("new") for line in follower.lines) == COUNT


def test_logs_names_the_file_that_may_have_older_output(masters):
    daemons = "[daemon:a]\ncommand = sleep 1000\n[daemon:b]\ncommand = sleep 1000\nlog = {T}/b\n"
    masters.begin("logto = {T}/master.log\n" + daemons)
    shell, path = Shell(masters.runtime), f"{masters.directory}/master.log"
    assert shell.pipe("wait", "a", "b").returncode == 0
    done = shell.pipe("logs", "a")
    assert (done.returncode, done.stdout) == (0, "")
    assert path in done.stderr
    assert json.loads(shell.pipe("logs", "--json", "a").stdout)["master_file"] == path
    assert not shell.pipe("logs", "b").stderr


def test_why_shows_the_end_of_a_progress_bar_that_overflowed_the_buffer(masters):
    (masters.directory / "bar").write_text("".join(f"row {n}\r" for n in range(20000)) + "\nend\n")
    masters.begin("[daemon:a]\ncommand = cat {T}/bar; exec sleep 1000\n").wait_output("^end")
    why = masters.run("why", "--json", "a")
    assert json.loads(why.stdout)["lines"] == ["row 19999", "end"]


def start_counting(masters, count, keys=""):
    """Start a master with a log file, and return a shell once its daemon has printed its lines."""
    daemon = f"[daemon:a]\ncommand = seq {count}; exec sleep 1000\n{keys}\n"
    masters.begin("edition = 2\nlogto = {T}/master.log\n" + daemon)
    shell = Shell(masters.runtime)
    assert shell.pipe("wait", "a").returncode == 0
    assert wait_until(lambda: shell.pipe("logs", "a").stdout.endswith(f" {count}\n"))
    return shell


@pytest.mark.parametrize(("count", "is_complete"), [(20, True), (5000, False)])
def test_overwritten_output_is_reported(masters, count, is_complete):
    shell = start_counting(masters, count)
    for option in ("--since=1h", "--lines=6000"):
        done = shell.pipe("logs", option, "a")
        assert done.returncode == 0
        assert (done.stdout.count("\n") == count) == is_complete
        assert not done.stderr if is_complete else f"{masters.directory}/master.log" in done.stderr
    assert not shell.pipe("logs", "--since=1h", "--lines=20", "a").stderr


@pytest.mark.slow
@pytest.mark.parametrize(("name", "keys"), [("master.log", ""), ("a.log.1.gz", "log = {T}/a.log")])
def test_output_from_before_the_master_is_reported_if_it_is_recent_enough(masters, name, keys):
    file = masters.directory / name
    file.write_text("earlier\n")
    os.utime(file, (time.time() - 1800,) * 2)
    shell = start_counting(masters, 3, keys)
    assert shell.pipe("reexec").returncode == 0
    assert str(file) in shell.pipe("logs", "--since=1h").stderr
    assert not shell.pipe("logs", "--since=20m").stderr


@pytest.mark.slow
@pytest.mark.parametrize("log", ["", "log = {T}/out"])
def test_logs_offers_both_streams(masters, log):
    command = "echo normal; echo traceback >&2; exec sleep 1000"
    masters.start(f"[daemon:web]\ncommand = {command}\n{log}\nlog_stderr = {{T}}/err\n")
    wait_text(masters.directory / "err", "traceback")
    shell = Shell(masters.runtime)
    with shell.terminal("logs", "-f", "--both", "web") as terminal:
        terminal.wait_text("(?s)normal.*traceback|traceback.*normal")
    plain = shell.pipe("logs", "web")
    assert (plain.stdout, plain.stderr) == ("normal\n", "")
    assert "--both" in shell.show("logs", "web")[1]
    assert {"normal", "traceback"} <= {*shell.pipe("logs", "--both", "web").stdout.split()}
