"""A virtual network between namespaces, with partitions, latency and packet loss.

Each node has a network namespace with a TUN device. The test process forwards IP packets to the
addressed node, or to all other nodes for multicast. netem is not used because some kernels lack it.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import os
import random
import select
import stat
import struct
import tempfile
import threading
import time
from collections.abc import Callable

import pytest

from lowsuper.linux import mount
from tests.support.hosts.jails import BUSYBOX
from tests.support.hosts.networks import Host

TUNSETIFF = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000
NETWORK, NETWORK6 = "10.91.0", "fd91"
MULTICAST = "225.1.1.1"


def open_tun() -> int:
    """Open /dev/net/tun, or a temporary device node if a container's /dev lacks it."""
    flags = os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC
    with contextlib.suppress(FileNotFoundError):
        return os.open("/dev/net/tun", flags)
    with tempfile.TemporaryDirectory() as directory:
        node = f"{directory}/tun"
        os.mknod(node, stat.S_IFCHR | 0o600, os.makedev(10, 200))
        return os.open(node, flags)


class NodeNamespace(Host):
    """The network namespace and TUN device of one node."""

    def __init__(self, number: int):
        super().__init__()
        self.number = number
        self.address = f"{NETWORK}.{number}"
        self.address6 = f"{NETWORK6}::{number}"
        try:
            self.fd = self._open()
        except BaseException:
            super().close()
            raise
        script = f"""
            {BUSYBOX} ip link set wire up mtu 1500
            {BUSYBOX} ip addr add {self.address}/24 dev wire
            {BUSYBOX} ip -6 addr add {self.address6}/64 dev wire
            {BUSYBOX} ip route add 224.0.0.0/4 dev wire
        """
        self.busybox("sh", "-ec", script)

    def _open(self) -> int:
        """Create the TUN device from a thread that enters the namespace."""
        fds, errors = [], []

        def enter() -> None:
            try:
                with open(self.path, "rb") as namespace:
                    mount.setns(namespace.fileno(), mount.NEWNET)
                fd = open_tun()
                fds.append(fd)
                fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH", b"wire", IFF_TUN | IFF_NO_PI))
            except OSError as error:
                errors.append(error)

        thread = threading.Thread(target=enter)
        thread.start()
        thread.join()
        if errors:
            for fd in fds:
                os.close(fd)
            pytest.skip(f"needs: a TUN device: {errors[0]}")
        return fds[0]


class VirtualNetwork:
    """Forward packets between nodes numbered from 1. Settings affect only later packets."""

    def __init__(
        self, count: int, seed: int = 0, make: Callable[[int], NodeNamespace] = NodeNamespace
    ):
        self._random = random.Random(seed)
        self.delay = (0.0, 0.0)  # minimum and maximum in seconds
        self.loss = 0.0  # probability of dropping a packet
        self.twice = 0.0  # probability of duplicating a packet
        self._cut: set[tuple[int, int]] = set()
        self._delayed: list[tuple[float, int, int, bytes]] = []
        self._counter = 0
        self.carried = 0
        self.places: dict[int, NodeNamespace] = {}
        self._wake, self._waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            for number in range(1, count + 1):
                self.places[number] = make(number)
        except BaseException:
            self._close_namespaces()
            os.close(self._wake)
            os.close(self._waker)
            raise
        self._stopping = False
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def cut(self, *pairs: tuple[int, int]) -> None:
        """Drop all packets for each (source, target) pair."""
        self._cut = self._cut | set(pairs)

    def heal(self, *pairs: tuple[int, int]) -> None:
        """Restore the given (source, target) pairs, or all of them by default."""
        self._cut = self._cut - set(pairs) if pairs else set()

    def isolate(self, number: int) -> None:
        """Cut a node off from all others, in both directions."""
        others = [other for other in self.places if other != number]
        self.cut(*((number, other) for other in others), *((other, number) for other in others))

    def close(self) -> None:
        self._stopping = True
        os.write(self._waker, b"x")
        self._thread.join()
        self._close_namespaces()
        os.close(self._wake)
        os.close(self._waker)

    def _close_namespaces(self) -> None:
        for namespace in self.places.values():
            os.close(namespace.fd)
            namespace.close()

    def _run(self) -> None:
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        by_fd = {namespace.fd: namespace for namespace in self.places.values()}
        for fd in by_fd:
            poll.register(fd, select.POLLIN)
        while not self._stopping:
            wait = None
            if self._delayed:
                wait = max(0.0, self._delayed[0][0] - time.monotonic()) * 1000
            for fd, _ in poll.poll(wait):
                if fd in by_fd:
                    self._receive(by_fd[fd])
            while self._delayed and self._delayed[0][0] <= time.monotonic():
                _, _, target, packet = heapq.heappop(self._delayed)
                self._deliver(target, packet)

    def _receive(self, source: NodeNamespace) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(64):
                packet = os.read(source.fd, 65536)
                for target in self._targets(source, packet):
                    self._send(source.number, target, packet)

    def _targets(self, source: NodeNamespace, packet: bytes) -> list[int]:
        version = packet[0] >> 4
        if version == 4:
            group, last = packet[16] >> 4 == 14, packet[19]
        else:
            group, last = packet[24] == 255, packet[39]
        if group:
            return [number for number in self.places if number != source.number]
        return [last] if last in self.places and last != source.number else []

    def _send(self, source: int, target: int, packet: bytes) -> None:
        for _ in range(1 + (self._random.random() < self.twice)):
            if (source, target) in self._cut or self._random.random() < self.loss:
                continue
            delay = self._random.uniform(*self.delay)
            if delay <= 0:
                self._deliver(target, packet)
            else:
                self._counter += 1
                late = (time.monotonic() + delay, self._counter, target, packet)
                heapq.heappush(self._delayed, late)

    def _deliver(self, target: int, packet: bytes) -> None:
        self.carried += 1
        with contextlib.suppress(OSError):  # drop the packet if the queue is full
            os.write(self.places[target].fd, packet)
