"""Read the text of a file or a command, within the limits on size and time."""

from __future__ import annotations

import os
import select
import time

from lowsuper.core.base.text import UTF_16_MARKS, UTF_16_REASON, decode_file

MAX_BYTES = 4 << 20
"""Maximum file size in bytes."""
MAX_LINE_LENGTH = 1 << 20
"""Maximum line length in bytes."""
TIMEOUT = 10.0
"""Timeout in seconds for reading a FIFO or the output of a command."""

_CHUNK = 1 << 16


class UnreadableError(Exception):
    """A file or command output cannot be read; the message is shown to the user."""


class TooLargeError(UnreadableError):
    """A file or command output exceeds `MAX_BYTES`."""


def read_all(file_fd: int) -> bytes:
    """Read a file descriptor until EOF.

    Raises:
        TooLargeError: `MAX_BYTES` is exceeded.
        UnreadableError: `TIMEOUT` is exceeded.
    """
    chunks: list[bytes] = []
    size = 0
    deadline = time.monotonic() + TIMEOUT
    poll = select.poll()
    poll.register(file_fd, select.POLLIN)
    while True:
        if time.monotonic() > deadline or not poll.poll(max(0, deadline - time.monotonic()) * 1000):
            raise UnreadableError(f"read timed out after {TIMEOUT:.0f} s")
        try:
            chunk = os.read(file_fd, _CHUNK)
        except BlockingIOError:
            continue
        if not chunk:
            return b"".join(chunks)
        chunks.append(chunk)
        size += len(chunk)
        if size > MAX_BYTES:
            raise TooLargeError(f"file is larger than {MAX_BYTES >> 20} MiB")


def decode(data: bytes) -> str:
    """Decode UTF-8, preserving invalid bytes as surrogates.

    Raises:
        UnreadableError: The data is binary, is UTF-16 or has an overlong line.
    """
    if data.startswith(UTF_16_MARKS):
        raise UnreadableError(UTF_16_REASON)
    offset = data.find(b"\0")
    if offset >= 0:
        line = data.count(b"\n", 0, offset) + 1
        raise UnreadableError(f"not a text file: NUL byte in line {line}")
    start = 0  # of a line; splitting a file of short lines would take many times its size
    while len(data) - start > MAX_LINE_LENGTH:
        end = data.rfind(b"\n", start, start + MAX_LINE_LENGTH + 1)
        if end < 0:
            line = data.count(b"\n", 0, start) + 1
            raise UnreadableError(f"line {line} is longer than {MAX_LINE_LENGTH >> 20} MiB")
        start = end + 1
    return decode_file(data)
