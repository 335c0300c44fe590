"""Read process attributes from /proc for pidfile verification.

All attributes are read through one descriptor of /proc/PID, after opening a pidfd and before
checking that the process is still alive. This rules out PID reuse. A process controls some
attributes, notably its name and command line, so they are untrusted.

Calling stat on the executable can block on an unresponsive network file system. Unprivileged users
cannot cause that unless FUSE's user_allow_other is set. The command line is read only from
anonymous memory (Linux 4.17), which they cannot stall either (vm.unprivileged_userfaultfd is 0
since Linux 5.11).
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from errno import EACCES, EINVAL, ENOENT, ENOTTY, EPERM, ESRCH
from fcntl import ioctl

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.identity import ProcessId, ProcessInfo
from lowsuper.linux import native, proc
from lowsuper.linux.files import closing_fd
from lowsuper.linux.pidfd import has_exited
lazy from lowsuper.core.base.units import Ns

MAX_CMDLINE = 4096
MAX_ENVIRON = 64 * 1024

_PATH_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
READ = os.O_RDONLY | os.O_CLOEXEC
_GONE = (ENOENT, ESRCH)
_PF_FORKNOEXEC = 0x0000_0040
_PF_KTHREAD = 0x0020_0000
# _IOR(0xb7, 6 and 7, int) from linux/nsfs.h on most architectures; others return ENOTTY.
_NS_GET_PID_FROM_PIDNS = 0x8004_B706
_NS_GET_TGID_FROM_PIDNS = 0x8004_B707


# Process attributes.


class OpenedProcess(Record):
    """A process, with a pidfd that its holder closes."""

    pidfd: int
    process: ProcessInfo


def open_process(pid: int) -> OpenedProcess | None:
    """Return a pidfd and the attributes of a live process.

    The caller closes the pidfd, and must poll it again before acting on information from other
    sources, such as the cgroup.

    A process whose main thread has exited is shown as a zombie, but counts as alive while other
    threads run. Its executable and command line are then read from one of those.

    Returns:
        None if the PID is unused, belongs to a zombie or a thread, or is hidden by hidepid.

    Raises:
        KernelError: Descriptors or memory are exhausted, or /proc is not mounted.
    """
    try:
        pidfd = native.pidfd_open(pid)
    except OSError as error:
        # A thread ID gives EINVAL, or ENOENT since Linux 6.15.
        if error.errno in (ESRCH, EINVAL, ENOENT):
            return None
        raise KernelError("pidfd_open", error.errno or 0, str(pid)) from None
    except OverflowError:
        return None  # larger than any pid
    try:
        process = _read_process(pid, pidfd)
        if process is not None and not has_exited(pidfd):
            pinned = pidfd
            pidfd = -1
            return OpenedProcess(pinned, process)
    finally:
        if pidfd >= 0:
            os.close(pidfd)
    return None


def open_by_inode(wanted: ProcessId) -> int:
    """Return a pidfd for a live process of this boot, which the caller closes, or raise OSError.

    The result is -1 unless the inode proves the identity, which needs Linux 6.9.
    """
    pidfd = native.pidfd_open(wanted.pid)
    if wanted.inode and os.fstat(pidfd).st_ino == wanted.inode and not has_exited(pidfd):
        return pidfd
    os.close(pidfd)
    return -1


def find_process(pid: int) -> ProcessInfo | None:
    """Like `open_process`, but return only the attributes. The PID 0 names no process."""
    opened = open_process(pid) if pid else None
    if opened is None:
        return None
    os.close(opened.pidfd)
    return opened.process


def _read_process(pid: int, pidfd: int) -> ProcessInfo | None:
    """Read a process's attributes, or return None if it no longer exists."""
    directory_fd = _open_directory(pid)
    if directory_fd < 0:
        return None
    try:
        stat = proc.stat(dir_fd=directory_fd)
        uids, gids, inner = proc.read_status_words(
            ("Uid", "Gid", "NSpid"), pid, dir_fd=directory_fd
        )
        exe, exe_id = _read_exe(directory_fd, "exe")
        argv = _read_argv(directory_fd, "cmdline")
        is_kernel = bool(stat.flags & _PF_KTHREAD)
        if exe_id is None and stat.state == "Z":
            thread = _find_thread(directory_fd)
            if thread:
                exe, exe_id = _read_exe(directory_fd, thread + "/exe")
                argv = _read_argv(directory_fd, thread + "/cmdline")
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return None
        raise KernelError("read", error.errno or 0, f"/proc/{pid}") from None
    finally:
        os.close(directory_fd)
    start = stat.starttime
    return ProcessInfo(
        id=ProcessId(pid, start, _inode_of(pidfd)),
        uid=int(uids[1]),
        gid=int(gids[1]),
        exe=exe,
        exe_id=exe_id,
        argv=argv,
        is_kernel=is_kernel,
        inner_pid=int(inner[-1]) if inner else pid,
        comm=stat.comm,
        since=_to_real_time(start),
    )


