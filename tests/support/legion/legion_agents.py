"""Run real legion agents, with the test acting as their master."""

from __future__ import annotations

import fcntl
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.legion import LegionSpec
from lowsuper.core.spec.values import ConfigOrigin, Endpoint, Secret
from lowsuper.legion import messages
from lowsuper.legion.agent_config import CHANNEL_FD, CONFIG_FD, encode_config
from lowsuper.linux import native
from tests.support.masters import DEADLINE
from tests.support.ports import free_port

SECRET = "xyzzy-plugh-a-secret-of-some-length"
FREQ, TOLERANCE = SECOND // 5, 3 * SECOND // 2
"""One fifteenth and one tenth of the default values."""

UID = 61190
"""UID that an agent started by root switches to: the first of an unused range."""

PROGRAM = ("-I", "-m", "lowsuper.legion.agent")


def endpoint(host: str, port: int) -> Endpoint:
    ipv6 = ":" in host
    text = f"[{host}]:{port}" if ipv6 else f"{host}:{port}"
    return Endpoint(text, "udp6" if ipv6 else "udp", host, port)


def free_ports(*hosts: str) -> list[Endpoint]:
    """Return an address with a free port for each host."""
    return [endpoint(host, free_port()) for host in hosts]


def make_legion(address: Endpoint, nodes: tuple[Endpoint, ...], **fields: object) -> LegionSpec:
    defaults = {
        "valor": 10,
        "cipher": "aes-256-gcm",
        "secret": Secret(SECRET),
        "quorum": 2,
        "freq": FREQ,
        "tolerance": TOLERANCE,
    }
    origin = ConfigOrigin("", 0, "", "")
    return LegionSpec("web", origin, address=address, nodes=nodes, **{**defaults, **fields})


class Agent:
    """An agent process and the messages received from it."""

    def __init__(
        self,
        *legions: LegionSpec,
        name: str = "node",
        timeout: int = SECOND // 10,
        prefix: tuple[str, ...] = (),
        uid: int = UID,
        buffer: int = 0,
        program: tuple[str, ...] = PROGRAM,
    ):
        self.received: list[Record] = []
        self.times: list[int] = []  # CLOCK_BOOTTIME of each message
        self._seen = 0
        self.is_closed = False
        self.answers = True
        waits = {legion.name: timeout for legion in legions}
        text = encode_config(legions, waits, name=name, pid=os.getpid(), uid=uid, gid=uid)
        orders = native.memfd_create("orders")
        os.write(orders, text)
        os.lseek(orders, 0, os.SEEK_SET)
        self.channel, agent_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if buffer:
            agent_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer)
        # Use a shell to move the descriptors to the numbers that the agent expects.
        fds = tuple(fcntl.fcntl(fd, fcntl.F_DUPFD, 10) for fd in (agent_socket.fileno(), orders))
        script = f'exec "$@" {CHANNEL_FD}<&{fds[0]} {CONFIG_FD}<&{fds[1]}'
        command = ["bash", "-c", script, "bash", *prefix, sys.executable, *program]
        self.process = subprocess.Popen(
            command,
            pass_fds=fds,
            env={},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        self.pid = self.process.pid
        agent_socket.close()
        for fd in (orders, *fds):
            os.close(fd)
        self.channel.setblocking(False)

    def fileno(self) -> int:
        return self.channel.fileno()

    # Messages.

    def read(self) -> None:
        """Read pending messages and acknowledge Lease and Resign as a master would."""
        while not self.is_closed:
            try:
                data = self.channel.recv(messages.MESSAGE_MAX)
            except BlockingIOError:
                return
            except ConnectionResetError:
                data = b""
            if not data:
                self.is_closed = True
                return
            message = messages.decode(data, messages.FROM_AGENT)
            self.received.append(message)
            self.times.append(now())
            if self.answers and isinstance(message, messages.Lease | messages.Resign):
                is_busy = isinstance(message, messages.Lease)
                until = self.last(messages.Lease).until
                with suppress(ConnectionError):  # the agent may have been killed since it wrote
                    self.send(messages.BusyReport(message.legion, is_busy, until))

    def send(self, message: Record) -> None:
        self.channel.send(messages.encode(message))

    def of(self, kind: type, **fields: object) -> list[Record]:
        """Return the received messages of a type that have the given field values."""
        return [
            each
            for each in self.received
            if isinstance(each, kind)
            and all(getattr(each, name) == value for name, value in fields.items())
        ]

    def last(self, kind: type) -> Record:
        return self.of(kind)[-1]

    def log_lines(self) -> list[str]:
        return [each.text for each in self.of(messages.LogMessage)]

    def occurred(self) -> list[str]:
        return [each.event for each in self.of(messages.LegionEvent)]

    @property
    def uuid(self) -> str:
        return self.last(messages.LegionStatus).nodes[0].uuid

    @property
    def leads(self) -> bool:
        """Whether the agent holds an unexpired lease and has not resigned."""
        titles = [
            each for each in self.received if isinstance(each, messages.Lease | messages.Resign)
        ]
        return bool(titles) and isinstance(titles[-1], messages.Lease) and titles[-1].until > now()

    def status(self, name: str) -> str:
        """Return the value of a field in /proc/PID/status."""
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith(f"{name}:"):
                return line.partition(":")[2].strip()
        raise AssertionError(f"missing status field {name}")

    # Shutdown.

    def wait(self) -> int:
        """Wait for the agent to exit and return its exit code."""
        return self.process.wait(DEADLINE)

    def kill(self) -> None:
        self.process.kill()

    def close(self) -> str:
        """Kill the agent and return its standard error output."""
        self.channel.close()
        self.is_closed = True
        if self.process.poll() is None:
            self.process.kill()
        _, errors = self.process.communicate(timeout=DEADLINE)
        return errors.decode()


class Agents:
    """Start agents and collect their messages."""

    def __init__(self) -> None:
        self.all: list[Agent] = []

    def start(self, *legions: LegionSpec, **options: object) -> Agent:
        agent = Agent(*legions, name=options.pop("name", f"node{len(self.all)}"), **options)
        self.all.append(agent)
        return agent

    def wait(self, condition: Callable[[], object], timeout: float = DEADLINE) -> None:
        """Read messages from all agents until the condition holds."""
        deadline = time.monotonic() + timeout
        while not condition():
            left = deadline - time.monotonic()
            assert left > 0, "\n".join(repr((each.pid, each.received[-6:])) for each in self.all)
            live = [each for each in self.all if not each.is_closed]
            ready, _, _ = select.select(live, [], [], min(left, 0.05))
            for each in ready:
                each.read()

    def read_for(self, seconds: float) -> None:
        """Read messages for a fixed time, to check that an event does not occur."""
        deadline = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() >= deadline)

    def close(self) -> None:
        errors = [each.close() for each in self.all]
        assert not any(errors), "\n".join(errors)


def now() -> int:
    """Return CLOCK_BOOTTIME in nanoseconds."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def rss_of(pid: int) -> int:
    """Return the anonymous resident memory of a process in bytes."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) << 10
    raise AssertionError("missing status field RssAnon")
