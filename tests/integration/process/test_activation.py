"""Socket activation and manual start under a real master."""

from __future__ import annotations

import os
import shutil
import signal
import socket

import pytest

from lowsuper.linux.latch import ReadabilityLatches
from tests.support.control import Client, socket_of
from tests.support.masters import wait_gone
from tests.support.ports import free_port
from tests.support.shell import Shell

SERVER = """
import os, socket, sys
listener = socket.socket(fileno=3)
while True:
    connection, _ = listener.accept()
    connection.sendall(b"%d\\n" % os.getpid())
    connection.recv(1)
    connection.close()
"""


@pytest.fixture
def server(masters):
    """Return the configuration of a daemon that sends its pid to each client of an address."""
    program = masters.directory / "server.py"
    program.write_text(SERVER)

    def write(address, *more):
        lines = f"[daemon:tool]\ncommand = python3 {program}\nlisten = {address}\nstart = on-demand"
        return "\n".join((lines, *more, ""))

    return write


def open_connection(address, previous=None):
    """Return an open connection and the pid of the process that accepted it."""
    family = socket.AF_INET if isinstance(address, tuple) else socket.AF_UNIX
    connection = socket.socket(family)
    connection.settimeout(60)
    connection.connect(address)
    if previous:
        previous.close()  # only now, so that the daemon is never idle
    return connection, int(connection.makefile().readline())


@pytest.mark.slow_matrix
@pytest.mark.parametrize("kind", ["tcp", "unix", "abstract"])
def test_daemon_starts_on_connection_and_stops_when_idle(masters, server, kind):
    path = f"{masters.directory}/socket"
    port = free_port()
    written, address = {
        "tcp": (f"127.0.0.1:{port}", ("127.0.0.1", port)),
        "unix": (path, path),
        "abstract": (f"@{path}", f"\0{path}"),
    }[kind]
    master = masters.start(server(written, "idle_stop = 1s"))
    with Client(socket_of(masters)) as client:
        assert client.daemon("tool")["state"] == "listening"
        first, pid = open_connection(address)
        assert client.daemon("tool")["pid"] == pid
        # Exceed the idle timeout; a connected client is not disconnected.
        second, other = reconnect_later(address, first)
        assert other == pid
        second.close()
        master.wait_line(r"tool: no connections for 1\.?\d* s")
        client.wait("stopped", "tool")
        third, new = open_connection(address)
        third.close()
        assert new != pid
    assert master.stop() == 0


def reconnect_later(address, first):
    """Keep the first connection open for a while, then open another."""
    first.settimeout(2.5)
    with pytest.raises(TimeoutError):
        first.recv(1)
    return open_connection(address, first)


@pytest.mark.slow
def test_connection_during_stop_is_served_by_the_next_process(masters, server):
    path = f"{masters.directory}/socket"
    master = masters.start(server(path))
    connection, pid = open_connection(path)
    assert master.wait_started("tool") == pid
    os.kill(pid, signal.SIGSTOP)
    waiting = socket.socket(socket.AF_UNIX)
    waiting.settimeout(60)
    waiting.connect(path)
    os.kill(pid, signal.SIGKILL)  # after a crash, the daemon restarts and serves the waiting client
    assert int(waiting.makefile().readline()) == master.wait_started("tool")
    connection.close()
    waiting.close()
    assert master.stop() == 0


@pytest.mark.slow
def test_manually_stopped_daemon_is_not_activated(masters, server):
    path = f"{masters.directory}/socket"
    master = masters.start(server(path) + "[daemon:web]\ncommand = sleep 1000\n")
    with Client(socket_of(masters)) as client:
        client.done("stop", "tool")
        assert client.daemon("tool")["state"] == "stopped"
        waiting = socket.socket(socket.AF_UNIX)
        waiting.settimeout(60)
        waiting.connect(path)
        assert client.done("restart", "web")["names"] == ["web"]  # lets the event loop run
        assert client.daemon("tool")["run"] == 0
        client.done("start", "*")  # re-enables activation
        assert int(waiting.makefile().readline()) == client.daemon("tool")["pid"]
        waiting.close()
    assert master.stop() == 0


def test_socket_that_is_unavailable_is_reported_by_a_start(masters, server):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        master = masters.start(server(f"127.0.0.1:{port}", "backoff = 0.2s"))
        master.wait_line("tool: .*another process is listening")
    master.wait_started("tool")
    assert master.stop() == 0


