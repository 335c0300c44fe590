"""Into a jail that runs: find it, join its namespaces, and become a command there.

Three processes. The one that was called stays where it is and looks after the terminal
(`process.terminal`). The *usher*, its child, joins the namespaces and the root, and forks the
third, which becomes the command. The usher stays to reap it: the first process of a pid namespace
cannot end while somebody in it is not reaped, and the process that was called may be stopped for
as long as its user likes. The usher itself is outside of the pid namespace, so the jail does not
see it.

What comes into the jail's sight, the third process before its exec, has nothing of the host: its
root and namespaces are the jail's, only 0, 1 and 2 are open (which are the caller's choice), its
memory is not dumpable (no /proc/PID/mem, exe or fd for processes that lack CAP_SYS_PTRACE), and it
imports nothing. The command gets no capability that the process it joined could not have either:
a program of the jail that root runs by `enter` is not to be a way out of it.

See setns(2), pid_namespaces(7), user_namespaces(7). setns(2) takes a pidfd since Linux 5.8.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` takes long to import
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
_NEEDS_ROOT = "only root may enter a jail: it takes CAP_SYS_ADMIN, CAP_SYS_CHROOT, CAP_SYS_PTRACE"
_JOIN_ADVICE = {
    EPERM: _NEEDS_ROOT,
    ESRCH: "it has just ended",
    EINVAL: "joining by pidfd needs Linux 5.8",
}


class NoJailError(LowsuperError):
    """There is nothing to enter; the text says why."""


class Inside(Record):
    """A process to join, and what of it is not ours."""

    pid: int  # in our /proc
    pidfd: int  # of the same
    root_fd: int  # its root directory
    kinds: int  # CLONE_NEW*: the namespaces that are not ours
    lost: int  # bit n: it can never have capability n, and we could
    no_new_privs: bool
    is_filtered: bool  # it may not make all system calls, and we may

    def close(self) -> None:
        """Close the descriptors."""
        os.close(self.pidfd)
        os.close(self.root_fd)


class Order(Record):
    """What to become, all of it in the words of the jail."""

    argv: tuple[str, ...]
    programs: tuple[str, ...]  # paths to try in this order
    environment: dict[str, str]
    user: User
    groups: tuple[int, ...]


class _Look(Record):
    """What tells a process in a jail from others, and a jail's first process from its daemons."""

    inside: Inside
    place: tuple[tuple[int, int], ...]  # device and inode of its root and its namespaces
    is_elsewhere: bool  # that is another place than ours
    is_like_us: bool  # runs the program that we do, as our user
    exe: tuple[int, int]  # device and inode
    start_stack: int  # where exec(2) has put its stack: the same in a fork, random in others
    name: str


# Finding.


def find_jail(pid: int, *, is_master: bool = False) -> Inside:
    """Return the process to join for a pid; the caller closes it.

    A process that is elsewhere may have made a jail as well, as a lowsuper in a container or a
    network namespace does: then the jail is meant, not the place around it.

    Args:
        pid: of the process outside, which made the jail, or of any process in it.
        is_master: it was found in a file, which may be a lie: it must be a lowsuper of ours.

    Raises:
        NoJailError: there is no such process, or no jail.
        KernelError: it cannot be looked at.
    """
    look = _look(pid)
    if look is None:
        raise NoJailError(f"there is no process {pid}")
    if is_master and not look.is_like_us:
        look.inside.close()
        raise NoJailError(f"process {pid} ({look.name}) is not a lowsuper of ours")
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
            raise NoJailError(f"process {pid} has just ended")
        chosen = _choose(look, found[1:])
        found.remove(chosen)
    finally:
        for each in found:
            each.inside.close()
    return chosen.inside


def _choose(outer: _Look, found: list[_Look]) -> _Look:
    """Return which child of the process outside is the first process of its jail.

    It is a fork of it, or, if the process outside has executed itself anew since, at least runs
    the same program. Daemons with namespaces of their own do neither.

    Without such a fork one that is elsewhere is itself what is to be joined.
    """
    same = [each for each in found if each.exe == outer.exe]
    forks = [each for each in same if each.start_stack == outer.start_stack]
    if outer.is_elsewhere and len(forks) != 1:
        return outer
    chosen = forks or same
    if len(chosen) == 1:
        return chosen[0]
    pid = outer.inside.pid
    text = f"process {pid} ({outer.name}) is not in a jail and has none"
    if chosen:
        text = f"process {pid} ({outer.name}) has several jails"
    if found:
        names = ", ".join(f"{each.inside.pid} ({each.name})" for each in found)
        text += f"; with namespaces of their own run {names}, and can be entered by pid"
    raise NoJailError(text)


def _look(pid: int) -> _Look | None:
    """Return what a process is, pinned by a pidfd; None: there is none that lives."""
    try:
        pidfd = open_pidfd(pid)
    except KernelError as error:
        # A thread's number is EINVAL, and ENOENT since Linux 6.15.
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
    # Race: the pidfd's process may have ended, and the number be another's, before it was read.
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
            return None  # it is a zombie, or gone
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
    """Return the capabilities of our bounding set that one with this status does not have.

    Who joins a user namespace has all there, whatever it had before.
    """
    if has_own_users:
        ours = (2 << int(proc.read_file("/proc/sys/kernel/cap_last_cap"))) - 1
    else:
        ours = int(proc.status()["CapBnd"], 16)
    return ours & ~int(status["CapBnd"], 16)


