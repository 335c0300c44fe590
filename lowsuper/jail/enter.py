"""Find a running jail, join its namespaces and execute a command in it.

Three processes are involved. The invoked process stays on the host and manages the terminal
(`process.terminal`). Its child, the intermediate process, joins the namespaces and root directory,
forks the command and reaps it. The invoked process cannot do the reaping: its user may suspend it
indefinitely, and an unreaped process prevents a PID namespace's init from exiting. The intermediate
process stays outside the PID namespace and is invisible to the jail.

The command's process exposes nothing of the host before exec. It has the jail's root and
namespaces, keeps only the caller's descriptors 0, 1 and 2, imports nothing and is not dumpable
(/proc/PID/mem, exe and fd require CAP_SYS_PTRACE). It gets no capability that the target process
could not have, so running a jailed program with `enter` does not let that program escape.

See setns(2), pid_namespaces(7) and user_namespaces(7). setns(2) accepts a pidfd since Linux 5.8.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` is slow to import
import os
from errno import EACCES, EINVAL, ENOENT, ENOTDIR, EPERM, ESRCH

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.jail import USUAL_CALLS
from lowsuper.core.record import Record
from lowsuper.linux import mount, native, passwd, proc
from lowsuper.linux.pidfd import has_ended, open_pidfd
from lowsuper.process.plan import DEFAULT_PATH
from lowsuper.process.spawn import wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Never

    from lowsuper.linux.passwd import User

KINDS = (
    ("user", mount.NEWUSER),
    ("cgroup", 0x02000000),
    ("ipc", mount.NEWIPC),
    ("uts", mount.NEWUTS),
    ("net", mount.NEWNET),
    ("pid", mount.NEWPID),
    ("mnt", mount.NEWNS),
    ("time", 0x00000080),
)
"""Names in /proc/PID/ns, and the flags of setns(2)."""
EXIT_FAILED, EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 125, 126, 127
NO_LOGIN = ("nologin", "false", "true", "sync")  # "shells" of users who may not log in
DEFAULT_SHELL = "/bin/sh"

_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
_NEEDS_ROOT = "entering a jail requires root (CAP_SYS_ADMIN, CAP_SYS_CHROOT and CAP_SYS_PTRACE)"
_JOIN_ADVICE = {
    EPERM: _NEEDS_ROOT,
    ESRCH: "the process has just exited",
    EINVAL: "setns with a pidfd requires Linux 5.8",
}


class NoJailError(LowsuperError):
    """The jail to enter, or the requested user in it, cannot be found."""


class Inside(Record):
    """A jailed process whose namespaces and restrictions `lowsuper enter` adopts."""

    pid: int  # in our PID namespace
    pidfd: int
    root_fd: int  # the target's root directory
    kinds: int  # CLONE_NEW* flags of the namespaces that differ from ours
    lost: int  # mask of capabilities in our bounding set but not in the target's
    no_new_privs: bool
    is_filtered: bool  # the target has a seccomp filter and this process has none

    def close(self) -> None:
        """Close the descriptors."""
        os.close(self.pidfd)
        os.close(self.root_fd)


class Order(Record):
    """The command to execute, with paths and credentials resolved inside the jail."""

    argv: tuple[str, ...]
    programs: tuple[str, ...]  # paths to try in this order
    environment: dict[str, str]
    user: User
    groups: tuple[int, ...]


class _Look(Record):
    """Process attributes used to recognize the first process of a jail."""

    inside: Inside
    place: tuple[tuple[int, int], ...]  # device and inode of its root and its namespaces
    is_elsewhere: bool  # its root or namespaces differ from ours
    is_like_us: bool  # same executable and UID as this process
    exe: tuple[int, int]  # device and inode
    start_stack: int  # randomized by exec but preserved by fork
    name: str


# Finding the jail.


def find_jail(pid: int, *, is_master: bool = False) -> Inside:
    """Return the jailed process to join for a PID; the caller closes the result.

    If the process is itself in a container or namespace and has also created a jail, that inner
    jail is chosen.

    Args:
        pid: The outer process or any process in the jail.
        is_master: The PID comes from an untrusted file, so the process must have our executable and
            UID.

    Raises:
        NoJailError: The process or the jail does not exist.
        KernelError: The process cannot be inspected.
    """
    look = _look(pid)
    if look is None:
        raise NoJailError(f"process {pid} does not exist")
    if is_master and not look.is_like_us:
        look.inside.close()
        raise NoJailError(f"process {pid} ({look.name}) is not a lowsuper master run by this user")
    found = [look]
    try:
        for child in _read_children(pid):
            below = _look(child)
            if below is None:
                continue
            if below.place == look.place:
                below.inside.close()
            else:
                found.append(below)
        if has_ended(look.inside.pidfd):
            raise NoJailError(f"process {pid} has just exited")
        chosen = _choose(look, found[1:])
        found.remove(chosen)
    finally:
        for each in found:
            each.inside.close()
    return chosen.inside


def _choose(outer: _Look, found: list[_Look]) -> _Look:
    """Select the jail's first process among the children of the outer process.

    That child is a fork of the outer process or, after a re-exec, at least has the same executable.
    Neither is true of daemons with private namespaces. If there is no such fork and `outer` is
    itself jailed, `outer` is returned.
    """
    same = [each for each in found if each.exe == outer.exe]
    forks = [each for each in same if each.start_stack == outer.start_stack]
    if outer.is_elsewhere and len(forks) != 1:
        return outer
    chosen = forks or same
    if len(chosen) == 1:
        return chosen[0]
    pid = outer.inside.pid
    text = f"process {pid} ({outer.name}) is not in a jail and has not created one"
    if chosen:
        text = f"process {pid} ({outer.name}) has several jails"
    if found:
        names = ", ".join(f"{each.inside.pid} ({each.name})" for each in found)
        text += f"; to enter the namespaces of a child, specify its pid: {names}"
    raise NoJailError(text)


def _look(pid: int) -> _Look | None:
    """Open a pidfd for a process and read its attributes; return None if it has exited."""
    try:
        pidfd = open_pidfd(pid)
    except KernelError as error:
        # A thread ID gives EINVAL, or ENOENT since Linux 6.15.
        if error.errno not in (ESRCH, EINVAL, ENOENT):
            raise
        return None
    except OverflowError:
        return None  # larger than any pid
    try:
        look = _read_look(pid, pidfd)
    except BaseException:
        os.close(pidfd)
        raise
    if look is None:
        os.close(pidfd)
        return None
    # The process may have exited, and its PID been reused, before /proc was read.
    if has_ended(pidfd):
        look.inside.close()
        return None
    return look


def _read_look(pid: int, pidfd: int) -> _Look | None:
    place = f"/proc/{pid}"
    try:
        fd = os.open(place, _DIRECTORY)
    except OSError as error:
        if error.errno in (ENOENT, ESRCH):
            return None
        raise KernelError("open", error.errno or 0, place) from None
    root_fd = -1
    try:
        kinds, namespaces = _compare(fd)
        root_fd = os.open("root", _DIRECTORY, dir_fd=fd)
        exe = os.stat("exe", dir_fd=fd)
        stat = proc.stat(dir_fd=fd)
        status = proc.status(dir_fd=fd)
        no_new_privs = status.get("NoNewPrivs") == "1"
    except OSError as error:
        if root_fd >= 0:
            os.close(root_fd)
        if error.errno in (ENOENT, ESRCH):
            return None  # the process has exited
        advice = _NEEDS_ROOT if error.errno in (EACCES, EPERM) else ""
        raise KernelError("open", error.errno or 0, place, advice) from None
    finally:
        os.close(fd)
    lost = _find_lost(status, has_own_users=bool(kinds & mount.NEWUSER))
    inside = Inside(pid, pidfd, root_fd, kinds, lost, no_new_privs, _is_filtered(status))
    root = os.fstat(root_fd)
    whereabouts = ((root.st_dev, root.st_ino), *namespaces)
    is_elsewhere = bool(kinds) or not os.path.samestat(root, os.stat("/"))
    name = os.fsencode(stat.comm).decode("utf-8", "backslashreplace")
    is_like_us = os.path.samestat(exe, os.stat("/proc/self/exe")) and (
        int(status["Uid"].split()[0]) == os.getuid()
    )
    exe_id = exe.st_dev, exe.st_ino
    return _Look(inside, whereabouts, is_elsewhere, is_like_us, exe_id, stat.startstack, name)


def _find_lost(status: dict[str, str], *, has_own_users: bool) -> int:
    """Return the mask of capabilities in our bounding set that the target process lacks.

    Joining a user namespace grants a full set, regardless of the previous one.
    """
    if has_own_users:
        ours = (2 << int(proc.read_file("/proc/sys/kernel/cap_last_cap"))) - 1
    else:
        ours = int(proc.status()["CapBnd"], 16)
    return ours & ~int(status["CapBnd"], 16)


def _is_filtered(status: dict[str, str]) -> bool:
    """Return whether the target process has a seccomp filter while this process has none."""
    return proc.status().get("Seccomp", "0") == "0" and status.get("Seccomp", "0") != "0"


def _compare(directory_fd: int) -> tuple[int, list[tuple[int, int]]]:
    """Compare a process's namespaces with ours.

    Return the CLONE_NEW* flags of those that differ, and the device and inode of every namespace.
    """
    kinds, found = 0, []
    for name, flag in KINDS:
        try:
            ours = os.stat(f"/proc/self/ns/{name}")
        except FileNotFoundError:
            continue  # the kernel lacks this namespace type
        theirs = os.stat(f"ns/{name}", dir_fd=directory_fd)
        found.append((theirs.st_dev, theirs.st_ino))
        if not os.path.samestat(theirs, ours):
            kinds |= flag
    return kinds, found


def _read_children(pid: int) -> list[int]:
    """Return the children of a process's main thread, which is a master's only thread."""
    try:
        return [int(word) for word in proc.read_file(f"/proc/{pid}/task/{pid}/children").split()]
    except OSError:
        return []  # the process has exited; the caller checks for that


# Preparing the command.


def prepare(inside: Inside, command: Sequence[str], user: str, term: str) -> Order:
    """Build the command to execute, using the jail's user database.

    Args:
        target: The jailed process to join.
        command: Program and arguments; if empty, the user's shell.
        user: User name or UID; if empty, root.
        term: Value of TERM, or "" if unknown.

    Raises:
        NoJailError: The user does not exist in the jail.
    """
    passwd.use_files(passwd.read_files(f"/proc/self/fd/{inside.root_fd}"))
    try:
        found = _find_user(user)
        groups = passwd.list_groups_of(found.pw_name, found.pw_gid)
    finally:
        passwd.use_files(None)
    shell = found.pw_shell or DEFAULT_SHELL
    if shell.rpartition("/")[2] in NO_LOGIN:
        shell = DEFAULT_SHELL
    environment = {
        "PATH": DEFAULT_PATH,
        "HOME": found.pw_dir or "/",
        "USER": found.pw_name,
        "LOGNAME": found.pw_name,
        "SHELL": shell,
    }
    if term:
        environment["TERM"] = term
    if command:
        argv = tuple(command)
        programs = _list_programs(argv[0])
    else:
        argv = (shell.rpartition("/")[2],)
        programs = tuple(dict.fromkeys((shell, DEFAULT_SHELL)))
    return Order(argv, programs, environment, found, tuple(groups))


def _find_user(user: str) -> User:
    if user.isascii() and user.isdigit():
        found = passwd.find_user_by_number(int(user))
    else:
        found = passwd.find_user(user or "root")
    if found is not None:
        return found
    if user in ("", "root", "0"):
        return passwd.User("root", 0, 0, "/")  # the jail may have no passwd file
    raise NoJailError(f"user {user} does not exist in the jail")


def _list_programs(name: str) -> tuple[str, ...]:
    if "/" in name:
        return (name,)
    return tuple(f"{directory}/{name}" for directory in DEFAULT_PATH.split(":"))


# The intermediate process.


def usher(
    inside: Inside, order: Order, channel_fd: int, *, mask: set[int], in_front: bool
) -> Never:
    """In a newly forked process, join the jail, fork the command and wait for it.

    Args:
        target: The jailed process to join.
        invocation: The command to execute.
        channel_fd: Connection to the parent; see `process.terminal`.
        mask: Signals to block in the command.
        foreground: Make the command the foreground job of the terminal on standard input.
    """
    try:
        _usher(inside, order, channel_fd, mask, in_front)
    except (LowsuperError, OSError) as error:
        _complain(str(error))
    finally:
        os._exit(EXIT_FAILED)


def _usher(inside: Inside, order: Order, channel_fd: int, mask: set[int], in_front: bool) -> None:
    import prctl

    from lowsuper.jail.preload import seal
    from lowsuper.process.terminal import attend

    # Block all signals, because this process must survive to reap the command.
    _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
    native.close_all_but(0, 1, 2, channel_fd, inside.pidfd, inside.root_fd)
    prctl.set_dumpable(False)
    own_pidfd = native.pidfd_open(os.getpid())
    calls = _build_filter(inside.lost) if inside.is_filtered else b""
    seal()
    _join(inside)
    inside.close()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(channel_fd)
            if calls:
                native.filter_calls(calls)  # must precede dropping privileges
            _become(inside, order, own_pidfd, mask, in_front)
        except (LowsuperError, OSError) as error:
            _complain(str(error))
        finally:
            os._exit(EXIT_FAILED)
    os.close(own_pidfd)
    # A separate process group is not affected by the shell's job control.
    os.setpgid(0, 0)
    attend(pid, channel_fd)


def _join(inside: Inside) -> None:
    """Join the target's namespaces and root. The PID namespace applies only to children."""
    if inside.kinds & mount.NEWUSER:
        native.leave_keyring()
    if inside.kinds:
        try:
            mount.setns(inside.pidfd, inside.kinds)
        except KernelError as error:
            why = _JOIN_ADVICE.get(error.errno or 0, "")
            raise KernelError("setns", error.errno or 0, f"process {inside.pid}", why) from None
    try:
        os.fchdir(inside.root_fd)
        os.chroot(".")
    except OSError as error:
        advice = _NEEDS_ROOT if error.errno == EPERM else ""
        raise KernelError("chroot", error.errno or 0, "the root of the jail", advice) from None
    os.chdir("/")


