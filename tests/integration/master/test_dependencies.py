"""Dependency order applies to every start, stop and restart."""

from __future__ import annotations

import json
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.events import exited, killed
from tests.support.live.tracing import suspended
from tests.support.masters import RUNTIME, replace_file, send, wait_gone
from tests.support.polling import wait_until
from tests.support.shell import PROGRAM, Shell

LOWSUPER = PROGRAM[-1]


@pytest.fixture
def shell(masters, monkeypatch):
    monkeypatch.setenv(RUNTIME, str(masters.runtime))
    return Shell(masters.runtime)


TEXT = """
[daemon:db]
command = sleep 1000
ready = exec:test -e {T}/up
touch = {T}/release; {T}/settings

[daemon:app]
command = sleep 1001
requires = db
"""


@pytest.mark.slow
def test_client_waits_for_its_database_at_every_start(masters, shell):
    up = masters.directory / "up"
    up.touch()
    master = masters.start(TEXT)
    db, app = master.pid_of("db"), master.pid_of("app")

    # Both daemons exit; the client waits without using up its restart limit.
    up.unlink()
    send(db, signal.SIGKILL)
    master.wait_started("db")
    send(app, signal.SIGKILL)
    master.wait_event("DaemonDied", name="app", status=killed(signal.SIGKILL))
    wait_until(lambda: "waiting for db" in shell.pipe("status").stdout, "it waits", 20, master)
    assert "waiting" in shell.pipe("status", "app").stdout
    assert "starts when db is ready" in shell.pipe("why", "app").stdout
    up.touch()
    master.wait_event("DaemonReady", name="db")
    master.wait_started("app")

    # A daemon stopped along with a required dependency starts again with it.
    assert shell.pipe("stop", "db").returncode == 0
    master.wait_event("DependencyUnavailable", name="app", dependency="db", started=False)
    assert "waiting for db" in shell.pipe("status", "app").stdout
    assert shell.pipe("start", "db").returncode == 0
    master.wait_started("app")

    # Changing two files in one deployment restarts both daemons once.
    assert shell.pipe("wait", "--all").returncode == 0
    with suspended(master.pid):  # or a stall between the changes could exceed touch-settle
        for name in ("release", "settings"):
            (masters.directory / name).touch()
    master.wait_event(
        "DaemonStopping",
        name="db",
        reason=re.compile("touch .*/(release|settings)"),
        signal=signal.SIGTERM,
    )
    master.wait_started("db")
    master.wait_started("app")
    assert shell.pipe("wait", "--all").returncode == 0
    assert len([line for line in master.lines if "db: touch" in line]) == 1, master.text


@pytest.mark.slow
def test_apply_fixes_unready_daemon_and_waits(masters, shell):
    text = "[daemon:web]\ncommand = sleep 1000\nready = exec:test -e {T}/"
    master = masters.begin(text + "never\n")
    master.wait_started("web")
    masters.write(text + "test.ini\n")
    assert shell.pipe("apply", "--timeout", "15").returncode == 0
    master.wait_event("StartupCompleted", count=1, failed=0)
    assert shell.pipe("is-ready", "web").returncode == 0
    masters.write(text + "never\n")
    done = shell.pipe("apply", "--timeout", "3")
    assert done.returncode == 124
    assert done.stdout.startswith("~ web  ready:\n"), "and what it was and is"
    assert "web: up, not ready" in done.stderr
    masters.write("[daemon:web]\ncommand = /no/such/program\n")
    done = shell.pipe("apply")
    assert done.returncode == 1
    assert "web failed to start: " in done.stderr


def test_restart_of_unready_daemon(masters, shell):
    never = "[daemon:web]\ncommand = sleep 1000\nready = exec:test -e {T}/never\n"
    master = masters.begin(never + "[daemon:app]\ncommand = sleep 1001\nrequires = web\n")
    old = master.wait_started("web")
    assert shell.pipe("restart", "--timeout", "0.5", "web").returncode == 124
    wait_gone(old)
    master.wait_event("DaemonStarted", name="web", pid=re.compile(rf"(?!{old}\b)\d+"))


