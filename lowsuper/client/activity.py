"""See what a test has done to a local process, before its master can know."""

from __future__ import annotations

# This runs while the patches of a test are active, which may replace the attributes of `os`.
from os import O_RDONLY, close, getpgid, read
from os import open as open_fd
from signal import SIGKILL, SIGSTOP
lazy from typing import Literal

from lowsuper.process.signals import list_descendants

type Activity = Literal["idle", "busy", "stopped", "dying", "exited"]

_PF_DYING = 0x4 | 0x400  # PF_EXITING and PF_SIGNALED in linux/sched.h


def scan_processes(root: int) -> dict[int, Activity]:
    """Return the activity of each descendant of a process, or of none if `root` is 0."""
    return {pid: read_activity(pid) for pid in list_descendants(root)} if root else {}


def read_activity(pid: int) -> Activity:
    """Return what a process is doing, or is about to do. A hidden one counts as idle."""
    try:
        state, flags = _read_stat(pid)
        if state == b"S":  # a signal would have woken it
            return classify(state, flags, 0)
        pending = _read_pending(pid)
        return classify(*_read_stat(pid), pending)  # it may just have accepted a signal
    except OSError:
        return "idle" if _exists(pid) else "exited"


def classify(state: bytes, flags: int, pending: int) -> Activity:
    """Interpret the fields of proc_pid_stat(5), and the mask of deliverable signals."""
    if state in b"ZX":
        return "exited"
    if flags & _PF_DYING or pending & 1 << SIGKILL - 1:
        return "dying"
    if state == b"T" or pending & 1 << SIGSTOP - 1:
        return "stopped"
    if pending:
        return "dying"  # unless it turns out to survive the signal
    return "busy" if state in b"RD" else "idle"


def _read(pid: int, name: str) -> bytes:
    fd = open_fd(f"/proc/{pid}/{name}", O_RDONLY)
    try:
        return read(fd, 16384)
    finally:
        close(fd)


def _read_stat(pid: int) -> tuple[bytes, int]:
    """Return the state and the flags. This is much cheaper than `linux.proc.stat`."""
    fields = _read(pid, "stat").rpartition(b")")[2].split(None, 7)
    return fields[0], int(fields[6])


def _read_pending(pid: int) -> int:
    """Return the mask of pending signals that are not blocked; see proc_pid_status(5)."""
    status = dict(line.partition(b":")[::2] for line in _read(pid, "status").split(b"\n"))
    fields = (b"SigPnd", b"ShdPnd", b"SigBlk")  # gVisor has none of them
    own, shared, blocked = (int(status.get(field, b"0"), 16) for field in fields)
    return (own | shared) & ~blocked


def _exists(pid: int) -> bool:
    try:
        getpgid(pid)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True
