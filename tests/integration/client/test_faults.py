"""The faults that tests inject into a launched master, and the resources of its run."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
import time
from pathlib import Path

import pytest

import lowsuper
from lowsuper.client.launch import count_old_lines
from lowsuper.linux import proc
from tests.support.control import socket_of
from tests.support.masters import DEADLINE, wait_gone

PINGS = """
import os, socket, time
sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
while True:
    sock.sendto(b"READY=1\\nWATCHDOG=1", os.environ["NOTIFY_SOCKET"].replace("@", "\\0"))
    time.sleep(0.05)
"""
FAMILY = {"command": "sh -c 'setsid sleep 1000 & echo $!; wait'", "ready": "log:[0-9]+"}


def test_pause_covers_all_processes_and_ends_with_the_last_client():
    with lowsuper.launch({"db": FAMILY}) as master:
        pid = master.status()["db"].pid
        child = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        with master.paused("db"):
            with master.paused("db"):
                assert proc.stat(child).state == "T"
            assert proc.stat(child).state == "T"
        assert proc.stat(child).state != "T"


@pytest.mark.slow
def test_shell_with_job_control_does_not_notice_a_pause():
    script = "set -m; sh -c 'echo ready; exec sleep 1000'; exit"
    daemon = {"command": ["bash", "-c", script], "ready": "log:ready"}
    with lowsuper.launch({"db": daemon}) as master:
        for _ in range(20):
            with master.paused("db"):
                pass
        assert (master.status()["db"].state, master.status()["db"].run) == ("ready", 1)


def test_paused_daemon_stops_gracefully():
    script = "sleep 1000 & trap exit TERM; echo ready; wait"
    daemon = {"command": ["sh", "-c", script], "ready": "log:ready", "stop_timeout": 600}
    with lowsuper.launch({"db": daemon}) as master, master.paused("db"):
        master.stop("db", timeout=DEADLINE)
        with pytest.raises(lowsuper.ClientError) as error, master.paused("db"):
            pass
        assert error.value.code == "not-possible"


@pytest.mark.slow_matrix
@pytest.mark.parametrize("end", ["disconnect", "reexec", "shutdown"])
def test_smart_daemon_is_never_left_paused(masters, tmp_path, end):
    masters.allow_survivors()
    process = masters.start(
        f"[daemon:db]\ncommand = sh -c 'echo $$ >{tmp_path}/db.pid; exec sleep 1000'\n"
        f"pidfile = {tmp_path}/db.pid\n"
    )
    with lowsuper.Client(str(socket_of(masters))) as master, master.open_another() as holder:
        pid = master.wait("db", timeout=DEADLINE)["db"].pid
        holder.request("pause", names=["db"])
        assert proc.stat(pid).state == "T"
        {"disconnect": holder.close, "reexec": master.reexec, "shutdown": master.shutdown}[end]()
        os.kill(pid, signal.SIGTERM)  # takes effect only after SIGCONT
        wait_gone(pid)
    assert (process.wait() if end == "shutdown" else process.stop()) == 0


def test_pause_excuses_health_check_and_watchdog(tmp_path):
    (tmp_path / "pings.py").write_text(PINGS)
    sick = tmp_path / "sick"
    daemons = {
        "watched": {
            "command": [sys.executable, str(tmp_path / "pings.py")],
            "watchdog": "3s",
            "ready": "notify",
        },
        "checked": {
            "command": "sleep 1000",
            "health": f"exec:test ! -e {sick}",
            "health_every": "100ms",
            "health_fails": 1,
        },
    }
    with lowsuper.launch(daemons) as master:
        with master.paused("*"):
            sick.touch()
            time.sleep(3.5)  # longer than the watchdog allows
            assert [(each.run, each.ready) for each in master.status().values()] == [(1, True)] * 2
        master.wait("checked", "running", past={"checked": 1}, timeout=DEADLINE)


def test_requested_kills_keep_the_initial_delay_and_count_for_the_limit():
    daemon = {"command": "sleep 1000", "backoff": "10ms..1h", "max_restarts": "20/1h"}
    with lowsuper.launch({"db": daemon}) as master:
        for run in range(1, 21):  # with doubling, the delays would add up to hours
            master.signal("db", "KILL")
            master.wait("db", past={"db": run}, timeout=DEADLINE)
        master.signal("db", "KILL")
        assert master.wait("db", "stopped", timeout=DEADLINE)["db"].state == "failed"


def test_free_ports_are_distinct_unbound_and_stable():
    exports = ["A=%(free-port:a)", "B=%(free-port:b)", "C=%(free-port:a)"]
    daemon = {"command": "sleep 1000", "env": "PORT=%(free-port:a)"}
    with lowsuper.launch({"lowsuper": {"run-env": exports}, "db": daemon}) as master:
        assert master.environ["A"] == master.environ["C"] != master.environ["B"]
        with socket.socket() as server:
            server.bind(("", int(master.environ["A"])))
            assert not master.apply()["changes"]["changed"]


@pytest.mark.slow
@pytest.mark.parametrize("key", ["ready = tcp:", "listen = "])
def test_holder_of_a_port_is_named_if_the_daemon_fails_immediately(key):
    with socket.create_server(("127.0.0.1", 0)) as server:
        text = f"[daemon:db]\ncommand = false\n{key}127.0.0.1:{server.getsockname()[1]}\n"
        for _ in range(3):
            with pytest.raises(lowsuper.LaunchError, match=rf"pid {os.getpid()}\b"):
                lowsuper.launch(text).__enter__()


@pytest.mark.slow_matrix
@pytest.mark.parametrize(("name", "mode"), [("x" * 70, 0o755), ("a b", 0o755), ("p", 0o700)])
def test_unsuitable_tmpdir_is_avoided(tmp_path, monkeypatch, name, mode):
    (tmp_path / name).mkdir(mode)
    monkeypatch.setenv("TMPDIR", str(tmp_path / name))
    with lowsuper.launch({"db": "sleep 1000"}) as master:
        assert Path(master.directory).parent == Path("/tmp")


def test_directory_of_a_failed_launch_can_be_kept():
    with pytest.raises(lowsuper.LaunchError) as error:
        lowsuper.launch(
            {"db": {"command": "false", "ready": "log:x"}}, keep_failed=True
        ).__enter__()
    directory = error.value.message.split()[-1]
    assert Path(directory, ".logs/db.log").exists()
    shutil.rmtree(directory)


@pytest.mark.parametrize(
    ("before", "after", "count"),
    [
        ("", "a", 0),
        ("a a", "a a a", 2),
        ("a b c", "b c d", 2),
        ("a b", "a bc d", 1),
        ("a", "x y", 0),
    ],
)
def test_position_of_the_mark(before, after, count):
    assert count_old_lines(before.split(), after.split()) == count


def interrupt_request(client):
    def interrupt(_):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        client.wait("db", "stopped", tell=interrupt)


def test_response_to_an_interrupted_request_is_not_taken_for_the_next():
    with lowsuper.launch({"db": "sleep 1000"}) as master, master.open_another() as plain:
        interrupt_request(master)
        interrupt_request(plain)
        with master.open_another() as other:
            other.stop("db")
        assert master.logs("db") == []
        with pytest.raises(lowsuper.ClientError) as error:
            plain.status()
        assert error.value.code == "gone"


def test_stopped_master_is_shut_down():
    with lowsuper.launch({"db": "sleep 1000"}) as master:
        pid = master.status()["db"].pid
        os.kill(master.pid, signal.SIGSTOP)
    assert not proc.start_time(pid)
