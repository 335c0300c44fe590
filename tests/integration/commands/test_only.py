"""`lowsuper run --only`, and the options that keep the default file."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.hosts.image_host import Host
from tests.support.masters import needs_root

pytestmark = needs_root
PROJECT = """[lowsuper]
edition = 2
kill-domain = shim
[daemon:db]
command = sleep 1000
[daemon:seed]
command = touch seeded
type = oneshot
start = manual
requires = db
[daemon:web]
command = sleep 1000
listen = %(here)/web.sock
[daemon:worker]
command = sleep 1000
"""


@pytest.fixture
def host(tmp_path):
    (tmp_path / "lowsuper.ini").write_text(PROJECT)
    with Host(tmp_path) as found:
        yield found


def find_running(status):
    return {each["name"] for each in json.loads(status)["daemons"] if each["pid"]}


def test_command_runs_once_the_chosen_daemons_are_ready(host):
    command = "sh -c 'test -e seeded && test ! -e web.sock && lowsuper status --json'"
    assert find_running(host.output(f"lowsuper run -q --only seed -- {command}")) == {"db"}


@pytest.mark.slow
@pytest.mark.parametrize("jail", ["", "--unshare ipc"])
def test_choice_outlasts_changes_of_the_file(host, jail):
    add = r"printf '[daemon:%s]\ncommand = sleep 1000\n' >>lowsuper.ini"
    host.output(f"lowsuper run --only=db --daemonize2 log {jail} && lowsuper wait --all")
    host.output(f"lowsuper start web && {add} new && lowsuper apply")
    host.output("true" if jail else "lowsuper reexec")
    host.output(f"{add} newer && lowsuper reload && lowsuper wait --all")
    assert find_running(host.output("lowsuper status --json")) == {"db", "web"}
    host.output("lowsuper shutdown")


@pytest.mark.slow
def test_end_of_a_command_leaves_a_smart_daemon_alone(host):
    smart = "[daemon:smart]\ncommand = sleep 1000\npidfile = smart.pid\ndaemonize = true\n"
    (host.directory / "lowsuper.ini").write_text(PROJECT + smart)
    start = "lowsuper run --only smart --daemonize2 log && lowsuper wait smart"
    host.output(f"{start} && lowsuper shutdown")
    pid = (host.directory / "smart.pid").read_text()
    host.output(f"lowsuper run --only db -- true && {start}")
    assert (host.directory / "smart.pid").read_text() == pid
    host.output("lowsuper stop smart && lowsuper shutdown")


@pytest.mark.slow
def test_names_as_operands_get_a_command_that_works(host):
    (host.directory / "db").mkdir()
    command = re.search("lowsuper run.*", host.output("lowsuper run db worker", 78))[0]
    assert find_running(host.output(f"{command} -q -- lowsuper status --json")) == {"db", "worker"}


@pytest.mark.slow
def test_exit_when_done_ignores_the_daemons_that_are_left_out(host):
    host.output("sed -i /requires/d lowsuper.ini; lowsuper run --only seed --exit-when-done")
    assert (host.directory / "seeded").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("only", "is_reported"), [("db", False), ("assets-2", True)])
def test_background_start_reports_only_the_errors_of_chosen_daemons(host, only, is_reported):
    assets = "[daemon:assets]\ncommand = ./not-installed\nreplicas = 2\n"
    (host.directory / "lowsuper.ini").write_text(PROJECT + assets)
    output = host.output(f"lowsuper run --only {only} -d log && lowsuper shutdown")
    assert ("not-installed" in output) == is_reported


@pytest.mark.slow
def test_missing_image_fails_only_the_start_of_its_daemon(host):
    app = f"[daemon:app]\nimage = sha256:{'0' * 12}\n"
    (host.directory / "lowsuper.ini").write_text(PROJECT + app)
    host.output("lowsuper run --only app", 78)
    assert "0" * 12 in host.output("lowsuper run -q --only db -- lowsuper start app", 1)


@pytest.mark.slow
def test_advice_on_an_image_that_was_not_fetched_works(host):
    host.build(Cmd=["sleep", "1000"])
    app = "wants = app\n[daemon:app]\nimage = oci-archive:app.tar\n"
    options = "edition = 2\nfetch-unused-images = false\nimage-dir = /run/my cache"
    (host.directory / "lowsuper.ini").write_text(PROJECT.replace("edition = 2", options) + app)
    host.output("lowsuper run --only db -d log && lowsuper reexec")
    assert "image pull" in host.output("lowsuper apply")
    commands = {"status": 0, "why app": 0, "exec app -- true": 125, "check lowsuper.ini": 0}
    pattern = r"lowsuper image pull .*?app\.tar"
    [pull] = {
        re.search(pattern, " ".join(host.output(f"lowsuper {command}", status).split()))[0]
        for command, status in (*commands.items(), ("start app", 1), ("status", 0))
    }
    host.output(f"lowsuper stop app && lowsuper image prune --image-dir '/run/my cache' && {pull}")
    assert "/nonexistent" not in host.output("lowsuper apply")
    assert "image pull" not in host.output("lowsuper start app && lowsuper status")
    host.output("lowsuper shutdown")
