"""Helpers for testing file access in untrusted directories."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
import tempfile
from pathlib import Path

import pytest

from lowsuper.linux import native

NOBODY = 65534
IN_OPEN = 0x20
CLONE_NEWNS = 0x20000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs: root")


@contextlib.contextmanager
def deadline(seconds: float):
    """Fail the test if the block takes longer than `seconds`."""

    def expire(_signo, _frame):
        raise AssertionError(f"timed out after {seconds} s")

    before = signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@contextlib.contextmanager
def other(act, *, uid: int | None = None, wait: bool = True):
    """Run `act(ready)` in a child process, yield its PID and kill it afterwards.

    With `wait`, block until the child calls `ready`.
    """
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(reader)
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            if uid is not None:
                os.setgroups([])
                os.setresgid(uid, uid, uid)
                os.setresuid(uid, uid, uid)
            act(lambda: os.write(writer, b"x"))
            os.write(writer, b".")
        finally:
            os._exit(0)
    os.close(writer)
    try:
        if wait:
            assert os.read(reader, 1) == b"x", "the other process failed"
        yield pid
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(reader)


@contextlib.contextmanager
def opens(path: Path):
    """Yield a function that reports whether the file was opened, except with O_PATH."""
    fd = native.inotify_create()
    try:
        native.inotify_add(fd, str(path), IN_OPEN)

        def was_opened() -> bool:
            with contextlib.suppress(BlockingIOError):
                return bool(os.read(fd, 4096))
            return False

        yield was_opened
    finally:
        os.close(fd)


@contextlib.contextmanager
def root_only_directory():
    """Yield a temporary directory whose entire path is writable only by root."""
    path = Path(tempfile.mkdtemp(prefix="lowsuper-test-", dir=find_root_only()))
    path.chmod(0o755)
    try:
        yield path
    finally:
        shutil.rmtree(path)


def mount(source: str, target: Path, kind: str = "", flags: int = 0, data: str = "") -> None:
    """Call mount(2). Use only in a private mount namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(source.encode(), str(target).encode(), kind.encode(), flags, data.encode()):
        raise OSError(ctypes.get_errno(), "mount", str(target))


def unshare_mounts() -> None:
    """Enter a private mount namespace, which disappears when this process exits."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "unshare")
    mount("none", Path("/"), flags=MS_REC | MS_PRIVATE)


def find_root_only() -> str:
    """Return a directory writable only by root; /run does not always qualify."""
    for directory in ("/run", "/var/lib", "/"):
        status = Path(directory).stat()
        if status.st_uid == 0 and not status.st_mode & 0o022:
            return directory
    raise AssertionError("cannot find a directory writable only by root")
