"""Signal a daemon's remaining processes without signalling any of them twice.

The stop signal goes to the main process and its process group. Many programs treat a second signal
as a request to abort and lose work. After the main process exits, only the processes that missed
the first signal are signalled: those in another group, or created later.
"""

from __future__ import annotations

import os
from errno import EMFILE, ENFILE, ESRCH

from lowsuper.core.errors import KernelError
from lowsuper.core.record import Record
from lowsuper.core.units import SIGABRT
from lowsuper.linux import native, proc
from lowsuper.linux.pidfd import open_pidfd, send_signal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

PF_FORKNOEXEC = 0x40
SIGNALLED_AT_ONCE = 64  # each process needs one pidfd


class Seen(Record):
    """The fields of proc_pid_stat(5) that identify a signal's recipient."""

    group: int
    start: int  # start time; with the pid, unique within one boot
    forked: bool  # has not called exec since its fork (PF_FORKNOEXEC in linux/sched.h)


class Asked(Record):
    """The members of a process group at the time when it was sent a stop signal."""

    signal: int
    members: dict[int, Seen]  # by pid

    def has_reached(self, pid: int) -> bool:
        """Return whether the process received the stop signal."""
        before = self.members.get(pid)
        now = None if before is None else _see(pid)
        if before is None or now is None or now.start != before.start:
            return False
        # Race: between fork and exec a process has its parent's handlers and loses the signal.
        return now.forked or not before.forked


def note_group(signal: int, group: int, pids: Iterable[int]) -> Asked | None:
    """Record the members of a process group that is about to be signalled.

    Args:
        signal: The signal. SIGABRT is not a graceful stop, so the result is None.
        group: The pid of the group leader, which is not recorded.
        pids: All processes in the kill domain.
    """
    if signal == SIGABRT:
        return None
    found = {pid: seen for pid in pids if pid not in (0, group) and (seen := _see(pid))}
    return Asked(signal, {pid: seen for pid, seen in found.items() if seen.group == group})


def _see(pid: int) -> Seen | None:
    try:
        stat = proc.stat(pid)
    except (FileNotFoundError, ProcessLookupError):
        return None  # the process has exited
    return Seen(stat.pgrp, stat.starttime, bool(stat.flags & PF_FORKNOEXEC))


def leads_group(pidfd: int) -> bool:
    """Return whether the process leads a group that its pidfd can signal (Linux 6.9)."""
    try:
        native.pidfd_send_signal(pidfd, 0, group=True)
    except KernelError:
        return False
    return True


def signal_members(find: Callable[[], Iterable[int]], signal: int, asked: Asked | None) -> None:
    """Signal every process in a kill domain, except the earlier `recipients`.

    `list_members` returns the domain's pids, with 0 for a process outside this pid namespace.
    """
    pids = [pid for pid in find() if pid > 0 and (asked is None or not asked.has_reached(pid))]
    while pids:
        _signal_some(find, pids, signal)


def _signal_some(find: Callable[[], Iterable[int]], pids: list[int], signal: int) -> None:
    """Signal one batch from the end of `pids` and remove it from the list."""
    pidfds: dict[int, int] = {}
    try:
        while pids and len(pidfds) < SIGNALLED_AT_ONCE:
            try:
                pidfds[pids[-1]] = open_pidfd(pids[-1])
            except KernelError as error:
                if error.errno in (EMFILE, ENFILE) and pidfds:
                    break  # finishing this batch frees descriptors
                if error.errno != ESRCH:
                    raise
            pids.pop()
        # Race: a pid may have been reused before its pidfd was opened, so check membership again.
        members = set(find())
        for pid, pidfd in pidfds.items():
            if pid in members:
                send_signal(pidfd, signal)
    finally:
        for pidfd in pidfds.values():
            os.close(pidfd)


def list_below(keeper_pid: int) -> list[int]:
    """Return all descendants of a process whose pidfd the caller holds.

    The result is empty without CONFIG_PROC_CHILDREN; see proc_pid_task_children(5).
    """
    found: list[int] = []
    ahead = [keeper_pid]
    while ahead:
        parent = ahead.pop()
        try:
            threads = os.listdir(f"/proc/{parent}/task")
        except (FileNotFoundError, ProcessLookupError):
            continue
        for thread in threads:
            try:
                with open(f"/proc/{parent}/task/{thread}/children", "rb") as file:
                    children = [int(word) for word in file.read().split()]
            except (FileNotFoundError, ProcessLookupError):
                continue
            found += children
            ahead += children
    return found
