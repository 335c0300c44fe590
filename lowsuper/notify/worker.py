"""Worker processes for probe operations that are slow or may hang.

A worker is a plain fork of the master, so it needs no executable, even in a jail. It keeps only its
channel descriptor and dies with the master.
"""

from __future__ import annotations

import _socket
import os

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SIGKILL
from lowsuper.linux import native, pidfd, unix
from lowsuper.linux.fork import CHANNEL_FD, die_with, fork_worker, set_name
from lowsuper.linux.loop import READ
from lowsuper.linux.native import move_high
from lowsuper.process.spawn import wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.linux.loop import EventLoop

MAX_MESSAGE = 64 * 1024  # bytes
NOBODY = 65534
EXIT_TIMEOUT_MS = 1000


class ProbeWorker:
    """A forked probe worker and the message channel to it."""

    __slots__ = ("_channel", "_loop", "_on_message", "_pidfd")

    def __init__(
        self,
        loop: EventLoop,
        name: str,
        work: Callable[[_socket.socket], None],
        on_message: Callable[[bytes], None],
    ) -> None:
        """Fork the worker.

        Args:
            loop: The event loop.
            name: The process name, up to 15 characters.
            work: The worker's main function, called with its end of the channel.
            on_message: Called with each message, and with b"" when the worker exits.

        Raises:
            OSError: The process cannot be created.
        """
        self._loop, self._on_message = loop, on_message
        kind = _socket.SOCK_SEQPACKET | _socket.SOCK_CLOEXEC
        ours, theirs = _socket.socketpair(_socket.AF_UNIX, kind)
        try:
            _, self._pidfd = fork_worker(lambda: _worker_main(name, work), theirs.detach())
        except KernelError:
            ours.close()
            raise
        self._channel = _socket.socket(fileno=move_high(ours.detach()))
        self._channel.setblocking(False)
        loop.watch(self._channel.fileno(), READ, self._on_readable)

    def send(self, data: bytes, fd: int = -1) -> None:
        """Send a message to the worker, optionally with a copy of `fd`.

        Raises:
            OSError: The channel is closed or full.
        """
        self._channel.sendmsg([data], unix.pack_fds([fd]) if fd >= 0 else ())

    def _on_readable(self) -> None:
        try:
            data = self._channel.recv(MAX_MESSAGE)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.close()
        self._on_message(data)

    def close(self, *, waits: bool = False) -> None:
        """Kill the worker. With `waits`, wait up to EXIT_TIMEOUT_MS and reap it."""
        if self._pidfd < 0:
            return
        self._loop.unwatch(self._channel.fileno())
        self._channel.close()
        pidfd.send_signal(self._pidfd, SIGKILL)
        if waits and wait_readable(self._pidfd, EXIT_TIMEOUT_MS):
            native.reap(self._pidfd)
        os.close(self._pidfd)  # the master reaps all its children
        self._pidfd = -1


def _worker_main(name: str, work: Callable[[_socket.socket], None]) -> int:
    """Name the new process and run `work` in it."""
    set_name(name)
    work(_socket.socket(fileno=CHANNEL_FD))
    return 0


def drop_to_nobody() -> None:
    """Switch from root to the user `nobody` before handling untrusted input."""
    if os.geteuid() != 0:
        return
    master = os.getppid()
    try:
        os.setgroups(())
        os.setresgid(NOBODY, NOBODY, NOBODY)
        os.setresuid(NOBODY, NOBODY, NOBODY)
    except OSError:
        pass  # root without CAP_SETUID or CAP_SETGID has few privileges to drop
    die_with(master)