@pytest.mark.slow
def test_reload_and_reexec_keep_waiting_daemons_and_sockets(masters, server):
    path = f"{masters.directory}/socket"
    text = server(path)
    master = masters.start(text)
    with Client(socket_of(masters)) as client:
        client.done("reload")
        master.wait_event("ReloadCompleted")
        assert client.daemon("tool")["state"] == "listening"
        client.done("reexec")
    with Client(socket_of(masters)) as client:
        assert client.daemon("tool")["state"] == "listening"
        connection, pid = open_connection(path)
        client.done("reexec")
    with Client(socket_of(masters)) as client:
        assert client.daemon("tool")["pid"] == pid
        client.done("stop", "tool")
    connection.close()
    assert master.stop() == 0


def test_manual_daemon_starts_only_on_request_and_survives_a_reload(masters):
    text = "[daemon:chore]\ncommand = sleep 1000\nstart = manual\n"
    master = masters.start(text + "[daemon:web]\ncommand = sleep 1000\n")
    with Client(socket_of(masters)) as client:
        assert client.done("start", "*")["names"] == ["web"]
        assert client.daemon("chore")["state"] == "stopped"
        client.done("start", "chore")
        pid = master.wait_started("chore")
        client.done("reload")
        assert master.wait_started("chore") != pid
    assert master.stop() == 0


def test_group_starts_manual_daemons_only_if_it_has_no_others(masters):
    master = masters.start(
        "[daemon:chore]\ncommand = sleep 1000\nstart = manual\ngroups = chores mixed\n"
        "[daemon:web]\ncommand = sleep 1000\ngroups = mixed\n"
    )
    with Client(socket_of(masters)) as client:
        assert client.done("start", "mixed")["names"] == ["web"]
        assert client.done("start", "chores")["names"] == ["chore"]
    master.wait_started("chore")


def test_latch_records_an_accepted_connection_and_releases_the_socket():
    latches = ReadabilityLatches()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        latches.arm("web", [listener.fileno()])
        assert not latches.take("web")
        socket.create_connection(address).close()
        listener.accept()[0].close()
        assert latches.take("web")
        latches.arm("web", [listener.fileno()])
        assert not latches.cancel("web")
    socket.create_server(address).close()


@pytest.mark.slow
def test_health_checks_do_not_count_as_activity(masters, server):
    path = f"{masters.directory}/socket"
    text = server(path, "idle_stop = 2s", f"health = unix:{path}", "health_every = 500ms")
    tolerant = SERVER.replace(
        "    connection.sendall", "    if connection.recv(1): connection.sendall"
    )
    (masters.directory / "server.py").write_text(tolerant)
    master = masters.start(text)
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
    wait_gone(master.wait_started("tool"))
    with Client(socket_of(masters)) as client:
        (daemon,) = client.wait("stopped", "tool")
        assert daemon["run"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["unlink", "rmtree", "rename", "unix", "abstract", "tcp"])
def test_restart_repairs_the_socket(masters, server, damage):
    directory, port = masters.directory / "sockets", free_port()
    directory.mkdir()
    path = f"{directory}/socket"
    written, address = {
        "tcp": (f"127.0.0.1:{port}", ("127.0.0.1", port)),
        "abstract": (f"@{path}", f"\0{path}"),
    }.get(damage, (path, path))
    removals = {
        "unlink": lambda: os.unlink(path),
        "rmtree": lambda: shutil.rmtree(directory),
        "rename": lambda: directory.rename(masters.directory / "moved"),
    }
    if damage not in removals:
        handler = "import signal\nsignal.signal(15, lambda *_: sys.exit(listener.shutdown(2)))"
        (masters.directory / "server.py").write_text(handler + SERVER)
    master = masters.start(server(written, "idle_stop = 1h"))
    connection, old = open_connection(address)
    connection.close()
    assert master.wait_started("tool") == old
    if damage in removals:
        removals[damage]()
    with Client(socket_of(masters)) as client:
        client.done("restart", "tool")
    new = master.wait_started("tool")
    connection, pid = open_connection(address)
    connection.close()
    assert pid == new


@pytest.mark.slow
@pytest.mark.parametrize(
    ("delay", "keys", "code"),
    [
        (2, "start_timeout = 30s", 0),
        (0, "auto_revert = true\nstart_timeout = 30s", 0),
        (1000, "", 1),
        (1000, "auto_revert = true", 1),
        (1000, "overlap = true", 1),
    ],
)
def test_trial_that_outlasts_idle_stop_has_a_verdict(masters, delay, keys, code):
    def text(delay, idle_stop):
        return (
            f"[daemon:tool]\ncommand = sleep {delay}; echo up; exec sleep 1000\nready = log:up\n"
            f"listen = {{T}}/socket\nstart = on-demand\nidle_stop = {idle_stop}\n{keys}\n"
        )

    masters.start(text(0, "1h"))
    shell = Shell(masters.runtime)
    assert shell.pipe("start", "tool").returncode == 0
    masters.write(text(delay, "500ms"))
    result = shell.pipe("apply", "--timeout", "20")
    assert result.returncode == code, result.stderr
