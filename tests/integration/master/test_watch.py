"""Restarts by the `watch` key."""

from __future__ import annotations

import os
import re
from time import monotonic

import pytest

from lowsuper.client import Client
from tests.support import control
from tests.support.masters import DEADLINE, needs_root, wait_file
from tests.support.polling import wait_until
from tests.support.shell import Shell

SETTLE = "[uwsgi]\ntouch-settle = 50ms\n"


def daemon(name: str, keys: str, command: str = "sleep 1000") -> str:
    return f"[daemon:{name}]\ncommand = {command}\n{keys}\n"


def connect(masters) -> Client:
    return Client(control.socket_of(masters), end=monotonic() + 4 * DEADLINE)


def edit(masters, name: str, text: str = "text") -> None:
    path = masters.directory / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_name(f"{path.name}~").write_text(text)
    path.with_name(f"{path.name}~").rename(path)


def test_change_restarts_only_the_running_daemons_that_watch_the_file(masters):
    watch = "watch = src/**/*.py\nwatch = other\n"
    master = masters.start(
        SETTLE
        + daemon("web", f"{watch}replicas = 2")
        + daemon("ignores", f"{watch}watch_ignore = new")
        + daemon("stopped", watch)
    )
    with connect(masters) as client:
        client.stop("stopped")
        for run in (1, 2):
            edit(masters, "src/new/a.py", "x" * run)
            client.wait("web", past={"web-1": run, "web-2": run}, timeout=DEADLINE)
            client.reexec()
        master.wait_idle()
        assert [each.run for each in client.status().values()] == [3, 3, 1, 1]


def test_apply_replaces_the_patterns(masters):
    master = masters.start(SETTLE + daemon("app", "watch = old"))
    masters.write(SETTLE + daemon("app", "watch = new") + daemon("marker", "touch = mark"))
    with connect(masters) as client:
        client.apply(wait=True, timeout=DEADLINE)
        edit(masters, "old/a")
        edit(masters, "mark")
        client.wait("marker", past={"marker": 1}, timeout=DEADLINE)
        master.wait_idle()
        assert client.status()["app"].run == 1
        edit(masters, "new/a")
        client.wait("app", past={"app": 1}, timeout=DEADLINE)


@pytest.mark.slow
def test_change_during_a_reexec_is_not_lost(masters):
    hook = """import os, time
if os.environ.get("LOWSUPER_REEXEC", "").startswith("resume"):
    time.sleep(0.02)  # file timestamps are coarse
    open("src/app", "a").write("edited")
"""
    edit(masters, "site/sitecustomize.py", hook)
    edit(masters, "src/app")
    environment = {"PYTHONPATH": str(masters.directory / "site")}
    masters.start(SETTLE + daemon("app", "watch = src"), env=environment)
    with connect(masters) as client:
        client.reexec()
        client.wait("app", past={"app": 1}, timeout=DEADLINE)


def test_file_name_cannot_add_a_line_to_the_log(masters):
    (masters.directory / "src").mkdir()
    master = masters.start(SETTLE + daemon("app", "watch = src"))
    master.wait_idle()
    (masters.directory / "src" / "a\nlowsuper: forged\u2028").touch()
    master.wait_line(r"src/a\\nlowsuper: forged\\u2028")


@needs_root
@pytest.mark.parametrize("key", ["watch", "touch"])
def test_link_of_a_user_reveals_no_change_in_a_private_directory(masters, key):
    masters.directory.chmod(0o755)
    (masters.directory / "user").mkdir()
    for name, mode in (("private", 0o700), ("public", 0o755)):
        edit(masters, f"{name}/file")
        (masters.directory / name).chmod(mode)
        (masters.directory / "user" / name).symlink_to(f"../{name}")
        os.lchown(masters.directory / "user" / name, 4321, 4321)
    daemons = (daemon(name, f"{key} = user/{name}/file") for name in ("private", "public"))
    master = masters.start(SETTLE + "".join(daemons))
    master.wait_idle()
    with connect(masters) as client:
        edit(masters, "private/file", "changed")
        edit(masters, "public/file", "changed")
        client.wait("public", past={"public": 1}, timeout=DEADLINE)
        master.wait_idle()
        assert client.status()["private"].run == 1
    assert master.has_line("user/private .*uid 4321")


def test_change_starts_a_failed_manual_daemon_but_not_an_unstarted_one(masters):
    edit(masters, "src/app", "exit 1")
    keys = "watch = src\nrestart = never\nstart = manual"
    master = masters.start(SETTLE + daemon("idle", keys) + daemon("app", keys, "sh src/app"))
    with connect(masters) as client:
        client.start("app", wait=False)
        master.wait_event("DaemonDied", name="app")
        edit(masters, "src/app", "echo repaired; exec sleep 1000")
        master.wait_output("repaired")
        assert client.status()["idle"].run == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("keys", "warns"),
    [
        ("watch = src/*.py;src/*.js", True),
        ("watch = src/*.py src/*.js", True),
        ("watch = src/old *.py", False),
        ("watch = src/*.py, src/*.js", False),
        ("watch = src\nwatch_ignore = public logs", True),
        ("watch = src\nlog = src/app.log", False),
        ("watch = src\npidfile = ./src/pid\ndaemonize = true", True),
        ("watch = src\npidfile = src/pid\ndaemonize = true\nwatch_ignore = *.log, pid", False),
    ],
)
def test_check_warns_about_lists_and_the_daemons_own_files(masters, keys, warns):
    edit(masters, "src/app")
    path = masters.write("[uwsgi]\nchdir = {T}\n" + daemon("app", keys))
    result = masters.run("check", str(path))
    assert ("warning: app: watch" in result.stdout + result.stderr) == warns


