"""Unbuffered output for short-lived subcommands."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from select import PIPE_BUF, POLLOUT, poll
lazy import socket

from lowsuper.core.base.errors import KernelError


def write(text: str | bytes, fd: int = 1) -> None:
    """Write all of `text` to a descriptor, by default standard output.

    This bypasses `sys.stdout`, which may be None and would repeat a write error when flushed at
    exit.

    Raises:
        BrokenPipeError: The reader closed the pipe.
        KernelError: The write failed, for example on a full disk.
    """
    data = memoryview(text.encode("utf-8", "surrogateescape") if isinstance(text, str) else text)
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            poller = poll()
            poller.register(fd, POLLOUT)
            poller.poll()
        except BrokenPipeError:
            raise
        except OSError as error:
            stream_name = "standard error" if fd == 2 else "standard output"
            raise KernelError("write", error.errno or 0, stream_name) from None


class PartialWriter:
    """Writes as much as a stream takes at once, after poll(2) has reported it as writable.

    O_NONBLOCK on the stream itself would affect the other processes that share it.
    """

    def __init__(self, fd: int) -> None:
        """Write to `fd`. A further descriptor for it stays open until the process exits."""
        self._fd = fd
        mode = os.fstat(fd).st_mode
        self._socket = socket.socket(fileno=os.dup(fd)) if stat.S_ISSOCK(mode) else None
        self._flags = socket.MSG_DONTWAIT
        if stat.S_ISFIFO(mode):
            with suppress(OSError):  # /proc is missing, or the pipe is another user's
                self._fd = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_NONBLOCK)
        may_block = os.isatty(fd) or (stat.S_ISFIFO(mode) and self._fd == fd)
        self._limit = PIPE_BUF if may_block else None

    def write(self, data: bytes) -> int:
        """Return the number of bytes that were written, which may be 0, or raise OSError."""
        try:
            if self._socket is not None:
                return self._socket.send(data, self._flags)
            return os.write(self._fd, data[: self._limit])
        except BlockingIOError:
            return 0
