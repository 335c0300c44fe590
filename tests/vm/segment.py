"""A network between virtual machines, isolated from the host's network."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading

FRAME = 65536
BUFFER_SIZE = 1 << 20  # bytes of queued frames per VM


class Segment:
    """An Ethernet hub that forwards each frame to all other VMs.

    Frames are dropped when a VM's queue is full.
    """

    def __init__(self) -> None:
        self._ours: list[socket.socket] = []
        self._theirs: list[socket.socket] = []
        self._end, self._end_of = os.pipe()
        self._thread: threading.Thread | None = None

    def plug(self) -> tuple[list[str], tuple[int, ...]]:
        """Add a port and return the QEMU arguments and descriptors that attach a VM to it.

        The interface is eth1 in the guest and `wire` in monitor commands such as `set_link`.
        """
        assert self._thread is None, "plug() must be called before start()"
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for end in (ours, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_SIZE)
        ours.setblocking(False)
        self._ours.append(ours)
        self._theirs.append(theirs)
        address = f"52:54:00:4c:53:{len(self._ours):02x}"
        options = [
            *("-netdev", f"dgram,id=wire,local.type=fd,local.str={theirs.fileno()}"),
            *("-device", f"virtio-net-pci,netdev=wire,romfile=,mac={address}"),
        ]
        return options, (theirs.fileno(),)

    def start(self) -> None:
        """Start forwarding frames."""
        self._thread = threading.Thread(target=self._forward, name="wire")
        self._thread.start()

    def _forward(self) -> None:
        poll = select.poll()
        ends = {end.fileno(): end for end in self._ours}
        for fd in (self._end, *ends):
            poll.register(fd, select.POLLIN)
        while True:
            for fd, _ in poll.poll():
                if fd == self._end:
                    return
                frame = ends[fd].recv(FRAME)
                for other in self._ours:
                    if other is not ends[fd]:
                        with contextlib.suppress(BlockingIOError, ConnectionRefusedError):
                            other.send(frame)

    def close(self) -> None:
        """Stop forwarding and close all sockets."""
        os.close(self._end_of)
        if self._thread is not None:
            self._thread.join()
        os.close(self._end)
        for end in (*self._ours, *self._theirs):
            end.close()
