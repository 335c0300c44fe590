"""Worker processes for probe operations that are slow or may hang.

A worker is a fork of the master or a role of the helper program, so it also works in a jail. It
keeps only its channel descriptor and dies with the master.
"""

from __future__ import annotations

import _socket
import os

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.signals import SIGKILL
from lowsuper.linux import native, pidfd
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
    """A probe worker and the message channel to it."""

    __slots__ = ("_channel", "_loop", "_on_message", "_pidfd")

    def __init__(
        self,
        loop: EventLoop,
        worker_pidfd: int,
        channel_fd: int,
        on_message: Callable[[bytes], None],
    ) -> None:
        """Take ownership of the descriptors of a running worker. For `on_message`, see `fork`."""
        self._loop, self._pidfd, self._on_message = loop, worker_pidfd, on_message
        self._channel = _socket.socket(fileno=channel_fd)
        self._channel.setblocking(False)
        loop.watch(channel_fd, READ, self._on_readable)

    @classmethod
    def fork(
        cls,
        loop: EventLoop,
        name: str,
        work: Callable[[_socket.socket], None],
        on_message: Callable[[bytes], None],
    ) -> ProbeWorker:
        """Fork a worker.

        Args:
            loop: The event loop.
            name: The process name, up to 15 characters.
            work: The worker's main function, called with its end of the channel.
            on_message: Called with each message, and with b"" when the worker exits.

        Raises:
            OSError: The process cannot be created.
        """
        kind = _socket.SOCK_SEQPACKET | _socket.SOCK_CLOEXEC
        ours, theirs = _socket.socketpair(_socket.AF_UNIX, kind)
        try:
            _, worker_pidfd = fork_worker(lambda: _worker_main(name, work), theirs.detach())
        except KernelError:
            ours.close()
            raise
        return cls(loop, worker_pidfd, move_high(ours.detach()), on_message)

    def send(self, data: bytes, fd: int = -1) -> None:
        """Send a message to the worker, optionally with a copy of `fd`.

        Raises:
            OSError: The channel is closed or full.
        """
        if error := -native.lib.lowsuper_send(self._channel.fileno(), data, len(data), fd):
            raise OSError(error, os.strerror(error))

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
