"""Signals to what a daemon has left behind: whoever was asked to end is not asked again.

A stop signal goes to the daemon's own process and to its group. Many programs take a second one
for "at once" and lose their work, so when that process has ended, only those are asked that the
first signal has not reached: they are in another group, or began after it.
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
SIGNALLED_AT_ONCE = 64  # processes, each of which takes a descriptor


class Seen(Record):
    """A process as proc_pid_stat(5) shows it."""

    group: int
    start: int  # with the pid it stands for no other process of this boot
    forked: bool  # it has not executed anything since its fork: PF_FORKNOEXEC in linux/sched.h


class Asked(Record):
    """Who is about to get a signal to end that goes to a process group."""

    signal: int
    members: dict[int, Seen]  # by their pids

    def has_reached(self, pid: int) -> bool:
        """Return whether a process has got it then."""
        before = self.members.get(pid)
        now = None if before is None else _see(pid)
        if before is None or now is None or now.start != before.start:
            return False
        # Race: what is between fork and execve has its parent's handlers, and loses the signal.
        return now.forked or not before.forked


def note_group(signal: int, group: int, pids: Iterable[int]) -> Asked | None:
    """Return what is to be remembered of a signal that a process group is about to get.

    Args:
        signal: its number. What fails is aborted, not asked: None.
        group: the process that leads the group, and need not be remembered.
        pids: all processes of the domain.
    """
    if signal == SIGABRT:
        return None
    found = {pid: seen for pid in pids if pid not in (0, group) and (seen := _see(pid))}
    return Asked(signal, {pid: seen for pid, seen in found.items() if seen.group == group})


def _see(pid: int) -> Seen | None:
    try:
        stat = proc.stat(pid)
    except (FileNotFoundError, ProcessLookupError):
        return None  # it has ended
    return Seen(stat.pgrp, stat.starttime, bool(stat.flags & PF_FORKNOEXEC))


def leads_group(pidfd: int) -> bool:
    """Return whether a signal to the group of a stranger reaches one: it leads it; Linux 6.9."""
    try:
        native.pidfd_send_signal(pidfd, 0, group=True)
    except KernelError:
        return False
    return True


def signal_members(find: Callable[[], Iterable[int]], signal: int, asked: Asked | None) -> None:
    """Send a signal to all processes of a domain but those that have been asked.

    Args:
        find: lists the processes of the domain; 0 is one that we do not see.
        signal: its number.
        asked: what the group of the daemon's own process got before that ended; None: nothing.
    """
    pids = [pid for pid in find() if pid > 0 and (asked is None or not asked.has_reached(pid))]
    while pids:
        _signal_some(find, pids, signal)


def _signal_some(find: Callable[[], Iterable[int]], pids: list[int], signal: int) -> None:
    """Send a signal to the last of these processes, and remove them from the list."""
    pidfds: dict[int, int] = {}
    try:
        while pids and len(pidfds) < SIGNALLED_AT_ONCE:
            try:
                pidfds[pids[-1]] = open_pidfd(pids[-1])
            except KernelError as error:
                if error.errno in (EMFILE, ENFILE) and pidfds:
                    break  # there is room again in a moment
                if error.errno != ESRCH:
                    raise
            pids.pop()
        # Race: the number may have been given to another process between the reading of the list
        # and the pidfd. The pidfd pins it now, so a second look is the truth.
        members = set(find())
        for pid, pidfd in pidfds.items():
            if pid in members:
                send_signal(pidfd, signal)
    finally:
        for pidfd in pidfds.values():
            os.close(pidfd)


def list_below(keeper_pid: int) -> list[int]:
    """Return all processes below one whose pidfd the caller holds.

    See proc_pid_task_children(5); without CONFIG_PROC_CHILDREN there are none to be seen.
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
