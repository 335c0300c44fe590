"""Readiness ignores listeners and files that predate the daemon's start."""

from __future__ import annotations

import errno
import os
import re
import select
import socket
import struct
from types import SimpleNamespace

import pytest

from lowsuper.core.events import Ready
from lowsuper.linux import sockdiag
from lowsuper.linux.holders import search_holders
from lowsuper.linux.loop import EventLoop
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, NetlinkClient
from lowsuper.probes.runner import ProbeRunner
from lowsuper.probes.sockets import TcpProbe
from tests.support.control import Client, socket_of
from tests.support.live.puppets import Puppet
from tests.support.live.readiness import begin, expect_ready, expect_unready
from tests.support.masters import domain_type_options, has_cgroups, needs_root
from tests.support.ports import free_port


@pytest.fixture
def puppet(masters):
    puppet = Puppet(masters.directory)
    yield puppet
    puppet.close()


def serve(host, port=0, **keywords):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, **keywords)


def expect_held(master, address):
    me = f"pid {os.getpid()} "
    master.wait_event(
        "StartTimedOut", name="puppet", detail=re.compile(rf"{address} is held by {me}\(.+\)")
    )


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("host", "target", "address"),
    [
        ("127.0.0.1", "127.0.0.1", r"127\.0\.0\.1"),
        ("0.0.0.0", "127.0.0.1", r"127\.0\.0\.1"),
        ("0.0.0.0", "0.0.0.0", r"0\.0\.0\.0"),
        ("::", "127.0.0.1", r"127\.0\.0\.1"),
        ("::ffff:127.0.0.1", "localhost", r"127\.0\.0\.1"),
        ("::1", "localhost", r"\[::1\]"),
        ("::", "[::1]", r"\[::1\]"),
    ],
)
def test_port_of_another_process_does_not_count_as_ready(masters, puppet, host, target, address):
    both = {"dualstack_ipv6": True} if host in ("::", "::ffff:127.0.0.1") else {}
    with serve(host, **both) as other:
        port = other.getsockname()[1]
        master = begin(masters, puppet, f"ready=tcp:{target}:{port},start_timeout=3s")
        expect_held(master, f"{address}:{port}")


@pytest.mark.slow
def test_daemon_is_ready_once_it_acquires_the_port(masters, puppet):
    with serve("127.0.0.1") as other:
        port = other.getsockname()[1]
        master = begin(masters, puppet, f"ready=tcp:127.0.0.1:{port}")
        expect_unready(master)
    puppet.do(master, "listen", port)
    expect_ready(master)


def test_conflict_is_remembered_after_a_re_exec(masters, puppet):
    with serve("127.0.0.1") as other:
        master = begin(masters, puppet, f"ready=tcp:127.0.0.1:{other.getsockname()[1]}")
        master.wait_line(" is held by ")
        with Client(socket_of(masters)) as client:
            client.done("reexec")
        master.wait_line(" is held by ")
        expect_unready(master)


def test_conflict_on_the_second_address_does_not_hide_the_first(masters, puppet):
    with serve("::1") as other:
        port = other.getsockname()[1]
        master = begin(masters, puppet, f"ready=tcp:{port}")
        master.wait_line(" is held by ")
        puppet.do(master, "listen", port)
        expect_ready(master)


def test_other_address_family_does_not_conflict(masters, puppet):
    with serve("::") as other:  # of IPv6 only
        port = other.getsockname()[1]
        master = begin(masters, puppet, f"ready=tcp:127.0.0.1:{port}")
        puppet.do(master, "listen", port)
        expect_ready(master)


@pytest.mark.slow
def test_port_that_is_shared_is_ready_when_the_daemon_listens_too(masters, puppet):
    with serve("127.0.0.1", reuse_port=True) as other:
        port = other.getsockname()[1]
        master = begin(masters, puppet, f"ready=tcp:127.0.0.1:{port}")
        expect_unready(master)
        puppet.do(master, "share", port)
        expect_ready(master)


@pytest.mark.slow
def test_later_listener_on_behalf_of_the_daemon_counts(masters, puppet):
    port = free_port()
    master = begin(masters, puppet, f"ready=tcp:127.0.0.1:{port}")
    expect_unready(master)
    with serve("127.0.0.1", port):
        expect_ready(master)


def test_socket_passed_by_another_process_counts_as_ready(masters, puppet):
    path = os.fspath(masters.directory / "pass")
    with serve("127.0.0.1") as other, socket.socket(socket.AF_UNIX) as passing:
        passing.bind(path)
        passing.listen()
        master = begin(masters, puppet, f"ready=tcp:127.0.0.1:{other.getsockname()[1]}")
        expect_unready(master)
        puppet.send("take", path)
        with passing.accept()[0] as connection:
            socket.send_fds(connection, [b"x"], [other.fileno()])
        master.wait_output("^done take")
    expect_ready(master)


def test_socket_opened_by_lowsuper_counts_as_ready(masters, puppet):
    address = f"127.0.0.1:{free_port()}"
    expect_ready(begin(masters, puppet, f"listen={address},ready=tcp:{address}"))


@pytest.mark.slow
@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
@pytest.mark.parametrize("way", ["tcp", "unix", "file"])
def test_adopted_smart_daemon_is_ready(masters, puppet, domain_type, way):
    if domain_type == "cgroup" and not has_cgroups():
        pytest.skip("needs: cgroup v2")
    masters.allow_survivors()
    place, port = masters.directory, free_port()
    target = str(port) if way == "tcp" else f"{place}/it"
    keys = f"ready={way}:{target},pidfile={place}/pid,daemonize"
    text = domain_type_options(domain_type) + "state-dir = {T}/state\n" + puppet.line(keys)
    master = masters.begin(text)
    master.wait_output("puppet at work")
    match way:
        case "tcp":
            puppet.do(master, "listen", port)
        case "unix":
            puppet.do(master, "unix", target)
            puppet.do(master, "hear")
        case "file":
            puppet.do(master, "touch", target)
    expect_ready(master)
    assert master.stop() == 0
    master = masters.start(text)
    assert master.has_event("DaemonAdopted", name="puppet")


