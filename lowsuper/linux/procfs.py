"""Processes as the kernel shows them: facts for `pidfile.judge` to judge.

All facts of a process are read through one descriptor of its directory in /proc, between opening
its pidfd and asking the pidfd whether it still lives: so they are of that process and no other,
whatever its number is given to. What is read of a process is what that process wants to show
(its name and command line above all): nothing here believes it.

What remains: to stat the executable of a process asks the file system it lies on, which blocks
where that is a network file system that is dead. Nobody without privileges can bring that about
unless FUSE's user_allow_other is set. The command line comes from anonymous memory only (Linux
4.17), which unprivileged users cannot make wait (vm.unprivileged_userfaultfd is 0 since 5.11).
"""

from __future__ import annotations

import os
import time
from errno import EACCES, EINVAL, ENOENT, ENOTTY, EPERM, ESRCH
from select import POLLIN, poll

from lowsuper.core.errors import KernelError
from lowsuper.core.identity import Process, ProcessId
from lowsuper.core.units import SECOND
from lowsuper.linux import native, proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns


MAX_CMDLINE = 4096

_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
READ = os.O_RDONLY | os.O_CLOEXEC
_GONE = (ENOENT, ESRCH)
_PF_KTHREAD = 0x0020_0000
# _IOR(0xb7, 6 and 7, int) of linux/nsfs.h, as most machines number it; others say ENOTTY.
_NS_GET_PID_FROM_PIDNS = 0x8004_B706
_NS_GET_TGID_FROM_PIDNS = 0x8004_B707


# One process.


def open_process(pid: int) -> tuple[int, Process] | None:
    """Return a pidfd and what it is a pidfd of.

    The caller closes the pidfd, and polls it again (POLLIN: it has ended) before it acts on
    anything that it concluded from other sources, such as the cgroup.

    A process whose first thread has ended while others run is alive, though the kernel calls it a
    zombie; its executable and command line are then read from one of those threads.

    Args:
        pid: in our pid namespace.

    Returns:
        None: no live process has the number. It is free, of a zombie or of a mere thread, or it
        ended meanwhile, or /proc hides it from us (hidepid, see proc(5)): it is not ours then.

    Raises:
        KernelError: out of descriptors or memory, or /proc is not there.

    See pidfd_open(2); Linux 5.3.
    """
    try:
        pidfd = native.pidfd_open(pid)
    except OSError as error:
        # A thread's number is EINVAL, and ENOENT since Linux 6.15.
        if error.errno in (ESRCH, EINVAL, ENOENT):
            return None
        raise KernelError("pidfd_open", error.errno or 0, str(pid)) from None
    except OverflowError:
        return None  # larger than any pid
    try:
        process = _read_process(pid, pidfd)
        if process is not None and is_alive(pidfd):
            pinned, pidfd = pidfd, -1
            return pinned, process
    finally:
        if pidfd >= 0:
            os.close(pidfd)
    return None


def is_alive(pidfd: int) -> bool:
    """Return whether a process still runs: see pidfd_open(2)."""
    poller = poll()
    poller.register(pidfd, POLLIN)
    return not poller.poll(0)


def _read_process(pid: int, pidfd: int) -> Process | None:
    """Return the facts about what has the number `pid`; None: it is gone."""
    directory_fd = _open_directory(pid)
    if directory_fd < 0:
        return None
    try:
        stat = proc.stat(dir_fd=directory_fd)
        status = proc.status(dir_fd=directory_fd)
        uids, gids = status["Uid"].split(), status["Gid"].split()
        inner = status.get("NSpid", "").split()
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
    return Process(
        id=ProcessId(pid, start, _inode_of(pidfd)),
        uid=int(uids[1]),
        gid=int(gids[1]),
        exe=exe,
        exe_id=exe_id,
        argv=argv,
        is_kernel=is_kernel,
        inner_pid=int(inner[-1]) if inner else pid,
        comm=stat.comm,
        since=born_at(start) + time.clock_gettime_ns(time.CLOCK_REALTIME) - time.monotonic_ns(),
    )


def _open_directory(pid: int) -> int:
    """Return a descriptor of /proc/PID, which the caller closes; -1: there is none.

    Raises:
        KernelError: out of descriptors.
    """
    try:
        return os.open(f"/proc/{pid}", _DIRECTORY)
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return -1
        raise KernelError("open", error.errno or 0, f"/proc/{pid}") from None


