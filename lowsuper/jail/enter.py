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

import os
from errno import EACCES, EINVAL, ENOENT, ENOTDIR, EPERM, ESRCH

from lowsuper import importer
from lowsuper.cgroup.paths import directory_of
from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.core.base.errors import (
    EXIT_FAILED,
    EXIT_NOT_EXECUTABLE,
    EXIT_NOT_FOUND,
    KernelError,
    LowsuperError,
    SpawnPlanError,
)
from lowsuper.core.base.record import Record
from lowsuper.core.spec.jail import SECCOMP_DEFAULT, SECCOMP_STRICT
from lowsuper.core.spec.seccomp import CONTAINER_CAPS, build_filter
from lowsuper.linux import mount, native, passwd, proc, process_identity
from lowsuper.linux.files import kernel_errors
from lowsuper.linux.pidfd import has_exited, open_pidfd
from lowsuper.linux.primitives import _signal
from lowsuper.process.plan import DEFAULT_PATH, Environment
from lowsuper.process.spawn import wait_readable
from lowsuper.process.terminal import monitor_command
from lowsuper.process.user import resolve_gid, resolve_uid

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Never

    from lowsuper.linux.passwd import User

CLONE_FLAGS = (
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
NO_LOGIN = ("nologin", "false", "true", "sync")  # "shells" of users who may not log in
DEFAULT_SHELL = "/bin/sh"
CONTAINER_MASK = sum(1 << number for number in CONTAINER_CAPS)

_PATH_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
_NEEDS_ROOT = "entering a jail requires root (CAP_SYS_ADMIN, CAP_SYS_CHROOT and CAP_SYS_PTRACE)"
_JOIN_ADVICE = {
    EPERM: _NEEDS_ROOT,
    ESRCH: "the process has just exited",
    EINVAL: "setns with a pidfd requires Linux 5.8",
}


class NoJailError(LowsuperError):
    """The jail to enter, or the requested user in it, cannot be found."""


class TargetProcess(Record):
    """A jailed process whose namespaces and restrictions `lowsuper enter` adopts."""

    pid: int  # in our PID namespace
    pidfd: int
    root_fd: int  # the target's root directory
    namespace_flags: int  # CLONE_NEW* flags of the namespaces that differ from ours
    dropped_caps: int  # mask of capabilities in our bounding set but not in the target's
    no_new_privs: bool
    is_filtered: bool  # the target has a seccomp filter and this process has none
    unheld_caps: int  # mask of capabilities in the target's bounding set but not its permitted set
    owner: tuple[int, int] | None  # uid and gid of an unprivileged target that owns its root

    def close(self) -> None:
        """Close the descriptors."""
        os.close(self.pidfd)
        os.close(self.root_fd)


class EnterCommand(Record):
    """The command to execute, with paths and credentials resolved inside the jail."""

    argv: tuple[str, ...]
    programs: tuple[str, ...]  # paths to try in this order
    environment: dict[str, str]
    user: User
    groups: tuple[int, ...]


class _ProcessInfo(Record):
    """Process attributes used to recognize the first process of a jail."""

    target: TargetProcess
    namespace_ids: tuple[tuple[int, int], ...]  # device and inode of its root and its namespaces
    is_isolated: bool  # its root or namespaces differ from ours
    is_lowsuper: bool  # same executable and UID as this process
    exe: tuple[int, int]  # device and inode
    start_stack: int  # randomized by exec but preserved by fork
    name: str


# Finding the jail.


def find_jail(pid: int, *, is_master: bool = False) -> TargetProcess:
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
    info = _inspect(pid)
    if info is None:
        raise NoJailError(f"process {pid} does not exist")
    if is_master and not info.is_lowsuper:
        info.target.close()
        raise NoJailError(f"process {pid} ({info.name}) is not a lowsuper master run by this user")
    candidates = [info]
    try:
        for child in proc.list_children(pid):
            child_info = _inspect(child)
            if child_info is None:
                continue
            if child_info.namespace_ids == info.namespace_ids:
                child_info.target.close()
            else:
                candidates.append(child_info)
        if has_exited(info.target.pidfd):
            raise NoJailError(f"process {pid} has just exited")
        chosen = _choose(info, candidates[1:])
        candidates.remove(chosen)
    finally:
        for each in candidates:
            each.target.close()
    return chosen.target


def _choose(outer: _ProcessInfo, candidates: list[_ProcessInfo]) -> _ProcessInfo:
    """Select the jail's first process among the children of the outer process.

    That child is a fork of the outer process or, after a re-exec, at least has the same executable.
    Neither is true of daemons with private namespaces. If there is no such fork and `outer` is
    itself jailed, `outer` is returned.
    """
    same = [each for each in candidates if each.exe == outer.exe]
    forks = [each for each in same if each.start_stack == outer.start_stack]
    if outer.is_isolated and len(forks) != 1:
        return outer
    chosen = forks or same
    if len(chosen) == 1:
        return chosen[0]
    pid = outer.target.pid
    text = f"process {pid} ({outer.name}) is not in a jail and has not created one"
    if chosen:
        text = f"process {pid} ({outer.name}) has several jails"
    # A keeper has the host's root directory and privileges, whatever its daemon has.
    children = [each for each in candidates if each.name != "lowsuper-nsinit"]
    if len(children) < len(candidates):
        text += "; to run a command in the context of a daemon, use lowsuper exec"
    if children:
        names = ", ".join(f"{each.target.pid} ({each.name})" for each in children)
        text += f"; to enter the namespaces of a child, specify its pid: {names}"
    raise NoJailError(text)


def _inspect(pid: int) -> _ProcessInfo | None:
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
        info = _read_info(pid, pidfd)
    except BaseException:
        os.close(pidfd)
        raise
    if info is None:
        os.close(pidfd)
        return None
    # The process may have exited, and its PID been reused, before /proc was read.
    if has_exited(pidfd):
        info.target.close()
        return None
    return info


def _read_info(pid: int, pidfd: int) -> _ProcessInfo | None:
    path = f"/proc/{pid}"
    try:
        fd = os.open(path, _PATH_DIRECTORY)
    except OSError as error:
        if error.errno in (ENOENT, ESRCH):
            return None
        raise KernelError("open", error.errno or 0, path) from None
    root_fd = -1
    try:
        flags, namespaces = _compare_namespaces(fd)
        root_fd = os.open("root", _PATH_DIRECTORY, dir_fd=fd)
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
        raise KernelError("open", error.errno or 0, path, advice) from None
    finally:
        os.close(fd)
    dropped_caps = _find_dropped_caps(status, has_user_namespace=bool(flags & mount.NEWUSER))
    unheld_caps = int(status["CapBnd"], 16) & ~int(status["CapPrm"], 16)
    root = os.fstat(root_fd)
    uid, gid = (int(status[name].split()[0]) for name in ("Uid", "Gid"))
    owner = (uid, gid) if 0 != uid == root.st_uid and not flags & mount.NEWUSER else None
    target = TargetProcess(
        pid,
        pidfd,
        root_fd,
        flags,
        dropped_caps,
        no_new_privs,
        _is_filtered(status),
        unheld_caps,
        owner,
    )
    namespace_ids = ((root.st_dev, root.st_ino), *namespaces)
    is_isolated = bool(flags) or not os.path.samestat(root, os.stat("/"))
    name = os.fsencode(stat.comm).decode("utf-8", "backslashreplace")
    is_lowsuper = os.path.samestat(exe, os.stat("/proc/self/exe")) and uid == os.getuid()
    exe_id = exe.st_dev, exe.st_ino
    return _ProcessInfo(
        target, namespace_ids, is_isolated, is_lowsuper, exe_id, stat.startstack, name
    )


def _find_dropped_caps(status: dict[str, str], *, has_user_namespace: bool) -> int:
    """Return the mask of capabilities in our bounding set that the target process lacks.

    Joining a user namespace grants a full set, regardless of the previous one.
    """
    if has_user_namespace:
        ours = (2 << int(proc.read_file("/proc/sys/kernel/cap_last_cap"))) - 1
    else:
        ours = int(proc.status()["CapBnd"], 16)
    return ours & ~int(status["CapBnd"], 16)


def _is_filtered(status: dict[str, str]) -> bool:
    """Return whether the target process has a seccomp filter while this process has none."""
    return proc.status().get("Seccomp", "0") == "0" and status.get("Seccomp", "0") != "0"


def _compare_namespaces(directory_fd: int) -> tuple[int, list[tuple[int, int]]]:
    """Compare a process's namespaces with ours.

    Return the CLONE_NEW* flags of those that differ, and the device and inode of every namespace.
    """
    flags = 0
    namespace_ids = []
    for name, flag in CLONE_FLAGS:
        try:
            ours = os.stat(f"/proc/self/ns/{name}")
        except FileNotFoundError:
            continue  # the kernel lacks this namespace type
        theirs = os.stat(f"ns/{name}", dir_fd=directory_fd)
        namespace_ids.append((theirs.st_dev, theirs.st_ino))
        if not os.path.samestat(theirs, ours):
            flags |= flag
    return flags, namespace_ids


# Preparing the command.


def prepare(
    target: TargetProcess, command: Sequence[str], user: str, variables: Mapping[str, str]
) -> EnterCommand:
    """Build the command to execute, using the jail's user database.

    Args:
        target: The jailed process to join.
        command: Program and arguments; if empty, the user's shell.
        user: USER[:GROUP]; if empty, root, or the target's user if it owns the root directory.
        variables: Override the default environment.

    Raises:
        NoJailError: The user does not exist in the jail.
    """
    passwd.use_files(passwd.read_files(f"/proc/self/fd/{target.root_fd}"))
    try:
        if user or target.owner is None:
            account, groups = _find_identity(user)
        else:
            # This user chooses the program and the user database. Even without capabilities, root
            # could create a set-user-ID file.
            account = passwd.User(str(target.owner[0]), *target.owner, "/")
            groups = ()
    finally:
        passwd.use_files(None)
    shell = account.pw_shell or DEFAULT_SHELL
    if shell.rpartition("/")[2] in NO_LOGIN:
        shell = DEFAULT_SHELL
    environment = {
        "PATH": DEFAULT_PATH,
        "HOME": account.pw_dir or "/",
        "USER": account.pw_name,
        "LOGNAME": account.pw_name,
        "SHELL": shell,
        **variables,
    }
    if command:
        argv = tuple(command)
        programs = tuple(map(os.fsdecode, Environment(environment).locate(argv[0])))
    else:
        argv = (shell.rpartition("/")[2],)
        programs = tuple(dict.fromkeys((shell, DEFAULT_SHELL)))
    return EnterCommand(argv, programs, environment, account, groups)


def _find_identity(text: str) -> tuple[User, tuple[int, ...]]:
    """Return the account and groups for USER[:GROUP]. With a group, a UID needs no passwd entry."""
    user, _, group = text.partition(":")
    if not group:
        account = _find_user(user)
        return account, tuple(passwd.list_groups_of(account.pw_name, account.pw_gid))
    try:
        uid, gid = resolve_uid(user), resolve_gid(group)
    except SpawnPlanError as error:
        raise NoJailError(f"{error.problem.reason} in the jail") from None
    account = passwd.find_user_by_uid(uid) or passwd.User(user, uid, gid, "/")
    return account.replace(pw_gid=gid), (gid,)


def _find_user(user: str) -> User:
    if user.isascii() and user.isdigit():
        found = passwd.find_user_by_uid(int(user))
    else:
        found = passwd.find_user(user or "root")
    if found is not None:
        return found
    if user in ("", "root", "0"):
        return passwd.User("root", 0, 0, "/")  # the jail may have no passwd file
    raise NoJailError(f"user {user} does not exist in the jail")


# The intermediate process.


def run_intermediate(
    target: TargetProcess,
    invocation: EnterCommand,
    channel_fd: int,
    *,
    mask: set[int],
    foreground: bool,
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
        _join_and_fork(target, invocation, channel_fd, mask, foreground)
    except (LowsuperError, OSError) as error:
        _print_error(str(error))
    finally:
        os._exit(EXIT_FAILED)


def _join_and_fork(
    target: TargetProcess,
    invocation: EnterCommand,
    channel_fd: int,
    mask: set[int],
    foreground: bool,
) -> None:
    import prctl

    # Block all signals, because this process must survive to reap the command.
    _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
    native.close_all_but(0, 1, 2, channel_fd, target.pidfd, target.root_fd)
    prctl.set_dumpable(False)
    own_pidfd = native.pidfd_open(os.getpid())
    seccomp_filter = _build_filter(target.dropped_caps) if target.is_filtered else b""
    cgroup_fd = _open_cgroup(target.pid)
    importer.seal()
    _join(target)
    target.close()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(channel_fd)
            _join_cgroup(cgroup_fd)
            if seccomp_filter:
                native.install_seccomp_filter(seccomp_filter)  # must precede dropping privileges
            _run_command(target, invocation, own_pidfd, mask, foreground)
        except (LowsuperError, OSError) as error:
            _print_error(str(error))
        finally:
            os._exit(EXIT_FAILED)
    os.close(own_pidfd)
    # A separate process group is not affected by the shell's job control.
    os.setpgid(0, 0)
    monitor_command(pid, channel_fd)


def _open_cgroup(pid: int) -> int:
    """Open cgroup.procs of a process's cgroup; return -1 if it is ours or is inaccessible."""
    path = process_identity.cgroup_of(pid)
    if path != process_identity.cgroup_of(os.getpid()) and (directory := directory_of(path)):
        try:
            return os.open(f"{directory}/cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)
        except OSError as error:
            _print_error(f"cannot open the jail's cgroup: {error.strerror}; continuing outside it")
    return -1


def _join_cgroup(fd: int) -> None:
    if fd < 0:
        return
    try:
        os.write(fd, b"0")
    except OSError as error:
        _print_error(f"cannot join the jail's cgroup: {error.strerror}; continuing outside it")
    os.close(fd)


def _join(target: TargetProcess) -> None:
    """Join the target's namespaces and root. The PID namespace applies only to children."""
    if target.namespace_flags & mount.NEWUSER:
        native.leave_keyring()
    if target.namespace_flags:
        try:
            mount.setns(target.pidfd, target.namespace_flags)
        except KernelError as error:
            reason = _JOIN_ADVICE.get(error.errno or 0, "")
            raise KernelError("setns", error.errno or 0, f"process {target.pid}", reason) from None
    try:
        os.fchdir(target.root_fd)
        os.chroot(".")
    except OSError as error:
        advice = _NEEDS_ROOT if error.errno == EPERM else ""
        raise KernelError("chroot", error.errno or 0, "the root of the jail", advice) from None
    os.chdir("/")


def _build_filter(dropped_caps: int) -> bytes:
    """Build a seccomp filter for the remaining capabilities; b"" if unsupported.

    The target's own filter cannot be read without stopping it; see PTRACE_SECCOMP_GET_FILTER.
    A target with the default capabilities of an image is assumed to have its strict filter too.
    """
    caps = [number for number in range(len(CAPABILITIES)) if not dropped_caps >> number & 1]
    remaining = int(proc.status()["CapBnd"], 16) & ~dropped_caps
    policy = SECCOMP_DEFAULT
    if remaining == CONTAINER_MASK:
        policy = SECCOMP_STRICT
        caps = [*CONTAINER_CAPS]
    try:
        return build_filter((policy,), caps, os.uname().machine)
    except ValueError:
        return b""


def _run_command(
    target: TargetProcess,
    invocation: EnterCommand,
    parent_fd: int,
    mask: set[int],
    foreground: bool,
) -> None:
    """Set up credentials, signals and working directory, then execute the command."""
    os.setpgid(0, 0)
    if foreground:
        os.tcsetpgrp(0, os.getpid())
    _drop_privileges(target, invocation)
    mount.set_parent_death_signal(_signal.SIGKILL)
    # The parent may have been killed before the death signal was set.
    if wait_readable(parent_fd, 0):
        os._exit(EXIT_FAILED)
    os.close(parent_fd)
    try:
        os.chdir(invocation.environment["HOME"])
    except OSError:
        os.chdir("/")
    for number in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores them
        _signal.signal(number, _signal.SIG_DFL)
    _signal.pthread_sigmask(_signal.SIG_SETMASK, mask)
    _execute(invocation)


def _drop_privileges(target: TargetProcess, invocation: EnterCommand) -> None:
    import prctl  # already loaded before `importer.seal`

    user = invocation.user
    # At exec, root gets the whole bounding set.
    dropped_caps = target.dropped_caps | (0 if user.pw_uid else target.unheld_caps)
    with kernel_errors("setresuid", user.pw_name):
        if dropped_caps:
            # Root would regain inheritable capabilities at exec.
            prctl.cap_inheritable.limit()
        for number in range(64):
            if dropped_caps >> number & 1:
                prctl.capbset_drop(number)
        os.setgroups(invocation.groups)
        os.setresgid(user.pw_gid, user.pw_gid, user.pw_gid)
        native.set_user(user.pw_uid)
        if target.no_new_privs:
            prctl.set_no_new_privs(True)


def _execute(invocation: EnterCommand) -> Never:
    """Execute the command, or print an error and exit with the status env(1) would use."""
    code = EXIT_NOT_FOUND
    reason = os.strerror(ENOENT)
    for path in invocation.programs:
        try:
            os.execve(path, invocation.argv, invocation.environment)  # noqa: S606  # deliberately no shell
        except OSError as error:
            if error.errno not in (ENOENT, ENOTDIR):
                code, reason = EXIT_NOT_EXECUTABLE, error.strerror or ""
            elif code == EXIT_NOT_FOUND and _exists(path):
                reason = "its #! interpreter or dynamic loader is missing"
    names = invocation.argv[0] if len(invocation.programs) > 2 else " or ".join(invocation.programs)
    _print_error(f"cannot execute {names} in the jail: {reason}")
    os._exit(code)


def _exists(path: str) -> bool:
    try:
        os.stat(path)
    except OSError:
        return False
    return True


def _print_error(text: str) -> None:
    os.write(2, f"lowsuper: enter: {text}\n".encode("utf-8", "backslashreplace"))