def _is_filtered(status: dict[str, str]) -> bool:
    """Tell whether one with this status has a seccomp filter, and we have none."""
    return proc.status().get("Seccomp", "0") == "0" and status.get("Seccomp", "0") != "0"


def _compare(directory_fd: int) -> tuple[int, list[tuple[int, int]]]:
    """Return the flags of the namespaces of a process that are not ours, and what all of them are.

    Each of these is a device and an inode.
    """
    kinds, found = 0, []
    for name, flag in KINDS:
        try:
            ours = os.stat(f"/proc/self/ns/{name}")
        except FileNotFoundError:
            continue  # this kernel has none such
        theirs = os.stat(f"ns/{name}", dir_fd=directory_fd)
        found.append((theirs.st_dev, theirs.st_ino))
        if not os.path.samestat(theirs, ours):
            kinds |= flag
    return kinds, found


def _read_children(pid: int) -> list[int]:
    """Return the children of a process's first thread, which is all of a master's."""
    try:
        return [int(word) for word in proc.read_file(f"/proc/{pid}/task/{pid}/children").split()]
    except OSError:
        return []  # the process has exited; the caller checks for that


# What to become.


def prepare(inside: Inside, command: Sequence[str], user: str, term: str) -> Order:
    """Return what to become, by the jail's own users.

    Args:
        inside: where.
        command: with its arguments; none: the user's shell.
        user: name or number; "": root.
        term: the type of the terminal; "": unknown.

    Raises:
        NoJailError: the jail does not know the user.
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
        return passwd.User("root", 0, 0, "/")  # of a jail without a passwd file
    raise NoJailError(f"there is no user {user} in the jail")


def _list_programs(name: str) -> tuple[str, ...]:
    if "/" in name:
        return (name,)
    return tuple(f"{directory}/{name}" for directory in DEFAULT_PATH.split(":"))


# The usher.


def usher(
    inside: Inside, order: Order, channel_fd: int, *, mask: set[int], in_front: bool
) -> Never:
    """Be the usher, a fresh fork: join, fork the command, and look after it until it has ended.

    Args:
        inside: where.
        order: what to become.
        channel_fd: our end of what `process.terminal` describes.
        mask: the signals that are blocked in the command.
        in_front: put the command into the foreground of the terminal that is 0.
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

    # Whatever comes, it must live to reap: only SIGKILL and SIGSTOP are left.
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
                native.filter_calls(calls)  # while we may
            _become(inside, order, own_pidfd, mask, in_front)
        except (LowsuperError, OSError) as error:
            _complain(str(error))
        finally:
            os._exit(EXIT_FAILED)
    os.close(own_pidfd)
    # In a group of its own, out of reach of what the user's shell does to the job.
    os.setpgid(0, 0)
    attend(pid, channel_fd)


def _join(inside: Inside) -> None:
    """Join the namespaces, the one of processes for our next child; then the root."""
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
    """Return the default filter of who lacks these capabilities; b"": there is none here.

    That of another process cannot be had without stopping it: see PTRACE_SECCOMP_GET_FILTER.
    """
    from lowsuper.core.seccomp import build_filter
    from lowsuper.core.units import CAPABILITIES

    caps = [number for number in range(len(CAPABILITIES)) if not lost >> number & 1]
    try:
        return build_filter((USUAL_CALLS,), caps, os.uname().machine)
    except ValueError:
        return b""


def _become(inside: Inside, order: Order, parent_fd: int, mask: set[int], in_front: bool) -> None:
    """Be the third process: become the command."""
    os.setpgid(0, 0)
    if in_front:
        os.tcsetpgrp(0, os.getpid())
    _become_user(inside, order)
    mount.set_parent_death_signal(_signal.SIGKILL)
    # Race: the usher was killed before that.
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
    import prctl  # is loaded

    user = order.user
    try:
        if inside.lost:
            # What is inheritable would come through the exec of a program by root.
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
    """Execute the command; if that fails, say why, and end as env(1) does."""
    code, reason = EXIT_NOT_FOUND, os.strerror(ENOENT)
    for path in order.programs:
        try:
            os.execve(path, order.argv, order.environment)  # noqa: S606  # no shell is wanted
        except OSError as error:
            if error.errno not in (ENOENT, ENOTDIR):
                code, reason = EXIT_NOT_EXECUTABLE, error.strerror or ""
            elif code == EXIT_NOT_FOUND and _is_there(path):
                reason = "it is there, but what is to run it (its #! line, its loader) is not"
    names = order.argv[0] if len(order.programs) > 2 else " or ".join(order.programs)
    _complain(f"{names} in the jail: {reason}")
    os._exit(code)


def _is_there(path: str) -> bool:
    try:
        os.stat(path)
    except OSError:
        return False
    return True


def _complain(text: str) -> None:
    os.write(2, f"lowsuper: enter: {text}\n".encode("utf-8", "backslashreplace"))