def _build_filter(lost: int) -> bytes:
    """Build the default seccomp filter for the remaining capabilities; b"" if unsupported.

    The target's own filter cannot be read without stopping it; see PTRACE_SECCOMP_GET_FILTER.
    """
    from lowsuper.core.seccomp import build_filter
    from lowsuper.core.units import CAPABILITIES

    caps = [number for number in range(len(CAPABILITIES)) if not lost >> number & 1]
    try:
        return build_filter((USUAL_CALLS,), caps, os.uname().machine)
    except ValueError:
        return b""


def _become(inside: Inside, order: Order, parent_fd: int, mask: set[int], in_front: bool) -> None:
    """Set up credentials, signals and working directory, then execute the command."""
    os.setpgid(0, 0)
    if in_front:
        os.tcsetpgrp(0, os.getpid())
    _become_user(inside, order)
    mount.set_parent_death_signal(_signal.SIGKILL)
    # The parent may have been killed before the death signal was set.
    if wait_readable(parent_fd, 0):
        os._exit(EXIT_FAILED)
    os.close(parent_fd)
    try:
        os.chdir(order.environment["HOME"])
    except OSError:
        os.chdir("/")
    for number in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores them
        _signal.signal(number, _signal.SIG_DFL)
    _signal.pthread_sigmask(_signal.SIG_SETMASK, mask)
    _execute(order)