def read_start_time(pid: int) -> int:
    """Return when a process or thread started, like `ProcessInfo.since`, or raise OSError."""
    return _to_real_time(proc.stat(pid).starttime)


def _to_real_time(ticks: int) -> int:
    offset = time.clock_gettime_ns(time.CLOCK_REALTIME) - time.monotonic_ns()
    return monotonic_start_time(ticks) + offset


def list_start_directories(pid: int) -> list[str]:
    """Return the directories in which a process may have been started. It controls them."""
    directories = []
    with suppress(OSError):
        directories.append(os.readlink(f"/proc/{pid}/cwd"))
    # A daemon often changes to /, but its original environment remains.
    with suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        for variable in file.read(MAX_ENVIRON).split(b"\0"):
            if variable.startswith(b"PWD=/"):
                directories.append(decode(variable.removeprefix(b"PWD=")))
                break
    return directories


def _open_directory(pid: int) -> int:
    """Open /proc/PID, which the caller closes; return -1 if it is missing or inaccessible.

    Raises:
        KernelError: No descriptor is available.
    """
    try:
        return os.open(f"/proc/{pid}", _PATH_DIRECTORY)
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return -1
        raise KernelError("open", error.errno or 0, f"/proc/{pid}") from None


def _read_exe(directory_fd: int, name: str) -> tuple[str, tuple[int, int] | None]:
    """Return the executable's path and (device, inode), or ("", None) if unreadable."""
    try:
        path = os.readlink(os.fsencode(name), dir_fd=directory_fd)
        status = os.stat(name, dir_fd=directory_fd)
    except OSError:
        return "", None  # kernel thread, no permission, or exited (the caller checks)
    return decode(path.removesuffix(b" (deleted)")), (status.st_dev, status.st_ino)


def _read_argv(directory_fd: int, name: str) -> tuple[str, ...]:
    """Return the arguments that fit in MAX_CMDLINE bytes, or () if unavailable."""
    try:
        with closing_fd(os.open(name, READ, dir_fd=directory_fd)) as fd:
            data = os.read(fd, MAX_CMDLINE)
    except OSError:
        return ()  # the process has exited; the caller checks for that
    arguments = data.split(b"\0")
    if not arguments[-1] or len(data) == MAX_CMDLINE:
        arguments.pop()  # the text after the last NUL is empty or truncated
    return tuple(map(decode, arguments))


def _find_thread(directory_fd: int) -> str:
    """Return "task/TID" for a live thread of a process whose main thread exited, or ""."""
    task_fd = os.open("task", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=directory_fd)
    with closing_fd(task_fd):
        for name in reversed(os.listdir(task_fd)):
            if _read_exe(task_fd, name + "/exe")[1] is not None:
                return f"task/{name}"
    return ""


