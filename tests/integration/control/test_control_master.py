"""Control protocol requests to real masters."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import JAIL_RELOADING
from tests.support.hosts.jails import PatchedMaster, make_root
from tests.support.live.descriptors import wait_fds
from tests.support.masters import NOBODY, has_cgroups, is_alive, members_of, need, needs_root
from tests.support.polling import wait_until

SLEEP = "attach-daemon2 = name={},cmd=sleep 1000{}\n"


def sleeper(name: str, **keys) -> str:
    more = "".join(f",{key}={value}" for key, value in keys.items())
    return f"attach-daemon2 = name={name},cmd=sleep 1000{more}\n"


@pytest.fixture
def pair(masters):
    """A master of two daemons, and a client."""
    master = masters.start(sleeper("web") + sleeper("db"))
    with Client(socket_of(masters)) as client:
        yield master, client


def test_hello_identifies_master(masters):
    master = masters.start(sleeper("web"))
    with Client(socket_of(masters)) as client:
        instance = client.done("hello")["instance"]
    assert instance["name"] == "test"
    assert instance["pid"] == master.pid
    assert instance["files"] == [str(masters.directory / "test.ini")]
    assert instance["phase"] == "running"
    assert instance["jail"] is False
    assert instance["since"] <= time.monotonic()


def test_status_lists_daemons(pair):
    master, client = pair
    found = client.done("status")
    assert [each["name"] for each in found["daemons"]] == ["web", "db"]
    web = found["daemons"][0]
    assert (web["state"], web["ready"], web["pid"]) == ("running", True, master.pid_of("web"))
    assert (web["uid"], web["run"], web["restarts"], web["exit"]) == (os.getuid(), 1, 0, None)
    assert web["command"] == "sleep 1000"
    if web["kill_domain"] == "cgroup":
        procs = Path(web["leaf"], "cgroup.procs").read_text().split()
        assert procs == [str(web["pid"])]
    assert [each["name"] for each in client.done("status", "d*")["daemons"]] == ["db"]
    assert client.refused("status", "nope")[0] == "unknown-name"


def test_starts_reports_initial_starts(pair):
    _, client = pair
    web, db = client.done("starts")["daemons"]
    assert (web["name"], db["name"], web["first"], web["failure"]) == ("web", "db", [], None)
    client.done("restart", "web")
    client.wait("running", "web", past={"web": 1})
    assert client.done("starts", "web")["daemons"] == [web]  # a later run has no effect


def test_stop_start_restart_and_wait(pair):
    master, client = pair
    first = client.daemon("web")["pid"]
    assert client.done("stop", "web")["runs"] == {"web": 1}
    (web,) = client.wait("stopped", "web")
    assert (web["state"], web["pid"], web["exit"]["signal"]) == ("stopped", None, "SIGTERM")
    assert not is_alive(first)
    assert client.daemon("db")["state"] == "running"
    runs = client.done("start", "web")["runs"]
    (web,) = client.wait("running", "web", past=runs)
    assert web["run"] == 2
    runs = client.done("restart", "*")["runs"]
    found = client.wait("ready", "*", past=runs)
    assert [each["restarts"] for each in found] == [0, 0]  # counts only automatic restarts
    assert {each["run"] for each in found} == {2, 3}
    master.expect_no_event("DaemonDied")


def test_request_effect_is_visible_to_next_request(pair):
    _, client = pair
    client.send(b'{"do":"stop","names":["web"]}\n{"do":"status","names":["web"]}\n')
    assert client.next()["ok"] is True
    assert client.next()["daemons"][0]["state"] in ("stopping", "stopped")


@pytest.mark.slow
def test_other_clients_are_served_while_many_daemons_start(masters):
    masters.start("".join(sleeper(f"d{number}") for number in range(300)))
    with Client(socket_of(masters)) as client, Client(socket_of(masters)) as other:
        client.done("stop", "*")
        client.wait("stopped", "*")
        client.send(b'{"do":"start","names":["*"]}\n')
        count = 0
        while not select.select([client.socket], [], [], 0)[0]:
            other.done("hello")
            count += 1
        assert client.next()["ok"] is True
        assert count > 5
        assert len(client.wait("running", "*")) == 300


def test_signal_reaches_only_the_daemon(masters):
    text = "attach-daemon2 = name=web,cmd={D}/say_signals.py {T}/said,reload_signal=USR2\n"
    masters.start(text + sleeper("db"))
    with Client(socket_of(masters)) as client:
        client.wait("running", "web")
        client.done("signal", "db", signal="KILL")
        (db,) = client.wait("exited", "db", past={"db": 0})
        assert db["exit"]["signal"] == "SIGKILL"
        assert client.refused("reload", "db")[0] == "not-possible"
        client.done("stop", "db")
        client.wait("stopped", "db")
        assert client.refused("signal", "*", signal="HUP")[0] == "not-possible"


def test_events_are_streamed(pair):
    master, client = pair
    with Client(client.socket.getpeername()) as events:
        events.send(b'{"do":"events","names":["web"]}\n')
        assert events.next()["ok"] is True
        pid = client.daemon("web")["pid"]
        os.kill(pid, signal.SIGKILL)
        died = events.until("DaemonDied", daemon="web", pid=pid)
        assert died["line"].startswith(f"web: pid {pid} was killed by SIGKILL (9)")
        assert abs(died["time"] - time.time()) < 20
        assert abs(died["monotonic"] - time.monotonic()) < 20
        assert 0 <= died["age"] < 20
        events.until("state", daemon="web", state="running", run=2)
        client.done("stop", "db")
        client.wait("stopped", "db")
        client.done("stop", "web")
        assert events.until("DaemonEnding")["daemon"] == "web"
        assert master.stop() == 0
        while (event := events.next()) is not None:
            assert event["daemon"] == "web"


def test_subscriber_receives_the_events_of_the_shutdown(pair):
    master, client = pair
    with Client(client.socket.getpeername()) as events:
        events.send(b'{"do":"events"}\n')
        assert events.next()["ok"] is True
        assert master.stop() == 0
        received = [(each["event"], each["daemon"]) for each in iter(events.next, None)]
    assert {("DaemonGone", "web"), ("DaemonGone", "db")} <= set(received)
    assert received[-1] == ("MasterEnds", None)


def test_wait_fails_on_unreachable_state_or_timeout(masters):
    masters.start(
        "attach-daemon2 = name=bad,cmd=/bin/false,max_restarts=1/1m,backoff=10ms..10ms,"
        f"ready=file:{masters.directory}/never\n" + sleeper("web")
    )
    with Client(socket_of(masters)) as client:
        code, message = client.refused("wait", "bad", **{"for": "ready"})
        assert code == "failed"
        assert "failed" in message
        begin = time.monotonic()
        found = client.ask("wait", "web", **{"for": "stopped", "timeout": 0.2})
        assert found["error"] == "timeout"
        assert [each["name"] for each in found["daemons"]] == ["web"]
        assert 0.2 <= time.monotonic() - begin < 10
        assert client.daemon("bad")["state"] == "failed"
        client.done("reset-failed", "bad")
        assert client.daemon("bad")["state"] == "stopped"


def test_why_returns_full_details(masters):
    masters.start("attach-daemon2 = name=web,cmd=/nowhere/web,log=ring,backoff=1h\n")
    with Client(socket_of(masters)) as client:
        found = client.done("why", name="web")
        assert "execve /nowhere/web: No such file or directory" in found["failure"]
        assert found["state"] == "backoff"
        assert found["next_try"] > found["monotonic"]
        assert "restarts in" in found["decision"]
        assert found["history"][-1]["line"].startswith("web: execve /nowhere/web")
        assert client.refused("why", name="nope")[0] == "unknown-name"


def test_pattern_may_select_single_daemon(pair):
    _, client = pair
    assert client.done("why", name="w*")["name"] == "web"
    assert client.refused("why", name="*") == (
        "bad-request",
        'why requires exactly one daemon; "*" matches web, db',
    )
    assert client.refused("logs", name="x*") == ("unknown-name", 'no daemon matches "x*"')


def test_logs_returns_and_follows_output(masters):
    log = masters.directory / "web.log"
    masters.start(
        f"attach-daemon2 = name=web,cmd=sleep 1000,log={log}\n" + sleeper("db", log="stderr")
    )
    with Client(socket_of(masters)) as client, Client(socket_of(masters)) as second:
        with log.open("a") as file:
            file.write("one\ntwo\nthree\n")
        assert client.done("logs", name="web", lines=2)["lines"] == ["two", "three"]
        second.send(b'{"do":"logs","name":"web","lines":1,"follow":true}\n')
        assert second.next()["lines"] == ["three"]
        with log.open("a") as file:
            file.write("fo")
            file.flush()
            file.write("ur\nfive\n")
        lines = []
        while "five" not in lines:
            lines += second.next()["lines"]
        assert lines == ["four", "five"]
        code, message = client.refused("logs", name="db")
        assert code == "not-possible"
        assert "log = PATH" in message


def test_reload_responds_after_the_files_are_read(masters):
    master = masters.start(sleeper("web"))
    with Client(socket_of(masters)) as client:
        assert client.done("diff")["changes"] == {
            "added": [], "removed": [], "changed": {}, "master": [], "values": [],
        }  # fmt: skip
        masters.write(sleeper("web", stop_timeout=3) + sleeper("db"))
        changes = client.done("diff")["changes"]
        assert changes["added"] == ["db"]
        assert changes["changed"] == {"web": ["stop_timeout"]}
        masters.write(sleeper("web", colour="red"))
        found = client.ask("reload")
        assert found["error"] == "failed"
        assert any("colour" in line for line in found["problems"])
        assert client.refused("diff")[0] == "failed"
        assert client.daemon("web")["run"] == 1
        masters.write(sleeper("db"))
        client.done("reload")
        master.wait_event("ReloadCompleted")  # the response can precede the activation
        client.wait("running", "db")
        assert [each["name"] for each in client.done("status")["daemons"]][:1] == ["db"]


def test_adopted_daemon_reports_its_cgroup(masters):
    need(has_cgroups(), "cgroup v2 that can be written")
    masters.allow_survivors()
    master = masters.start(sleeper("web", pidfile="{T}/web.pid", daemonize="true"))
    with Client(socket_of(masters)) as client:
        before = client.daemon("web")
        client.done("reload")
        master.wait_event("ReloadCompleted")
        web = client.daemon("web")
    assert (web["pid"], web["run"]) == (before["pid"], before["run"] + 1)
    assert web["leaf"] == before["leaf"]
    assert members_of(Path(web["leaf"])) == {web["pid"]}


def test_adopt_outlasts_the_start_of_a_wanted_daemon(masters):
    masters.allow_survivors()
    masters.start(
        sleeper("db", ready="exec:sleep 0.2")
        + sleeper("web", pidfile="{T}/web.pid", daemonize="true", wants="db")
    )
    with Client(socket_of(masters)) as client, subprocess.Popen(["sleep", "1000"]) as process:
        try:
            client.wait("running", "web")
            client.done("stop", "web", "db")
            client.wait("stopped", "web", "db")
            client.done("adopt", name="web", pid=process.pid)
            assert client.daemon("web")["pid"] == process.pid
        finally:
            process.kill()


def test_refused_restart_leaves_a_stopped_job_stopped(masters):
    program = masters.directory / "program"
    program.symlink_to("/bin/sleep")
    masters.start(
        f"[daemon:web]\ncommand = {program} 1000\n"
        "[daemon:job]\ncommand = true\ntype = oneshot\nevery = 1h\n"
    )
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        client.done("stop", "job")
        program.unlink()
        assert client.refused("restart", "*")[0] == "failed"
        assert client.daemon("job")["operator_stop"]


def test_wait_for_a_group_of_manual_daemons_lasts_until_they_run(masters):
    masters.start(sleeper("web") + sleeper("tool", start="manual", groups="tools"))
    with Client(socket_of(masters)) as client:
        assert client.refused("wait", "tools", timeout=0)[0] == "timeout"
        client.done("start", "tools")
        client.wait("ready", "tools")


@pytest.mark.parametrize("pattern", ["*", "tools"])
def test_wait_includes_a_manual_task_that_is_running(masters, pattern):
    task = "command = sleep 1000\ntype = oneshot\nstart = manual\ngroups = tools\n"
    master = masters.start(f"{sleeper('web')}[daemon:export]\n{task}")
    with Client(socket_of(masters)) as client:
        client.done("start", "export")
        master.wait_started("export")
        error, message = client.refused("wait", pattern, timeout=0)
        assert (error, "export" in message) == ("timeout", True)


def test_wait_for_a_manual_group_accepts_the_one_task_that_has_run(masters):
    task = "command = true\ntype = oneshot\nstart = manual\ngroups = tools\n"
    masters.start(f"{sleeper('web')}[daemon:export]\n{task}[daemon:import]\n{task}")
    with Client(socket_of(masters)) as client:
        client.done("start", "export")
        client.wait("ready", "export")
        client.done("wait", "tools", timeout=0)


def test_signal_reaches_the_old_instance_while_the_new_one_is_retried(masters):
    keys = {"overlap": "true", "ready": "exec:true", "pre_start": "mkdir {T}/once"}
    masters.start(sleeper("web", **keys))
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        client.done("restart", "web")
        wait_until(lambda: client.daemon("web")["state"] == "backoff")
        assert client.done("signal", "web", signal="CONT")["names"] == ["web~1"]


def test_a_pattern_skips_the_processes_that_are_leaving(masters):
    keys = {"stopsignal": "CONT", "stop_timeout": "10m", "reload_command": "true"}
    masters.start(sleeper("web", reload_command="true") + sleeper("old", **keys))
    with Client(socket_of(masters)) as client:
        client.wait("ready", "*")
        masters.write(sleeper("web", reload_command="true"))
        client.done("apply")
        wait_until(lambda: client.daemon("old")["state"] == "stopping")
        try:
            client.done("wait", "*", timeout=0)
            assert client.done("reload", "*")["names"] == ["web"]
            assert client.refused("wait", "old", timeout=0)[0] == "timeout"
        finally:
            client.done("signal", "old", signal="KILL")


def test_try_restart_of_a_pattern_lets_a_job_finish(masters):
    masters.start(sleeper("web") + sleeper("backup", every="1h"))
    with Client(socket_of(masters)) as client:
        client.wait("running", "web", "backup")
        assert client.done("try-restart", "*")["names"] == ["web"]
        assert client.done("try-restart", "backup")["names"] == ["backup"]


def test_a_manual_group_includes_its_failed_member(masters):
    tool = "command = false\nstart = manual\nrestart = never\ngroups = tools\n"
    masters.start(f"{sleeper('web')}[daemon:a]\n{tool}[daemon:b]\n{tool}")
    with Client(socket_of(masters)) as client:
        client.done("start", "a")
        wait_until(lambda: client.daemon("a")["state"] == "failed")
        assert client.refused("wait", "tools", timeout=0)[0] == "failed"
        assert client.done("restart", "tools")["names"] == ["a"]


def test_attach_reaches_the_old_instance_after_a_failed_overlap(masters):
    keys = {"overlap": "true", "ready": "exec:true", "pre_start": "mkdir {T}/once"}
    masters.start(sleeper("web", stdin="pipe", **keys))
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")
        client.done("restart", "web")
        wait_until(lambda: client.daemon("web")["state"] == "backoff")
        assert client.done("attach", name="web")["name"] == "web~1"


def test_apply_affects_only_changed_daemons(masters):
    masters.start(sleeper("web") + sleeper("old") + sleeper("db"))
    with Client(socket_of(masters)) as client:
        web, db = client.daemon("web")["pid"], client.daemon("db")["pid"]
        masters.write(sleeper("web") + sleeper("db", nice=3) + sleeper("new"))
        found = client.done("apply")
        assert sorted(found["names"]) == ["db", "new", "old"]
        assert found["changes"]["removed"] == ["old"]
        client.wait("running", "db", past={"db": 1})
        client.wait("running", "new")
        assert client.daemon("web")["pid"] == web
        assert client.daemon("db")["pid"] != db
        masters.write("nonsense\n" + sleeper("web", colour="red"))
        assert client.refused("apply")[0] == "failed"


@needs_root
@pytest.mark.parametrize("log", ["ring", "{T}/db.log,log_maxsize=1M"])
def test_changed_daemon_restarts_with_old_identity_until_replaced(open_masters, log):
    """The daemon stops after its dependents; until then it is restarted if it crashes."""
    uids = open_masters.directory / "uids"
    uids.touch()
    uids.chmod(0o666)
    web = "attach-daemon2 = name=web,cmd={D}/ignore_term.sh,requires=db,stop_timeout=1h\n"
    crashes = f"sh -c 'id -u >> {uids}; sleep 0.1; exit 1'"
    db = f"attach-daemon2 = name=db,cmd={crashes},uid=nobody,backoff=10ms..10ms,log={log}\n"
    master = open_masters.start(db + web)
    master.wait_output("settled")
    with Client(socket_of(open_masters)) as client:
        client.wait("running", "web")
        open_masters.write(sleeper("db") + web)  # root's, and without such a log
        client.done("reload")
        count = len(uids.read_text().split())
        wait_until(lambda: len(uids.read_text().split()) > count + 1, "no restart", master=master)
        assert is_alive(master.pid_of("web"))
        client.done("shutdown", kill=True)
    assert set(uids.read_text().split()) == {str(NOBODY)}
    assert master.wait() == 0


def test_shutdown_reports_pending_daemons(masters):
    master = masters.start("attach-daemon2 = name=web,cmd={D}/ignore_term.sh,stop_timeout=1\n")
    master.wait_output("settled")
    with Client(socket_of(masters)) as client:
        client.wait("running", "web")
        pid = client.daemon("web")["pid"]
        waiting = client.done("shutdown", wait=True)["waiting"]
        assert [(each["name"], each["pid"]) for each in waiting] == [("web", pid)]
        assert waiting[0]["process_state"] in ("S", "R", "D")
        lines = [waiting]
        while (found := client.next()) is not None:
            lines.append(found["waiting"])
        assert len(lines) >= 2
    assert master.wait() == 0
    assert not Path(socket_of(masters)).exists()


def test_shutdown_kill_does_not_wait(masters):
    master = masters.start("attach-daemon2 = name=web,cmd={D}/ignore_term.sh,stop_timeout=60\n")
    master.wait_output("settled")
    with Client(socket_of(masters)) as client:
        client.done("shutdown", kill=True)
    assert master.wait() == 0


PRINT_IMPORTS = """
import sys
sys.addaudithook(
    lambda event, args: event == "import" and not args[1] and print("IMPORT", args[0], flush=True)
)
"""


@pytest.mark.slow
def test_idle_master_imports_nothing_and_never_wakes(masters):
    path = masters.write(sleeper("web"))
    master = masters.adopt(PatchedMaster(PRINT_IMPORTS, str(path), cwd=masters.directory))
    master.wait_ready()
    master.wait_idle()
    assert not master.has_line("IMPORT _json")
    with Client(socket_of(masters)) as client:
        client.done("status")
        master.wait_output("IMPORT _json")
        # An idle client does not wake the master.
        master.expect_no_wakeup(0.3)


@pytest.mark.parametrize("option", ["control", "stats", "metrics"])
def test_out_of_band_byte_does_not_block_server(masters, option):
    """The byte makes the socket readable without providing data, so the read must not block."""
    path = masters.directory / "s.sock"
    text = "" if option == "control" else f"{option} = {path}\nstats-http = true\n"
    master = masters.start(text + sleeper("web"))
    with socket.socket(socket.AF_UNIX) as odd, Client(socket_of(masters)) as client:
        odd.connect(socket_of(masters) if option == "control" else str(path))
        odd.send(b"x", socket.MSG_OOB)
        for _ in range(3):
            client.done("hello")
        master.expect_no_wakeup(0.3)
        odd.send(b"y", socket.MSG_OOB)
        client.done("hello")
    assert master.stop() == 0


@needs_root
def test_master_that_drops_privileges_serves_its_user_and_root(open_masters):
    text = f"uid = {NOBODY}\ngid = {NOBODY}\n" + sleeper("web")
    master = open_masters.start(text)
    path = socket_of(open_masters)
    status = os.stat(path)
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (NOBODY, NOBODY, 0o660)
    with Client(path) as client:
        assert client.daemon("web")["uid"] == NOBODY
        client.done("restart", "web")
        client.wait("running", "web", past={"web": 1})
        client.done("why", name="web")
    assert master.stop() == 0
    # The master cannot remove files that root created; the next master cleans up.
    master = open_masters.start(text)
    with Client(path) as client:
        client.done("hello")
    assert master.stop() == 0


# In a jail.


@pytest.fixture
def jailed(masters, tmp_path):
    root = make_root(tmp_path / "root")
    log = f"attach-daemon2 = name=web,cmd=/bin/sleep 1000\nnamespace = {root}:testns\n"
    return masters.start(log)


@needs_root
def test_clients_of_a_jail_are_served_inside(masters, jailed):
    path = socket_of(masters)
    with Client(path) as client:
        hello = client.done("hello")["instance"]
        assert (hello["jail"], hello["pid"], hello["phase"]) == (True, jailed.pid, "running")
        # The preceding and following requests in the same packet are forwarded too.
        client.send(b'{"do":"hello"}\n{"do":"status"}\n{"do":"stop","names":["web"]}\n{"do":')
        assert client.next()["instance"]["pid"] == jailed.pid
        found = client.next()
        assert [each["name"] for each in found["daemons"]] == ["web"]
        assert found["instance"]["pid"] == jailed.pid
        assert client.next()["names"] == ["web"]
        client.send(b'"wait","names":["web"],"for":"stopped"}\n')
        assert client.next()["daemons"][0]["state"] == "stopped"
        runs = client.done("start", "web")["runs"]
        client.wait("running", "web", past=runs)
        client.done("why", name="web")
    wait_fds(jailed.pid, lambda fds: not any("memfd:client" in fd for fd in fds.values()))


@needs_root
def test_jail_is_reloaded_and_shut_down_from_outside(masters, jailed):
    path = socket_of(masters)
    text = (masters.directory / "test.ini").read_text()
    with Client(path) as client:
        masters.write(text.replace("1000", "1001"))
        assert client.done("diff")["changes"]["changed"] == {"web": ["command"]}
        masters.write(text + "attach-daemon2 = colour=red\n")
        found = client.ask("reload")
        assert found["error"] == "failed"
        assert found["problems"]
        masters.write(text.replace("1000", "1001"))
        client.done("reload")
        jailed.wait_line(JAIL_RELOADING)
    jailed.wait_started("web")
    with Client(path) as client:
        assert client.daemon("web")["command"] == "/bin/sleep 1001"
    with Client(path) as client:
        assert client.done("shutdown", wait=True)["waiting"] is not None
        while client.next() is not None:
            pass
    assert jailed.wait() == 0
    assert not Path(path).exists()


@needs_root
def test_apply_in_jail_affects_only_changed_daemons(masters, jailed):
    path = socket_of(masters)
    text = (masters.directory / "test.ini").read_text()
    new = "attach-daemon2 = name=db,cmd=/bin/sleep {}\n"
    with Client(path) as client:
        web = client.daemon("web")["pid"]
        masters.write(text + new.format(1))
        # The files are outside, and this client is inside by now.
        assert client.refused("apply") == client.refused("apply")
        assert "new connection" in client.refused("diff")[1]
    with Client(path) as client:
        assert client.done("apply")["changes"]["added"] == ["db"]
        client.wait("running", "db")
        assert client.daemon("web")["pid"] == web
    masters.write(text + new.format(2))
    with Client(path) as client:
        assert client.done("diff")["changes"]["changed"] == {"db": ["command"]}
        assert client.done("apply")["names"] == ["db"]
        client.wait("running", "db", past={"db": 1})
        assert client.daemon("db")["command"] == "/bin/sleep 2"
        assert client.daemon("web")["pid"] == web
    for more, reason in (
        ("master-as-root = true\n", "use reload"),
        ("attach-daemon2 = cmd=/bin/sleep 3,colour=red\n", "unknown daemon key"),
    ):
        masters.write(text + new.format(2) + more)
        with Client(path) as client:
            assert reason in client.refused("apply")[1]
    masters.write(text)
    with Client(path) as client:
        assert client.done("apply")["changes"]["removed"] == ["db"]
        assert client.daemon("web")["pid"] == web
    assert jailed.stop() == 0


@needs_root
def test_client_inside_can_shut_down_too(masters, jailed):
    with Client(socket_of(masters)) as client:
        client.daemon("web")
        client.done("shutdown")
    assert jailed.wait() == 0


@needs_root
def test_permissions_apply_inside_the_jail(open_masters, tmp_path):
    root = make_root(Path(open_masters.directory) / "root")
    text = f"attach-daemon2 = name=web,cmd=/bin/sleep 1000\nnamespace = {root}:testns\n"
    open_masters.start(text + "control-allow = nobody status\n")
    path = socket_of(open_masters)
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setgroups([])
            os.setresgid(NOBODY, NOBODY, NOBODY)
            os.setresuid(NOBODY, NOBODY, NOBODY)
            with Client(path) as client:
                words = [str(client.ask("status")["ok"])]
                words += [client.ask("stop", "web").get("error", "")]
                words += [client.ask("shutdown").get("error", "")]
            os.write(write_fd, " ".join(words).encode())
        finally:
            os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd) as file:
        assert file.read() == "True not-permitted not-permitted"
    os.waitpid(child, 0)
