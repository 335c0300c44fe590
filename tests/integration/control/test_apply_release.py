"""`apply --release` switches the link, and undoes a failure whatever becomes of its caller."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys

import pytest

from lowsuper.client import ClientError, connect
from tests.support.masters import wait_file

CONFIG = """\
[lowsuper]
edition = 2
[daemon:migrate, web]
release = {T}/current
[daemon:migrate]
type = oneshot
command = sh migrate.sh
[daemon:web]
command = sh web.sh
requires = migrate
min_uptime = 500ms
"""
WAIT = "touch ../../began; until test -e ../../continue; do sleep 0.05; done"


def add_release(root, name, migrate="true", web="exec sleep 1000"):
    directory = root / "releases" / name
    directory.mkdir(parents=True)
    (directory / "migrate.sh").write_text(migrate)
    (directory / "web.sh").write_text(web)
    return directory


@pytest.fixture
def root(masters):
    add_release(masters.directory, "v1")
    (masters.directory / "current").symlink_to("releases/v1")
    return masters.directory


def start(masters, text=CONFIG, **keywords):
    master = masters.start(text, **keywords)
    master.wait_event("ReleaseFinished", outcome="succeeded")
    return master


def assert_deployed(masters, name):
    root = masters.directory
    assert os.readlink(root / "current") == f"releases/{name}"
    daemons = json.loads(masters.run("status", "--json").stdout)["daemons"]
    assert {each["release"] for each in daemons} == {f"{root}/releases/{name}"}
    assert all(each["ready"] for each in daemons)
    assert not list(root.glob(".current*"))


def test_deployment_and_rollback(masters, root):
    master = start(masters)
    new = add_release(root, "v2")
    assert "releases/v2" in masters.run("diff", "--release", new).stdout
    assert_deployed(masters, "v1")
    assert masters.run("apply", "--release", new).returncode == 0
    assert_deployed(masters, "v2")
    master.wait_line("releases/v1 -> releases/v2 .*: succeeded")
    assert re.search(r"RELEASE.*\nmigrate .* v2", masters.run("status").stdout)
    assert masters.run("apply", "--release", root / "current").stdout == "no changes\n"
    assert masters.run("apply", "--release", "releases/v1").returncode == 0
    assert_deployed(masters, "v1")


@pytest.mark.parametrize("fault", [{"migrate": "exit 3"}, {"web": "exit 3"}])
def test_failure_is_undone_and_recorded(masters, root, fault):
    master = start(masters)
    result = masters.run("apply", "--release", add_release(root, "v2", **fault))
    assert (result.returncode, "rolled back" in result.stderr) == (1, True), result.stderr
    assert_deployed(masters, "v1")
    master.wait_line("releases/v1 -> releases/v2 .*: failed")
    master.wait_line("releases/v2 -> releases/v1 .*: succeeded")
    master.expect_silence("releases/v2 -> releases/v1 .*: failed")


def test_release_fails_with_another_daemon_of_its_deployment(masters, root):
    master = start(masters)
    smoke = "[daemon:smoke]\ntype = oneshot\nrestart = never\nrequires = web\n"
    masters.write(f"{CONFIG}{smoke}command = sleep 3; test -e {{T}}/current/good\n")
    (root / "releases/v1/good").touch()
    assert masters.run("apply", "--release", add_release(root, "v2")).returncode == 1
    master.wait_line("releases/v1 -> releases/v2 .*: failed")
    master.expect_silence("releases/v1 -> releases/v2 .*: succeeded")


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGKILL])
def test_failure_is_undone_without_the_caller(masters, root, number):
    start(masters)
    client = masters.launch("apply", "--release", str(add_release(root, "v2", WAIT, "exit 3")))
    wait_file(root / "began")
    client.signal(number)
    (root / "continue").touch()
    wait_file(root / ".current.lock", gone=True)
    assert_deployed(masters, "v1")


def test_second_deployment_waits_for_the_rollback_of_the_first(masters, root):
    start(masters)
    bad, good = add_release(root, "v2", WAIT, "exit 3"), add_release(root, "v3")
    assert masters.run("apply", "--no-block", "--release", bad).returncode == 0
    assert masters.run("apply", "--timeout", "0.2", "--release", good).returncode == 124
    assert os.readlink(root / "current") == "releases/v2"
    (root / "continue").touch()
    assert masters.run("apply", "--release", good).returncode == 0
    assert_deployed(masters, "v3")


def test_later_apply_is_not_rolled_back(masters, root):
    start(masters)
    first = masters.launch("apply", "--release", str(add_release(root, "v2", WAIT)))
    wait_file(root / "began")
    masters.write(f"{CONFIG}env = COLOR=green\n")
    assert masters.run("apply", "--no-block").returncode == 0
    (root / "continue").touch()
    assert first.wait() == 1
    assert masters.run("apply").returncode == 0
    assert_deployed(masters, "v2")


def test_failure_returns_to_the_release_that_serves(masters, root):
    start(masters)
    bad = add_release(root, "v2", web="exit 3")
    (root / "current").unlink()
    (root / "current").symlink_to("releases/v2")
    assert masters.run("apply", "--release", bad).returncode == 1
    assert_deployed(masters, "v1")


@pytest.mark.parametrize("subcommand", ["apply", "diff"])
def test_refusals_change_nothing(masters, root, subcommand):
    master = start(masters)
    for directory in ("", root / "releases/v9", root / "releases/v1/web.sh"):
        assert "no such directory" in masters.run(subcommand, "--release", directory).stderr
    (root / "other").symlink_to("releases/v1")
    masters.write(f"{CONFIG}[daemon:api]\nrelease = {{T}}/other\ncommand = sleep 1000\n")
    result = masters.run(subcommand, "--release", add_release(root, "v2"))
    assert (result.returncode, f"{root}/current, {root}/other" in result.stderr) == (1, True)
    assert_deployed(masters, "v1")
    master.expect_no_event("ApplyStarted")


def test_preview_restarts_no_daemon_that_watches_the_directory(masters, root):
    new = add_release(root, "v2")
    options = CONFIG.replace("edition = 2", "edition = 2\ntouch-settle = 10ms")
    master = start(masters, f"{options}watch = {{T}}/*current*\n")
    assert masters.run("diff", "--release", new).returncode == 0
    master.expect_no_event("DaemonStopping")


def test_first_deployment(masters, root):
    (root / "current").unlink()
    masters.start("[lowsuper]\nedition = 2\n[daemon:other]\ncommand = sleep 1000\n")
    masters.write(CONFIG)
    assert masters.run("apply", "--release", add_release(root, "v0", "exit 3")).returncode == 1
    assert not (root / "current").is_symlink()
    assert masters.run("apply", "--release", root / "releases/v1").returncode == 0
    assert_deployed(masters, "v1")


def test_configuration_in_the_release(masters, root):
    text = CONFIG.replace("{T}", str(root))
    (root / "releases/v1/shop.ini").write_text(text)
    start(masters, "[lowsuper]\nedition = 2\nini = {T}/current/shop.ini\n")
    new = add_release(root, "v2")
    (new / "shop.ini").write_text("[daemon:web]\ntypo\n")
    assert masters.run("diff", "--release", new).returncode == 1
    assert masters.run("apply", "--release", new).returncode == 1
    assert_deployed(masters, "v1")
    (new / "shop.ini").write_text(f"{text}env = COLOR=green\n")
    assert "COLOR" in masters.run("diff", "--release", new).stdout
    assert masters.run("apply", "--release", new).returncode == 0
    assert masters.run("exec", "web", "--", "printenv", "COLOR").stdout == "green\n"


def test_job_keeps_its_schedule_until_the_release_is_accepted(masters, root):
    def find_next_run():
        (job,) = json.loads(masters.run("status", "--json", "job").stdout)["daemons"]
        return job["next_run"]

    job = "[daemon:job]\nrelease = {T}/current\ncommand = true\nevery = "
    start(masters, f"{CONFIG}{job}1h\n")
    planned = pytest.approx(find_next_run(), abs=1)
    masters.write(f"{CONFIG}{job}9h\n")
    masters.launch("apply", "--release", str(add_release(root, "v2", WAIT)))
    wait_file(root / "began")
    assert find_next_run() == planned
    (root / "continue").touch()
    wait_file(root / ".current.lock", gone=True)
    assert find_next_run() > planned.expected + 7 * 3600


def test_job_that_waits_out_a_failed_release_is_not_on_it(masters, root):
    job = "[daemon:job]\nrelease = {T}/current\ncommand = true\nevery = 1h\nstop_first = true\n"
    start(masters, CONFIG + job)
    (root / "next").symlink_to(add_release(root, "v2", "exit 3"))
    (root / "next").replace(root / "current")
    assert masters.run("apply").returncode == 1
    (status,) = json.loads(masters.run("status", "--json", "job").stdout)["daemons"]
    assert status["deployed"] == "pending"
    assert "runs in" not in masters.run("status", "job").stdout


def test_python_api_and_metrics_after_a_reexec(masters, root):
    start(masters, CONFIG.replace("edition = 2", "edition = 2\nmetrics = {T}/metrics"))
    (path,) = root.rglob("*.sock")
    with connect(str(path)) as master:
        assert master.diff(release=add_release(root, "v2"))["changed"]
        master.apply(release=root / "releases/v2", wait=True)
        with pytest.raises(ClientError) as caught:
            master.apply(release=add_release(root, "v3", web="exit 3"), wait=True)
    assert caught.value.code == "failed"
    assert_deployed(masters, "v2")
    assert masters.run("reexec").returncode == 0
    assert f'old="{root}/releases/v2",new="{root}/releases/v3",outcome="failed"' in scrape(root)


def test_python_api_in_a_program_without_standard_streams(masters, root):
    start(masters)
    (path,) = root.rglob("*.sock")
    code = (
        "import os, sys; from lowsuper.client import connect; master = connect(sys.argv[1]); "
        "os.closerange(0, 3); master.apply(release=sys.argv[2], wait=True)"
    )
    subprocess.run([sys.executable, "-c", code, path, add_release(root, "v2")], check=True)
    assert_deployed(masters, "v2")


def test_last_success_of_a_job_outlasts_the_master(masters):
    root = masters.directory
    options = "[uwsgi]\nstate-dir = {T}/state\nmetrics = {T}/metrics\n"
    master = masters.start(f"{options}[daemon:job]\ncommand = mkdir {{T}}/once\nat = 0 0 29 2 *\n")
    assert "last_success" not in scrape(root)
    assert masters.run("start", "job").returncode == 0
    (sample,) = re.findall(r"(?m)^lowsuper_job_last_success.*", scrape(root))
    assert abs(int(sample.split()[1]) - (root / "once").stat().st_mtime) < 60
    assert masters.run("start", "job").returncode == 1
    assert master.stop() == 0
    successor = masters.launch(str(root / "test.ini")).wait_ready()
    assert sample in scrape(root)
    assert successor.stop() == 0


def scrape(root):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(root / "metrics"))
        connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        with connection.makefile() as response:
            return response.read()
