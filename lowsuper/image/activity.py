"""Tell those who wait for a pull that it is still advancing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from lowsuper.linux import proc

_listeners: list[Callable[[], None]] = []


@contextmanager
def listening(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` whenever a pull advances during the block, also in a forked child."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def report() -> None:
    """Report an advance."""
    for listener in _listeners:
        listener()


def count_bytes(pid: int) -> int:
    """Return the number of bytes that a process has read and written, or 0 if that is unknown."""
    with suppress(OSError):
        match proc.read_file(f"/proc/{pid}/io").split():
            case ["rchar:", read, "wchar:", written, *_]:
                return int(read) + int(written)
    return 0