def test_daemon_that_writes_a_watched_file_is_reported(masters):
    edit(masters, "src/app")
    command = "sleep 0.1; date >>src/state; exec sleep 1000"
    master = masters.start(SETTLE + daemon("app", "watch = src", command))
    master.wait_event("WatchLoopDetected", name="app")
    shell = Shell(masters.runtime)
    for subcommand in ("why", "status"):
        assert f"loop: {masters.directory}/src/state" in shell.pipe(subcommand).stdout


def test_daemon_that_writes_its_touch_file_is_reported_after_six_starts(masters):
    edit(masters, "state")
    command = "sleep 0.1; date >>state; exec sleep 1000"
    master = masters.start(SETTLE + daemon("app", "touch = state", command))
    master.wait_event("WatchLoopDetected", name="app", count=6)
    assert len((masters.directory / "state").read_text().splitlines()) >= 6
    assert "restarting" in masters.run("is-healthy").stdout


def test_lists_are_split_and_own_logs_are_ignored(masters):
    for name in ("a,b/x", "src/x", "lib/x"):
        edit(masters, name)
    (masters.directory / "link").symlink_to("src")
    keys = "watch = src/**, lib\nwatch = a,b\nwatch_ignore = *.tmp, uploads"
    master = masters.start(
        SETTLE
        + daemon("app", keys)
        + daemon("noisy", "log = link/noisy.log\nlog_maxsize = 4k", "seq 3000; exec sleep 1000")
    )
    wait_file(masters.directory / "src/noisy.log.1")
    for changed in ("lib/x", "a,b/x"):
        for name in ("src/x.tmp", "src/uploads/x", "src/noisy.log.2", changed):
            edit(masters, name, changed)
        master.wait_event("DaemonStopping", reason=f"watch {masters.directory}/{changed}")
        master.wait_started("app")


@pytest.mark.parametrize(
    ("options", "logs"),
    [
        ("", ["app.log-20270105", "app.log-2027-01-05.gz", "app.log.2.xz", "app.log.2.zst"]),
        pytest.param(
            "unshare = ipc\nlogto = {T}/src/master.log\nlog-maxsize = 1M\n",
            ["master.log", "master.log.1"],
            marks=needs_root,
        ),
        ("pidfile = {T}/src/pid\nmaster-fifo = {T}/src/fifo\nstats = {T}/src/stats\n", []),
    ],
    ids=["logrotate", "jail", "master"],
)
def test_backups_and_files_of_the_master_are_ignored(masters, options, logs):
    edit(masters, "src/x")
    keys = "watch = src\nlog = src/app.log"
    path = masters.write(SETTLE + options + daemon("app", keys, "touch up; exec sleep 1000"))
    masters.launch(str(path))
    wait_file(masters.directory / "up")
    for name in (*logs, "app.log-2"):
        edit(masters, f"src/{name}")
    wait_until(lambda: "watch /" in masters.run("why", "app").stdout)
    assert re.search(r"watch (/\S+):", masters.run("why", "app").stdout)[1].endswith("app.log-2")


def test_runtime_and_state_directories_are_ignored(masters):
    keys = "watch = .\nlog = ./out\nlog_maxsize = 1M"
    text = SETTLE + "state-dir = {T}/state\n" + daemon("app", keys, "echo hello; exec sleep 1000")
    master = masters.start(text)
    master.wait_idle()
    for name in ("state/x", ".run/x"):
        (masters.directory / name).write_text("text")
    master.wait_idle()
    (masters.directory / "state.1").mkdir()  # not a rotated log
    (masters.directory / "state.1/source").touch()
    master.wait_event("DaemonStopping", reason=f"watch {masters.directory}/state.1/source")


def test_pidfile_of_a_daemon_causes_no_restart(masters):
    keys = "watch = src\npidfile = src/app.pid\ndaemonize = true"
    edit(masters, "src/a")
    master = masters.start(SETTLE + daemon("app", keys) + daemon("marker", "watch = mark"))
    with connect(masters) as client:
        edit(masters, "mark")
        client.wait("marker", past={"marker": 1}, timeout=DEADLINE)
        master.wait_idle()
        run = client.status()["app"].run
        client.stop("app")
    assert run == 1


def test_pidfile_that_is_watched_by_name_causes_a_restart(masters):
    smart = daemon("db", "pidfile = {T}/db.pid\ndaemonize = true")
    masters.start(SETTLE + smart + daemon("app", "watch = db.pid"))
    with connect(masters) as client:
        run = client.status()["app"].run
        client.restart("db")
        client.wait("app", past={"app": run}, timeout=DEADLINE)
        client.stop("db")
