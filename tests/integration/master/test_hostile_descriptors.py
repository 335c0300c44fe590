"""Descriptors whose release blocks, sent to each of the master's UNIX sockets."""

from __future__ import annotations

import os
import select
import signal
import socket
import struct
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from lowsuper.linux.discard import MAX_CHILDREN
from tests.support.control import Client, socket_of
from tests.support.hosts.jails import make_root
from tests.support.masters import DEADLINE, find_children, needs_root, read_environ
from tests.support.pidfds import pidfd_open
from tests.support.polling import wait_until

CONFIG = """
stats = {T}/stats
metrics = {T}/metrics
setns-socket = {T}/setns
syslog-socket = {T}/syslog
[daemon:web]
command = sleep 1000
notify_access = main
listen = {T}/listen
"""
HELLO = b'{"do":"hello"}\n'


@pytest.fixture
def master(masters):
    master = masters.start(CONFIG)
    environ = wait_until(lambda: read_environ(str(master.pid_of("web"))))  # empty during execve(2)
    master.paths = {name: f"{masters.directory}/{name}" for name in ("stats", "metrics", "setns")}
    master.paths["control"] = socket_of(masters)
    master.paths |= {name: f"{masters.directory}/{name}" for name in ("listen", "syslog")}
    master.paths["notify"] = environ.partition(b"NOTIFY_SOCKET=")[2].partition(b"\0")[0]
    return master


@pytest.fixture
def stack():
    """Holds the far ends of the descriptors. Closing it ends every wait."""
    with ExitStack() as stack:
        yield stack


def fill(sock):
    with suppress(BlockingIOError):
        while True:
            sock.send(bytes(65536), socket.MSG_DONTWAIT)


def lingering_socket(stack):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    sock = socket.create_connection(server.getsockname())
    fill(sock)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 1000))
    return sock.detach()


def nested_socket(stack):
    sender, receiver = socket.socketpair()
    with sender:
        pass_fd(sender, lingering_socket(stack))
    return receiver.detach()


def locked_pipe(stack):
    """Return a pipe whose mutex is held by a blocked splice(2). No signal interrupts its close."""
    read_fd, write_fd = os.pipe()
    os.write(write_fd, b"x")
    sender, receiver = socket.socketpair()
    fill(sender)

    def splice():
        with sender, suppress(OSError):
            os.splice(read_fd, sender.fileno(), 1)
        os.close(read_fd)

    thread = threading.Thread(target=splice)
    thread.start()
    stack.callback(thread.join)
    stack.enter_context(receiver)
    syscall = Path(f"/proc/self/task/{thread.native_id}/syscall")
    while syscall.read_text().split()[1:2] != [hex(read_fd)]:
        os.sched_yield()
    return write_fd


def pass_fd(sock, fd, data=b"X=1", flags=0):
    sock.sendmsg([data], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd))], flags)
    os.close(fd)


def connect(master, name, stack):
    kind = socket.SOCK_DGRAM if name in ("notify", "syslog") else socket.SOCK_STREAM
    sock = stack.enter_context(socket.socket(socket.AF_UNIX, kind))
    sock.settimeout(DEADLINE)
    sock.connect(master.paths[name])
    return sock


@contextmanager
def suspended(pid):
    """Keep the master from reading, so that the test's close is never the last."""
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def expect_barrier(master, stack):
    read_fd, write_fd = os.pipe()
    stack.callback(os.close, read_fd)
    pass_fd(connect(master, "notify", stack), write_fd, b"BARRIER=1")
    assert select.select([read_fd], [], [], DEADLINE)[0]


@pytest.mark.parametrize("make", [lingering_socket, nested_socket, locked_pipe])
@pytest.mark.parametrize("name", ["notify", "control", "stats", "metrics", "setns", "listen"])
def test_master_answers_reexecs_and_exits(masters, master, stack, name, make):
    with suspended(master.pid):
        pass_fd(connect(master, name, stack), make(stack))
    expect_barrier(master, stack)
    with Client(socket_of(masters)) as client:
        client.done("status")
        client.done("reexec")
    master.signal(signal.SIGTERM)
    assert select.select([stack.enter_context(open_pidfd(master.pid))], [], [], DEADLINE)[0]


@contextmanager
def open_pidfd(pid):
    fd = pidfd_open(pid)
    yield fd
    os.close(fd)


@pytest.mark.parametrize("flags", [0, socket.MSG_OOB])
def test_request_with_a_descriptor_is_served(master, stack, flags):
    with suspended(master.pid):
        sock = connect(master, "control", stack)
        pass_fd(sock, lingering_socket(stack), b" ", flags)
        pass_fd(sock, lingering_socket(stack), HELLO)
    assert b'"ok"' in sock.recv(4096)


def test_socket_that_a_reload_closes(masters, master, stack):
    pass_fd(connect(master, "listen", stack), lingering_socket(stack))
    masters.write(CONFIG.replace("listen = {T}/listen\n", ""))
    with Client(socket_of(masters)) as client:
        client.done("reload")
        client.done("status")
    wait_until(lambda: not os.path.exists(master.paths["listen"]), "the socket is not removed")


def test_lingering_sockets_leave_no_process_blocked(master, stack):
    for _ in range(MAX_CHILDREN // 8 + 1):
        with suspended(master.pid):
            for _ in range(8):
                pass_fd(connect(master, "notify", stack), lingering_socket(stack))
        expect_barrier(master, stack)


def test_blocked_processes_are_limited(masters, master, stack):
    with ExitStack() as pipes:
        for number in range(MAX_CHILDREN + 4):
            with suspended(master.pid):
                pass_fd(connect(master, "notify", stack), locked_pipe(pipes))
                pass_fd(connect(master, "stats", stack), lingering_socket(stack))
            if number < MAX_CHILDREN - 1:
                expect_barrier(master, stack)
            with Client(socket_of(masters)) as client:
                client.done("status")
        master.wait_line("notifications are delayed")
        # A child that has exited is not blocked, although the master may not have reaped it yet.
        assert len(find_children(master.pid, "lowsuper-close")) <= MAX_CHILDREN
        with Client(socket_of(masters)) as client:
            client.done("reexec")  # while connections are waiting to be closed
    expect_barrier(master, stack)


def test_syslog_message_is_logged_once_at_the_limit(masters, master, stack):
    with ExitStack() as pipes:
        for number in range(MAX_CHILDREN + 1):
            with suspended(master.pid):
                pass_fd(connect(master, "syslog", stack), locked_pipe(pipes), b"number %d" % number)
            master.wait_line(f"number {number}$")
        master.wait_line("senders are delayed")
        connect(master, "syslog", stack).send(b"behind")
        with Client(socket_of(masters)) as client:
            client.done("restart", "web")  # which reads the socket again
        master.wait_started("web")
    master.wait_line("behind")
    assert master.text.count(f"number {MAX_CHILDREN}") == 1
    assert master.text.count("senders are delayed") == 1
    assert master.stop() == 0


@needs_root
def test_connection_that_is_forwarded_to_a_jail(open_masters, stack):
    root = make_root(open_masters.directory / "root")
    master = open_masters.start(f"namespace = {root}\n[daemon:web]\ncommand = sleep 1000\n")
    master.paths = {"control": socket_of(open_masters)}
    with suspended(master.pid):
        sock = connect(master, "control", stack)
        sock.send(b'{"do":"status"}\n')
        for _ in range(2):
            pass_fd(sock, lingering_socket(stack), b'{"do":"status"}\n')
    with sock.makefile("rb") as responses:
        assert all(b'"web"' in responses.readline() for _ in range(3))
