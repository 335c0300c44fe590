"""Let concurrent pulls of one reference take turns, so that its layers are downloaded once.

The lock only saves time: pulls are correct without it. A pull therefore continues alone if it
cannot create the lock, or if the holder is suspended or does not advance. It waits for only one
holder, so that the times of slow or failing pulls do not add up.

The lock is a scratch directory, so a sweep deletes that of a killed process. It contains a file
with the holder's PID, whose modification time is that of the last advance.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from time import monotonic, sleep, time

from lowsuper.image import activity
from lowsuper.image.cache import lock, unlock
from lowsuper.linux import proc
lazy from lowsuper.image.cache import ImageCache

STALL_TIMEOUT = 10.0  # seconds
_POLL_INTERVAL = 0.1
_HOLDER = "holder"


@contextmanager
def take_turn(cache: ImageCache, reference: str, on_wait: Callable[[], None]) -> Iterator[None]:
    """Wait while another pull of a reference advances, or else make others wait for the block."""
    path = f"{cache.directory}/scratch/pull-{hashlib.sha256(os.fsencode(reference)).hexdigest()}"
    with ExitStack() as stack:
        with suppress(OSError):  # the disk may be full until the pull has swept it
            if (fd := _await_lock(path, on_wait)) >= 0:
                stack.callback(_release, path, fd)
                with open(f"{path}/{_HOLDER}", "w", encoding="ascii") as file:
                    file.write(str(os.getpid()))
                _record_advance(path)
                stack.enter_context(activity.listening(lambda: _record_advance(path)))
        yield


def _await_lock(path: str, on_wait: Callable[[], None]) -> int:
    """Return the descriptor of the lock, or -1 if its holder has ended or is not worth a wait."""
    seen = 0.0
    deadline = monotonic() + STALL_TIMEOUT
    while monotonic() < deadline:
        with suppress(FileExistsError):
            os.mkdir(path, 0o700)
        if (fd := lock(path, fcntl.LOCK_EX | fcntl.LOCK_NB)) >= 0:
            if not seen:
                return fd
            _release(path, fd)
            break
        sleep(_POLL_INTERVAL)  # a new holder replaces the file of a killed one meanwhile
        try:
            advanced_at = os.stat(f"{path}/{_HOLDER}").st_mtime
        except FileNotFoundError:  # the holder is beginning or ending, or is a sweep
            continue
        if time() - advanced_at > STALL_TIMEOUT or _is_suspended(path):
            break
        if advanced_at != seen:
            if not seen:
                on_wait()
            seen = advanced_at
            deadline = monotonic() + STALL_TIMEOUT
            activity.report()
    return -1


def _is_suspended(path: str) -> bool:
    """For a holder in another PID namespace, a wrong result only costs time."""
    with suppress(OSError, ValueError):
        return proc.stat(int(proc.read_file(f"{path}/{_HOLDER}"))).state in ("T", "t")
    return False


def _record_advance(path: str) -> None:
    now = time()  # a file server's clock may differ
    with suppress(OSError):
        os.utime(f"{path}/{_HOLDER}", (now, now))


def _release(path: str, fd: int) -> None:
    with suppress(OSError):
        os.unlink(f"{path}/{_HOLDER}")
    with suppress(OSError):
        os.rmdir(path)
    unlock(fd)