def _read_at(directory_fd: int, name: str, size: int) -> bytes:
    fd = os.open(name, READ, dir_fd=directory_fd)
    try:
        return os.read(fd, size)
    finally:
        os.close(fd)


def _read_exe(directory_fd: int, name: str) -> tuple[str, tuple[int, int] | None]:
    """Return the path, and device and inode, of what a process executes; "", None: unreadable."""
    try:
        path = os.readlink(os.fsencode(name), dir_fd=directory_fd)
        status = os.stat(name, dir_fd=directory_fd)
    except OSError:
        return "", None  # a kernel thread, no permission, or gone, which the caller finds out
    return decode(path.removesuffix(b" (deleted)")), (status.st_dev, status.st_ino)


def _read_argv(directory_fd: int, name: str) -> tuple[str, ...]:
    """Return the command line, as far as it fits; () where there is none."""
    try:
        data = _read_at(directory_fd, name, MAX_CMDLINE)
    except OSError:
        return ()  # gone, which the caller finds out
    words = data.split(b"\0")
    if not words[-1] or len(data) == MAX_CMDLINE:
        words.pop()  # what comes after the last NUL is nothing, or was cut off
    return tuple(map(decode, words))


def _find_thread(directory_fd: int) -> str:
    """Return a thread that runs on in a process whose first thread has ended, or ""."""
    task_fd = os.open("task", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=directory_fd)
    try:
        for name in reversed(os.listdir(task_fd)):
            if _read_exe(task_fd, name + "/exe")[1] is not None:
                return f"task/{name}"
    finally:
        os.close(task_fd)
    return ""


def _inode_of(pidfd: int) -> int:
    """Return what is the same for all pidfds of a process, and of no other in this boot.

    0: this kernel has none; before Linux 6.9 all pidfds were one anonymous inode, as eventfds are.
    """
    status = os.fstat(pidfd)
    event_fd = os.eventfd(0, os.EFD_CLOEXEC)
    try:
        return 0 if os.fstat(event_fd).st_dev == status.st_dev else status.st_ino
    finally:
        os.close(event_fd)


def decode(data: bytes) -> str:
    """Return what the kernel says as text; odd bytes go through and back unchanged."""
    return data.decode("utf-8", "surrogateescape")


def born_at(start_ticks: int) -> Ns:
    """Return when a process began, as a time of CLOCK_MONOTONIC.

    Negative for one that began before a suspension that was longer than the time since.

    Args:
        start_ticks: `ProcessId.start`; counts what the machine was suspended, in steps of 10 ms.
    """
    ahead = time.clock_gettime_ns(time.CLOCK_BOOTTIME) - time.monotonic_ns()
    return start_ticks * SECOND // os.sysconf("SC_CLK_TCK") - ahead


# Where it belongs.


def parent_of(pid: int) -> int:
    """Return the parent of what has this number now, or 0; only to inform, never to act on."""
    directory_fd = _open_directory(pid)
    if directory_fd < 0:
        return 0
    try:
        return _read_parent(directory_fd)
    finally:
        os.close(directory_fd)


def _read_parent(directory_fd: int) -> int:
    """Return the parent's number; 0: there is none in our namespace, or the process is gone."""
    try:
        return proc.stat(dir_fd=directory_fd).ppid
    except OSError as error:
        if error.errno in _GONE:
            return 0
        raise KernelError("read", error.errno or 0, "/proc/PID/stat") from None


