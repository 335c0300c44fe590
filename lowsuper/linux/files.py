"""Scoped descriptors and errors, atomic file replacement and idempotent removal."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from lowsuper.core.base.errors import KernelError


class closing_fd:  # noqa: N801  # used like a function; a generator would take four times as long
    """Close a descriptor at the end of a block, like `contextlib.closing`."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def __enter__(self) -> int:
        return self._fd

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)


def close_with(stack: ExitStack, fd: int) -> int:
    """Return a descriptor that `stack` closes. `enter_context` would import `inspect` for that."""
    stack.callback(os.close, fd)
    return fd


@contextmanager
def kernel_errors(call: str, subject: str = "", advice: str = "") -> Iterator[None]:
    """Turn an OSError in a block into a KernelError that names the call and its operand."""
    try:
        yield
    except OSError as error:
        raise KernelError(call, error.errno or 0, subject, advice) from error


class suppress_errno:  # noqa: N801  # used like a function
    """Like `contextlib.suppress`, for an OSError or KernelError with one of these numbers."""

    def __init__(self, *errnos: int) -> None:
        self._errnos = errnos

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno in self._errnos


def write_all(fd: int, data: bytes) -> None:
    """Write all the bytes to a blocking descriptor, or raise OSError."""
    rest = memoryview(data)
    while rest:  # after a short write, the next one reports the error
        rest = rest[os.write(fd, rest) :]


def write_and_rename(fd: int, data: bytes, names: tuple[str, str], dir_fd: int, mode: int) -> None:
    """Write `data` to the temporary file `fd`, close it and rename it into place.

    `names` holds the temporary and final names in `dir_fd`. The umask does not affect `mode`.

    Raises:
        OSError: The write or rename failed. The temporary file is removed and the target is
            unchanged.
    """
    temporary, name = names
    try:
        with closing_fd(fd):
            os.fchmod(fd, mode)
            write_all(fd, data)
        os.rename(temporary, name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    except OSError:
        unlink_if_exists(temporary, dir_fd)
        raise


def unlink_if_exists(name: str, dir_fd: int) -> None:
    """Remove a directory entry if it exists."""
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=dir_fd)


def close_all(fds: Iterable[int]) -> None:
    """Close every descriptor in `fds`."""
    for fd in fds:
        os.close(fd)