def _inode_of(pidfd: int) -> int:
    """Return a pidfd's inode number, which identifies the process uniquely until reboot.

    Return 0 before Linux 6.9, where all pidfds share one anonymous inode with eventfds.
    """
    status = os.fstat(pidfd)
    with closing_fd(os.eventfd(0, os.EFD_CLOEXEC)) as event_fd:
        return 0 if os.fstat(event_fd).st_dev == status.st_dev else status.st_ino


def decode(data: bytes) -> str:
    """Decode bytes as UTF-8, preserving invalid bytes as surrogates."""
    return data.decode("utf-8", "surrogateescape")


def monotonic_start_time(start_ticks: int) -> Ns:
    """Convert a process's start time from clock ticks since boot to CLOCK_MONOTONIC.

    The ticks include time spent suspended, so the result can be negative after a long suspend.
    """
    suspended = time.clock_gettime_ns(time.CLOCK_BOOTTIME) - time.monotonic_ns()
    return start_ticks * SECOND // os.sysconf("SC_CLK_TCK") - suspended


# Ancestry, cgroups and PID namespaces.


def has_executed(pid: int) -> bool:
    """Return whether a process has called execve(2) since it was forked; False if it is gone."""
    try:
        return not proc.stat(pid).flags & _PF_FORKNOEXEC
    except OSError:
        return False


def parent_of(pid: int) -> int:
    """Return the parent PID, or 0. For diagnostics only, since the PID may be reused."""
    directory_fd = _open_directory(pid)
    if directory_fd < 0:
        return 0
    with closing_fd(directory_fd):
        return max(0, _read_parent(directory_fd))


def _read_parent(directory_fd: int) -> int:
    """Return the parent PID, 0 if it is outside our namespace, or -1 if the process is gone."""
    try:
        stat = proc.stat(dir_fd=directory_fd)
    except OSError as error:
        if error.errno in _GONE:
            return -1
        raise KernelError("read", error.errno or 0, "/proc/PID/stat") from None
    # A process that is reaped during the read has the parent 0 and the process group -1.
    return -1 if stat.pgrp < 0 else stat.ppid


def describe_zombie_parent(pid: int) -> str:
    """Describe a zombie's parent for a log message; return "" if `pid` is not a zombie.

    A daemon that checks for a previous instance with kill(2) mistakes a zombie for a live process.
    """
    try:
        stat = proc.stat(pid)
        if stat.state != "Z":
            return ""
        parent = stat.ppid
        name = proc.stat(parent).comm
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return ""
        raise KernelError("read", error.errno or 0, f"/proc/{pid}") from None
    return f"its parent, pid {parent} ({name})"


def is_descendant(pid: int, ancestor_pid: int) -> bool:
    """Return whether one process is a descendant of another.

    Orphans are reparented to their subreaper, so this also shows whether a process belongs to a
    shim's daemon. The caller must hold pidfds for both processes and poll them afterwards.

    The result is False if the PIDs are equal or either process does not exist.
    """
    return ancestor_pid in ancestors_of(pid)


def ancestors_of(pid: int) -> Iterator[int]:
    """Yield the PIDs of a process's ancestors, nearest first.

    If an ancestor exits meanwhile, the walk continues with the new ones, so a PID may repeat. To
    rule out PID reuse, each parent PID is read again after the parent's /proc directory is opened.
    """
    child = pid
    child_fd = _open_directory(pid)
    try:
        while child_fd >= 0:
            parent = _read_parent(child_fd)
            if parent < 0 and child != pid:  # an ancestor has exited, so `pid` has new ones
                exited_fd, child, child_fd = child_fd, pid, _open_directory(pid)
                os.close(exited_fd)
                continue
            if parent <= 0:
                return
            yield parent
            parent_fd = _open_directory(parent)
            if _read_parent(child_fd) == parent:
                os.close(child_fd)
                child = parent
                child_fd = parent_fd
            else:  # the child was reparented or has exited; retry
                _close(parent_fd)
    finally:
        _close(child_fd)


def _close(fd: int) -> None:
    if fd >= 0:
        os.close(fd)