def find_negligent(pid: int) -> str:
    """Return the parent of a zombie in words, "" if the number is of none; only to inform.

    A program that looks for its predecessor by kill(2) takes a zombie for a live one.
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


def is_below(pid: int, ancestor_pid: int) -> bool:
    """Return whether a process is a child of another, or a child's child, and so on.

    A process whose parents have ended is below the subreaper that it was given to, so this tells
    whether it belongs to the daemon of a shim. Each step is verified: the parent's directory is
    open when the child says once more who its parent is. The two ends are the caller's to pin:
    it holds pidfds of both, and polls them afterwards.

    Returns:
        False for a process itself, and where either does not exist.
    """
    child_fd = _open_directory(pid)
    try:
        while child_fd >= 0:
            parent = _read_parent(child_fd)
            if parent in (0, ancestor_pid):
                return parent != 0
            parent_fd = _open_directory(parent)
            if _read_parent(child_fd) == parent:
                os.close(child_fd)
                child_fd = parent_fd
            else:  # Race: the parent ended, so there is another one now, or the child ended too.
                _close(parent_fd)
    finally:
        _close(child_fd)
    return False


def _close(fd: int) -> None:
    if fd >= 0:
        os.close(fd)


def cgroup_of(pid: int) -> str:
    """Return the v2 cgroup of what has this number now, as a path of its hierarchy.

    "": it has none, or there is no such process. The caller holds a pidfd of it and polls that
    afterwards. Paths are relative to our own cgroup namespace; see cgroups(7).
    """
    try:
        data = os.fsencode(proc.read_file(f"/proc/{pid}/cgroup"))
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return ""
        raise KernelError("open", error.errno or 0, f"/proc/{pid}/cgroup") from None
    _, found, rest = (b"\n" + data).partition(b"\n0::")
    return decode(rest.partition(b"\n")[0]) if found else ""


def translate(number: int, keeper_pid: int) -> int:
    """Return the pid, in our namespace, of what has a number in another pid namespace.

    What a daemon with `ns_pid` writes into its pidfile is such a number.

    Args:
        number: in the namespace.
        keeper_pid: of the namespace's init, in ours. The caller holds a pidfd of it, and polls
            that afterwards.

    Returns:
        0: no process there has the number, or `keeper_pid` is not the init of a namespace below
        ours. The answer is a number again, for `open_process`, and `inner_pid` is then compared
        with the first one.

    See NS_GET_PID_FROM_PIDNS in linux/nsfs.h; Linux 6.11. Before that, and where the namespace
    must not be opened (ptrace(2)), all processes are looked through.
    """
    keeper_numbers = _read_numbers(str(keeper_pid))
    if len(keeper_numbers) < 2 or keeper_numbers[-1] != 1:
        return 0
    try:
        namespace_fd = os.open(f"/proc/{keeper_pid}/ns/pid", READ)
    except OSError as error:
        if error.errno in _GONE:
            return 0
        return _search(number, keeper_pid, len(keeper_numbers))
    try:
        return _ask_namespace(namespace_fd, number)
    except OSError as error:
        if error.errno == ESRCH:
            return 0
        if error.errno != ENOTTY:
            raise KernelError("ioctl", error.errno or 0, "NS_GET_PID_FROM_PIDNS") from None
        return _search(number, keeper_pid, len(keeper_numbers))
    finally:
        os.close(namespace_fd)


def _ask_namespace(namespace_fd: int, number: int) -> int:
    """Return the pid of a process, and 0 for a mere thread."""
    from fcntl import ioctl

    pid = ioctl(namespace_fd, _NS_GET_PID_FROM_PIDNS, number)
    return pid if ioctl(namespace_fd, _NS_GET_TGID_FROM_PIDNS, number) == pid else 0


def _search(number: int, keeper_pid: int, depth: int) -> int:
    """Look through all processes for the one that has `number` in the namespace of the keeper.

    Whatever lives in a pid namespace is below its init, except for what somebody put into it from
    outside (setns(2)), which no daemon of the namespace can have written into a pidfile.
    """
    for name in os.listdir("/proc"):
        if name.isdigit():
            numbers = _read_numbers(name)
            if len(numbers) == depth and numbers[-1] == number:
                pid = int(name)
                if pid == keeper_pid or is_below(pid, keeper_pid):
                    return pid
    return 0


def _read_numbers(name: str) -> list[int]:
    """Return the numbers of a process, from our pid namespace to its own; [] if it is gone."""
    try:
        return [int(word) for word in proc.status(name).get("NSpid", "").split()]
    except OSError as error:
        if error.errno in (*_GONE, EACCES, EPERM):
            return []
        raise KernelError("open", error.errno or 0, f"/proc/{name}/status") from None


# The configured program.

MAX_INTERPRETERS = 5  # the kernel follows as many (search_binary_handler)
HEAD_BYTES = 256  # of a file, as far as the kernel reads a line with #!
ELF = b"\x7fELF"


ENV_FLAGS = frozenset(("-", "-i", "--ignore-environment", "-v", "--debug"))
PLAIN_WORDS = frozenset("\"'\\#$")
"""What makes a text of `env -S` more than words."""
