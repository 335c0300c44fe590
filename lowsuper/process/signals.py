"""Signal a daemon's remaining processes without signalling any of them twice.

The stop signal goes to the main process and its process group. Many programs treat a second signal
as a request to abort and lose work. After the main process exits, only the processes that missed
the first signal are signalled: those in another group, or created later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from errno import EMFILE, ENFILE, ESRCH

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.record import Record
from lowsuper.core.base.signals import SIGABRT, SIGCONT, SIGSTOP
from lowsuper.linux import native, proc
from lowsuper.linux.files import close_all
from lowsuper.linux.pidfd import open_pidfd, send_signal
from lowsuper.linux.process_identity import is_descendant, parent_of
lazy from lowsuper.core.saved_state import SavedRecipients

PF_FORKNOEXEC = 0x40
BATCH_SIZE = 64  # each process needs one pidfd
_STOPPED = "TtZX"  # see proc_pid_stat(5)


class ProcessSnapshot(Record):
    """The fields of proc_pid_stat(5) that identify a signal's recipient."""

    group: int
    start: int  # start time; with the pid, unique within one boot
    forked: bool  # has not called exec since its fork (PF_FORKNOEXEC in linux/sched.h)


class SignalRecipients(Record):
    """The members of a process group at the time when it was sent a stop signal."""

    signal: int
    members: dict[int, ProcessSnapshot]  # by pid

    def save_state(self) -> SavedRecipients:
        """Return the argument of `resume_recipients`, for a re-exec."""
        members = [(pid, x.group, x.start, x.forked) for pid, x in self.members.items()]
        return self.signal, members

    def has_received(self, pid: int) -> bool:
        """Return whether the process received the stop signal."""
        before = self.members.get(pid)
        now = None if before is None else _snapshot(pid)
        if before is None or now is None or now.start != before.start:
            return False
        # Race: between fork and exec a process has its parent's handlers and loses the signal.
        return now.forked or not before.forked


def resume_recipients(saved: SavedRecipients) -> SignalRecipients:
    """Restore the result of `SignalRecipients.save_state`."""
    signal, members = saved
    snapshots = {
        pid: ProcessSnapshot(group, start, forked) for pid, group, start, forked in members
    }
    return SignalRecipients(signal, snapshots)


def record_recipients(signal: int, group: int, pids: Iterable[int]) -> SignalRecipients | None:
    """Record the members of a process group that is about to be signalled.

    Args:
        signal: The signal. SIGABRT is not a graceful stop, so the result is None.
        group: The pid of the group leader, which is not recorded.
        pids: All processes in the kill domain.
    """
    if signal == SIGABRT:
        return None
    others = record_members(signal, (pid for pid in pids if pid != group)).members
    members = {pid: snapshot for pid, snapshot in others.items() if snapshot.group == group}
    return SignalRecipients(signal, members)


def record_members(signal: int, pids: Iterable[int]) -> SignalRecipients:
    """Record the processes of a kill domain that is about to be signalled as a whole."""
    return SignalRecipients(signal, {pid: each for pid in pids if pid and (each := _snapshot(pid))})


def find_group_peers(main_pid: int, pids: Iterable[int]) -> dict[int, ProcessSnapshot]:
    """Return those of `pids` that share the main process's group and are not its ancestors."""
    main = _snapshot(main_pid)
    snapshots = {pid: _snapshot(pid) for pid in pids if pid not in (0, main_pid)}
    return {
        pid: snapshot
        for pid, snapshot in snapshots.items()
        if main and snapshot and snapshot.group == main.group and not is_descendant(main_pid, pid)
    }


def signal_remaining(
    list_members: Callable[[], Iterable[int]],
    signal: int,
    recipients: SignalRecipients | None,
    *,
    group: bool,
) -> None:
    """Signal a kill domain whose main process has exited; see `signal_members`.

    Without `group`, the signal is meant for the main process. It goes to the members that have no
    parent in the domain, such as a daemon that has forked into the background, but not its workers.
    """

    def list_topmost() -> list[int]:
        members = {pid for pid in list_members() if pid > 0}
        return [pid for pid in members if parent_of(pid) not in members]

    if group:
        signal_members(list_members, signal, recipients)
    else:
        signal_members(list_topmost, signal, None)


def signal_snapshots(
    snapshots: dict[int, ProcessSnapshot], signal: int, *, newest_first: bool = False
) -> None:
    """Signal the processes that have not exited since their snapshots were taken."""

    def list_unchanged() -> list[int]:
        current = ((pid, _snapshot(pid)) for pid in snapshots)
        return [pid for pid, now in current if now and now.start == snapshots[pid].start]

    signal_members(list_unchanged, signal, None, newest_first=newest_first)