@needs_root
def test_host_port_does_not_conflict_with_a_private_network(masters, puppet):
    with serve("127.0.0.1") as other:
        port = other.getsockname()[1]
        command = f"sh -c 'ip link set lo up && exec {puppet.command}'"
        text = puppet.line(f"namespaces=net,ready=tcp:127.0.0.1:{port}", command)
        master = masters.begin(text)
        master.wait_output("puppet at work")
        expect_unready(master)
        puppet.do(master, "listen", port)
        expect_ready(master)


@pytest.mark.parametrize("is_abstract", [False, True])
def test_unix_socket_of_another_process_does_not_count_as_ready(masters, puppet, is_abstract):
    path = os.fspath(masters.directory / "sock")
    name = f"@{path}" if is_abstract else path
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(f"\0{path}" if is_abstract else path)
        other.listen()
        master = begin(masters, puppet, f"ready=unix:{name},start_timeout=3s")
        expect_held(master, name)


@pytest.mark.slow
def test_unix_socket_counts_once_the_daemon_has_recreated_it(masters, puppet):
    path = masters.directory / "sock"
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(os.fspath(path))
        other.listen()
        master = begin(masters, puppet, f"ready=unix:{path}")
        expect_unready(master)
        path.unlink()
        puppet.do(master, "unix", path)
        puppet.do(master, "hear")
        expect_ready(master)


@pytest.mark.slow
def test_file_from_a_previous_run_is_ignored(masters, puppet):
    path = masters.directory / "flag"
    path.touch()
    master = begin(masters, puppet, f"ready=file:{path}")
    expect_unready(master)
    puppet.do(master, "touch", path)
    expect_ready(master)
    puppet.send("exit 3")
    pid = master.wait_started("puppet")
    master.wait_output("puppet at work")
    master.expect_no_event("DaemonReady", pid=pid)
    puppet.do(master, "touch", path)
    master.wait_event("DaemonReady", name="puppet", pid=pid)


def test_file_from_a_previous_run_is_reported(masters):
    text = "[daemon:web]\ncommand = sleep 1000\nready = file:{T}/flag\nstart_timeout = 200ms\n"
    (masters.directory / "flag").touch()
    masters.begin(text).wait_event(
        "StartTimedOut",
        name="web",
        detail=re.compile(".*/flag has not changed since the daemon started"),
    )


def reset_one(server):
    connection, _ = server.accept()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


@pytest.mark.parametrize("is_late", [False, True])
def test_server_that_resets_each_connection_counts_as_listening(is_late):
    """The peer socket disappears before or during the lookup."""
    loop = EventLoop()
    events = []
    with serve("127.0.0.1") as server:

        class Resets(socket.socket):
            def connect_ex(self, address):
                result = super().connect_ex(address)
                if result == (0 if is_late else errno.EINPROGRESS):
                    reset_one(server)
                return result

        def open_socket(family, kind):
            return Resets(family, kind | socket.SOCK_NONBLOCK)

        prober = ProbeRunner(loop, "web", 1, lambda _, event: events.append(event))
        target = f"127.0.0.1:{server.getsockname()[1]}"
        vantage = SimpleNamespace(open_socket=open_socket)
        prober.probe = TcpProbe(prober, loop, vantage, target, conflicts=None)
        while not events:
            loop.run_once(lambda: None)
    loop.close()
    assert events == [Ready(1)]


def query_kernel(call, *arguments):
    netlink = NetlinkClient(socket.socket(NETLINK, socket.SOCK_RAW, SOCK_DIAG))
    try:
        return [bound.inode for bound in call(netlink, *arguments)]
    finally:
        netlink.close()


def test_listener_lookup_follows_kernel_precedence():
    """As in the kernel, an exact address takes precedence over the wildcard address."""
    with serve("127.0.0.1") as one:
        port = one.getsockname()[1]
        with serve("::", port) as other:
            inodes = [os.fstat(each.fileno()).st_ino for each in (one, other)]
            assert query_kernel(sockdiag.find_tcp, "127.0.0.1", port) == inodes[:1]
            assert query_kernel(sockdiag.find_tcp, "127.0.0.2", port) == []
            assert query_kernel(sockdiag.find_tcp, "::1", port) == inodes[1:]
        found = {pid for pid, _ in search_holders(inodes[:1], os.getpid()) if pid}
        assert found == {os.getpid()}


def test_datagram_sockets_are_found(tmp_path):
    path = tmp_path / "sock"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(os.fspath(path))
        status = path.stat()
        found = query_kernel(sockdiag.find_unix, b"", (status.st_dev, status.st_ino))
        assert found == [os.fstat(sock.fileno()).st_ino]


def test_slow_handshake_is_awaited():
    """With a full backlog, the kernel drops the first SYN."""
    loop = EventLoop()
    events = []
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        view = SimpleNamespace(
            open_socket=lambda family, kind: socket.socket(family, kind | socket.SOCK_NONBLOCK)
        )
        prober = ProbeRunner(loop, "web", 1, lambda _, event: events.append(event))
        with socket.create_connection(server.getsockname()):
            select.select([server], [], [])
            target = f"127.0.0.1:{server.getsockname()[1]}"
            prober.probe = TcpProbe(prober, loop, view, target, conflicts=None)
            assert not events
            server.accept()[0].close()
        while not prober.is_closed:
            loop.run_once(lambda: None)
    loop.close()
    assert events[-1] == Ready(1)