def cgroup_of(pid: int) -> str:
    """Return a process's cgroup v2 path, or "" if it has none or does not exist.

    The path is relative to our cgroup namespace. To rule out PID reuse, the caller must hold a
    pidfd and poll it afterwards.
    """
    try:
        data = os.fsencode(proc.read_file(f"/proc/{pid}/cgroup"))
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return ""
        raise KernelError("open", error.errno or 0, f"/proc/{pid}/cgroup") from None
    _, found, rest = (b"\n" + data).partition(b"\n0::")
    return decode(rest.partition(b"\n")[0]) if found else ""


def translate_pid(inner_pid: int, init_pid: int) -> int:
    """Translate a PID from a child PID namespace into ours.

    A daemon with `ns_pid` writes such a PID to its pidfile. `init_pid` is the namespace's init as
    seen from our namespace; the caller must hold a pidfd for it and poll it afterwards. To rule out
    PID reuse, pass the result to `open_process` and compare `inner_pid`. If the init has created a
    namespace for its children, as it does for an image, the PID refers to that one.

    Uses NS_GET_PID_FROM_PIDNS (Linux 6.11). On older kernels, or without permission to open the
    namespace, all processes are scanned.

    Returns:
        0 if there is no such process, or `init_pid` is not the init of a child namespace.
    """
    init_pids = _read_namespace_pids(str(init_pid))
    if len(init_pids) < 2 or init_pids[-1] != 1:
        return 0
    depth = len(init_pids)
    path = f"/proc/{init_pid}/ns/pid"
    try:
        if os.readlink(path) != os.readlink(f"{path}_for_children"):
            depth += 1
        namespace_fd = os.open(f"{path}_for_children", READ)
    except OSError as error:
        if error.errno in _GONE:
            return 0
        return _translate_by_scan(inner_pid, init_pid, depth)
    try:
        return _translate_by_ioctl(namespace_fd, inner_pid)
    except OSError as error:
        if error.errno == ESRCH:
            return 0
        if error.errno != ENOTTY:
            raise KernelError("ioctl", error.errno or 0, "NS_GET_PID_FROM_PIDNS") from None
        return _translate_by_scan(inner_pid, init_pid, depth)
    finally:
        os.close(namespace_fd)


def _translate_by_ioctl(namespace_fd: int, inner_pid: int) -> int:
    """Translate a PID with the nsfs ioctls; return 0 if it is only a thread ID."""
    pid = ioctl(namespace_fd, _NS_GET_PID_FROM_PIDNS, inner_pid)
    return pid if ioctl(namespace_fd, _NS_GET_TGID_FROM_PIDNS, inner_pid) == pid else 0


def _translate_by_scan(inner_pid: int, init_pid: int, depth: int) -> int:
    """Scan /proc for the process that has `inner_pid` at a depth of nested namespaces.

    Only descendants of `init_pid` are considered. Any other process entered with setns(2) and
    cannot be the daemon that wrote the pidfile.
    """
    for pid in proc.list_pids():
        pids = _read_namespace_pids(str(pid))
        has_inner_pid = len(pids) == depth and pids[-1] == inner_pid
        if has_inner_pid and (pid == init_pid or is_descendant(pid, init_pid)):
            return pid
    return 0


def _read_namespace_pids(name: str) -> list[int]:
    """Return a process's PID in each namespace, outermost first, or [] if it is gone."""
    try:
        return [int(word) for word in proc.status(name).get("NSpid", "").split()]
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return []
        raise KernelError("open", error.errno or 0, f"/proc/{name}/status") from None


# The configured program.

MAX_INTERPRETERS = 5  # the kernel's nesting limit (search_binary_handler)
HEAD_BYTES = 256  # the kernel's limit for a #! line
ELF = b"\x7fELF"


ENV_FLAGS = frozenset(("-", "-i", "--ignore-environment", "-v", "--debug"))
ENV_SPECIAL_CHARACTERS = frozenset("\"'\\#$")
"""Characters that have a special meaning in the argument of `env -S`."""
