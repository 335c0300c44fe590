"""`logs` with many daemons, and with output that only the master's file has."""

import json

import pytest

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
    shell, path = Shell(masters.directory / ".run"), f"{masters.directory}/master.log"
    assert shell.pipe("wait", "a", "b").returncode == 0
    done = shell.pipe("logs", "a")
    assert (done.returncode, done.stdout) == (0, "")
    assert path in done.stderr
    assert json.loads(shell.pipe("logs", "--json", "a").stdout)["master_file"] == path
    assert not shell.pipe("logs", "b").stderr


def test_why_shows_the_end_of_a_progress_bar_that_overflowed_the_buffer(masters):
    (masters.directory / "bar").write_text("".join(f"row {n}\r" for n in range(20000)) + "\nend\n")
    masters.begin("[daemon:a]\ncommand = cat {T}/bar; exec sleep 1000\n").wait_output("^end")
    why = Shell(masters.directory / ".run").pipe("why", "--json", "a")
    assert json.loads(why.stdout)["lines"] == ["row 19999", "end"]
