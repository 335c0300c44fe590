"""A host for tests with the real pasta, simulated by private namespaces."""

from __future__ import annotations

import select
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lowsuper.client import Client
from lowsuper.linux import mount
from tests.support.control import wait_listening
from tests.support.hosts.networks import Host
from tests.support.masters import DEADLINE, PROGRAM, children_of, name_of, need
from tests.support.polling import retry

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
ROUTER = "10.9.0.2"  # the ordinary name server, on another host
STUB = "127.0.0.9"  # a name server on the loopback interface
UPLINK = (
    "ip link add up0 type veth; ip link set veth0 up; ip link set up0 up;"
    "ip addr add 10.9.0.1/24 dev up0; ip addr add fe80::9/64 dev up0"
)


class Site:
    """A host with its own resolv.conf, and sockets on it and in the networks behind pasta."""

    def __init__(self, masters, directory, stack):
        need(shutil.which("pasta") is not None, "passt")
        self.masters, self.directory, self.stack = masters, directory, stack
        self.host = Host()
        stack.callback(self.host.close)
        self.resolv_conf = directory / "resolv.conf"
        self.resolv_conf.write_text(f"nameserver {ROUTER}\n")

    def add_uplink(self):
        self.host.busybox("sh", "-ec", UPLINK)

    def add_router(self):
        """Connect another host, and return the PID of a process on it."""
        router = Host()
        self.stack.callback(router.close)
        self.add_uplink()
        self.host.busybox("ip", "link", "set", "veth0", "netns", str(router.pid))
        router.busybox("sh", "-ec", f"ip link set veth0 up; ip addr add {ROUTER}/24 dev veth0")
        return router.pid

    def follow_name_servers(self, start, order):
        """Give the host each name server in turn, and query it from the PID `start()`."""
        servers = {
            ROUTER: self.listen(self.add_router(), ROUTER, 53, UDP),
            STUB: self.listen(self.host.pid, STUB, 53, UDP),
        }
        self.resolv_conf.write_text(f"nameserver {order[0]}\n")
        pid = start()

        def query():
            _, address = Path(f"/proc/{pid}/root/etc/resolv.conf").read_text().split()
            with self.connect(pid, address, 53, UDP) as client:
                client.send(b"query")
                while client not in (ready := select.select([client, server], [], [], 1)[0]):
                    if not ready:
                        raise TimeoutError
                    server.sendto(*server.recvfrom(9))
                assert client.recv(9) == b"query"

        for current in order:
            self.resolv_conf.write_text(f"nameserver {current}\n")
            server = servers[current]
            retry(query, OSError, ValueError)

    @property
    def prefix(self):
        """The command prefix that runs a program on this host."""
        script = f'mount --bind {self.resolv_conf} /etc/resolv.conf && exec "$@"'
        return (*self.host.prefix, "unshare", "--mount", "sh", "-c", script, "sh")

    def open(self, pid, address, kind):
        def create():
            with open(f"/proc/{pid}/ns/net") as namespace:
                mount.setns(namespace.fileno(), mount.NEWNET)
            return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)

        with ThreadPoolExecutor(1) as thread:
            sock = self.stack.enter_context(thread.submit(create).result())
        sock.settimeout(DEADLINE)
        return sock

    def listen(self, pid, address, port, kind=TCP):
        sock = self.open(pid, address, kind)
        sock.bind((address, port))
        if kind == TCP:
            sock.listen()
        return sock

    def connect(self, pid, address, port, kind=TCP):
        sock = self.open(pid, address, kind)
        sock.connect((address, port))
        return sock


class Stack(Site):
    """A site with a master whose daemons use private networks."""

    def write(self, daemons):
        options = "control-socket = {T}/control\nruntime-dir = {T}/run\nimage-dir = {T}/images\n"
        return self.masters.write(f"[lowsuper]\n{options}{daemons}")

    def start(self, daemons):
        self.master = self.masters.launch(str(self.write(daemons)), prefix=self.prefix).wait_ready()
        return self.stack.enter_context(Client(wait_listening(self.directory / "control")))

    def run(self, *arguments, timeout=DEADLINE):
        command = [*self.prefix, *PROGRAM, *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=True)

    def get(self, port):
        return self.host.busybox("wget", "-Yoff", "-qO-", f"http://127.0.0.1:{port}/resolv.conf")


def find_forwarder(master):
    """Wait until a master has exactly one forwarder, and return its PID."""

    def find():
        (pid,) = (x for x in children_of(master.pid) if name_of(x) == "lowsuper-forwarder"[:15])
        return pid

    return retry(find, ValueError, OSError)


def exchange(client, server):
    client.send(b"ping")
    if server.type == UDP:
        server.sendto(*server.recvfrom(4))
    else:
        with server.accept()[0] as connection:
            connection.settimeout(DEADLINE)
            connection.send(connection.recv(4))
    assert client.recv(4) == b"ping"