class Suspension:
    """The processes that were sent SIGSTOP. They can be resumed after their run is released."""

    def __init__(self) -> None:
        self._snapshots: dict[int, ProcessSnapshot] = {}

    def extend(self, list_members: Callable[[], Iterable[int]]) -> bool:
        """Send SIGSTOP to the members; return whether all of them had already stopped.

        Repeat the call until it returns True, because a running process can fork. A child is
        stopped only after its parent, which must not notice: su(1) would stop itself, and a shell
        with job control would go on to its next command.
        """
        is_complete = all(_is_in_state(pid, _STOPPED) for pid in self._snapshots)
        found = {pid: snapshot for pid in list_members() if pid and (snapshot := _snapshot(pid))}
        is_complete = is_complete and found.keys() <= self._snapshots.keys()
        self._snapshots |= found
        running = {pid for pid in found if not _is_in_state(pid, _STOPPED + "D")}
        due = {pid for pid in found if parent_of(pid) not in running}
        signal_members(lambda: due.intersection(list_members()), SIGSTOP, None)
        return is_complete

    def resume(self) -> None:
        """Send SIGCONT to the processes that still exist, children before their parents."""
        signal_snapshots(self._snapshots, SIGCONT, newest_first=True)


def _is_in_state(pid: int, states: str) -> bool:
    try:
        return proc.stat(pid).state in states
    except FileNotFoundError, ProcessLookupError:
        return "X" in states


def _snapshot(pid: int) -> ProcessSnapshot | None:
    try:
        stat = proc.stat(pid)
    except FileNotFoundError, ProcessLookupError:
        return None  # the process has exited
    return ProcessSnapshot(stat.pgrp, stat.starttime, bool(stat.flags & PF_FORKNOEXEC))


def leads_group(pidfd: int) -> bool:
    """Return whether the process leads a group that its pidfd can signal (Linux 6.9)."""
    try:
        native.pidfd_send_signal(pidfd, 0, group=True)
    except KernelError:
        return False
    return True


def signal_members(
    list_members: Callable[[], Iterable[int]],
    signal: int,
    recipients: SignalRecipients | None,
    *,
    newest_first: bool = False,
) -> None:
    """Signal every process in a kill domain, except the earlier `recipients`.

    `list_members` returns the domain's pids, with 0 for a process outside this pid namespace.
    By default, older processes come first, or a parent could replace a worker before its own signal
    arrives.

    Raises:
        KernelError: A process cannot be signalled. That keeps no other from its signal.
    """
    pids = [
        pid
        for pid in list_members()
        if pid > 0 and (recipients is None or not recipients.has_received(pid))
    ]
    pids.sort(key=_start_order, reverse=not newest_first)
    errors: list[KernelError] = []
    while pids:
        errors += _signal_batch(list_members, pids, signal)
    if errors:
        raise errors[0]


def _start_order(pid: int) -> tuple[int, int]:
    try:
        return proc.stat(pid).starttime, pid
    except OSError:
        return 0, pid  # it is signalled even if /proc hides it


def _signal_batch(
    list_members: Callable[[], Iterable[int]], pids: list[int], signal: int
) -> list[KernelError]:
    """Signal one batch from the end of `pids`, remove it from the list and return the errors."""
    pidfds: dict[int, int] = {}
    errors = []
    try:
        while pids and len(pidfds) < BATCH_SIZE:
            try:
                pidfds[pids[-1]] = open_pidfd(pids[-1])
            except KernelError as error:
                if error.errno in (EMFILE, ENFILE) and pidfds:
                    break  # finishing this batch frees descriptors
                if error.errno != ESRCH:
                    raise
            pids.pop()
        # Race: a pid may have been reused before its pidfd was opened, so check membership again.
        members = set(list_members())
        for pid, pidfd in pidfds.items():
            if pid in members:
                try:
                    send_signal(pidfd, signal)
                except KernelError as error:
                    errors.append(error)
    finally:
        close_all(pidfds.values())
    return errors


def list_descendants(keeper_pid: int) -> list[int]:
    """Return all descendants of a process whose pidfd the caller holds."""
    descendants: list[int] = []
    pending = [keeper_pid]
    while pending:
        children = proc.list_children(pending.pop())
        descendants += children
        pending += children
    return descendants