def _become_user(inside: Inside, order: Order) -> None:
    import prctl  # already loaded before imports were disabled

    user = order.user
    try:
        if inside.lost:
            # Root would regain inheritable capabilities at exec.
            prctl.cap_inheritable.limit()
        for number in range(64):
            if inside.lost >> number & 1:
                prctl.capbset_drop(number)
        os.setgroups(order.groups)
        os.setresgid(user.pw_gid, user.pw_gid, user.pw_gid)
        os.setresuid(user.pw_uid, user.pw_uid, user.pw_uid)
        if inside.no_new_privs:
            prctl.set_no_new_privs(True)
    except OSError as error:
        raise KernelError("setresuid", error.errno or 0, user.pw_name) from None


def _execute(order: Order) -> Never:
    """Execute the command, or print an error and exit with the status env(1) would use."""
    code, reason = EXIT_NOT_FOUND, os.strerror(ENOENT)
    for path in order.programs:
        try:
            os.execve(path, order.argv, order.environment)  # noqa: S606  # deliberately no shell
        except OSError as error:
            if error.errno not in (ENOENT, ENOTDIR):
                code, reason = EXIT_NOT_EXECUTABLE, error.strerror or ""
            elif code == EXIT_NOT_FOUND and _is_there(path):
                reason = "its #! interpreter or dynamic loader is missing"
    names = order.argv[0] if len(order.programs) > 2 else " or ".join(order.programs)
    _complain(f"cannot execute {names} in the jail: {reason}")
    os._exit(code)


def _is_there(path: str) -> bool:
    try:
        os.stat(path)
    except OSError:
        return False
    return True


def _complain(text: str) -> None:
    os.write(2, f"lowsuper: enter: {text}\n".encode("utf-8", "backslashreplace"))
