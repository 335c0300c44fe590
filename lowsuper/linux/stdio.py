"""Unbuffered output for short-lived subcommands."""

from __future__ import annotations

import os
from select import POLLOUT, poll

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