def test_reload_reports_restart_count(masters, shell):
    masters.start("attach-daemon = sleep 1000\nattach-daemon = sleep 1001\n")
    assert (
        shell.pipe("reload").stdout
        == "restarting 2 daemons (use apply to restart only changed daemons)\n"
    )


def test_rejected_reload_announces_no_restart(masters, shell):
    masters.start("attach-daemon = sleep 1000\n")
    (path,) = json.loads(shell.pipe("status", "--json").stdout)["instance"]["files"]
    Path(path).write_text("[daemon:a]\nnice = x\n")
    done = shell.pipe("reload")
    assert done.returncode
    assert not done.stdout


def test_hook_at_the_end_of_a_reload_can_replace_a_smart_worker(masters):
    masters.allow_survivors()
    master = masters.start(
        """smart-attach-daemon = {T}/w.pid sh -c "echo $$ > {T}/w.pid; exec sleep 1000"
        exec-as-user-atexit = kill -TERM `cat {T}/w.pid`
        processes = 4
        """
    )
    assert master.has_line("exec-as-user-atexit=kill.*: this hook also runs on every reload")
    old = master.pid_of("sh")
    master.signal(signal.SIGHUP)
    wait_gone(old)
    master.wait_event("DaemonStarted", name="sh", pid=re.compile(rf"(?!{old}\b)\d+"))


def test_touch_hook_can_request_a_reload_that_has_hooks(masters):
    master = masters.start(
        f"touch-exec = {{T}}/go {LOWSUPER} reload\nexec-as-user = true\nattach-daemon = sleep 999"
    )
    (masters.directory / "go").touch()
    master.wait_event("ReloadCompleted")


def test_hook_of_a_reload_does_not_wait_for_its_own_start_in_an_unfinished_startup(masters):
    master = masters.begin(
        f"exec-as-user = test ! -e {{T}}/go || {LOWSUPER} start web || true\n"
        "[daemon:web]\ncommand = sleep 1000\nready = exec:test -e {T}/up\n"
    )
    old = master.wait_started("web")
    (masters.directory / "go").touch()
    master.signal(signal.SIGHUP)
    assert master.wait_started("web") != old


def test_start_waits_for_daemon_launched_by_another_service(masters):
    masters.allow_survivors()
    # The launcher exits with 0 and leaves no process: another program starts the daemon.
    master = masters.begin("attach-daemon2 = name=web,pidfile={T}/w.pid,freq=20,cmd=sleep 0\n")
    master.wait_event("WaitingForPidfile", name="web", status=exited(0), has_processes=False)
    with subprocess.Popen(["sleep", "1000"]) as other:
        try:
            replace_file(masters.directory / "w.pid", f"{other.pid}\n")
            assert master.wait_started("web") == other.pid
            master.wait_ready()
        finally:
            master.kill()
            other.kill()


@pytest.mark.slow
def test_why_without_names_shows_starting_daemons(masters, shell):
    master = masters.begin(
        "attach-daemon2 = name=good,cmd=sleep 1000\n"
        "attach-daemon2 = name=late,cmd=sleep 1001,ready=exec:false\n"
    )
    master.wait_started("late")
    assert "not ready" in shell.pipe("status", "late").stdout
    done = shell.pipe("why")
    assert done.stdout.startswith("no problem so far")
    assert "late: running (up, not ready" in done.stdout
    assert "good:" not in done.stdout
    both = shell.pipe("why", "good", "late").stdout
    assert both.index("good: ") < both.index("late: ")
    masters.write("attach-daemon2 = name=good,cmd=sleep 1000\n")
    assert shell.pipe("apply").returncode == 0
    assert shell.pipe("why").stdout == "no problems found in 1 daemon\n"


def test_progress_of_wait_names_only_the_awaited_daemons(masters, shell):
    masters.begin(
        "[daemon:setup]\ntype = oneshot\ncommand = true\n"
        "[daemon:tool]\nstart = manual\ncommand = sleep 1000\n"
        "[daemon:slow]\ncommand = sleep 1000\nready = file:never\nrequires = setup\n"
    ).wait_started("slow")
    progress = shell.pipe("wait", "--all", "--timeout", "2").stderr.splitlines()[0]
    assert re.findall("setup|tool|slow", progress) == ["slow"]
