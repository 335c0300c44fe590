"""Write pidfiles atomically and read them safely from untrusted directories.

Writes use a temporary file and rename(2). Readers see either the old or the new pid, and a symbolic
link is replaced rather than followed.

Reads first open the last component with O_PATH, which invokes no driver, does not block on a FIFO
and follows no link. Only a regular file with a single hard link is then reopened through that
descriptor. A user therefore cannot block the master or make it read another user's file. File
contents never appear in messages, because they could be secret.

The directory is resolved by `linux.paths.pathpolicy`. Limitation: a hung network or FUSE file
system can block the master. Root can only enter a user's FUSE mount if fuse.conf has
`user_allow_other`.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from errno import (
    EACCES,
    EAGAIN,
    EEXIST,
    EINVAL,
    EISDIR,
    ELOOP,
    ENAMETOOLONG,
    ENOENT,
    ENOSYS,
    ENOTDIR,
    EPERM,
    EXDEV,
)
from time import time_ns

from lowsuper.core.base.errors import KernelError
from lowsuper.core.report.log_events import PIDFILE_MISSING
from lowsuper.linux import native, proc
from lowsuper.linux.files import closing_fd, kernel_errors, suppress_errno, write_and_rename
from lowsuper.linux.paths import safepath
from lowsuper.pidfile.verify import PidfileContents
lazy from lowsuper.core.spec.paths import PathUse
lazy from lowsuper.linux.paths import pathpolicy

MODE = 0o644
MAX_LINE = 64
MAX_BYTES = 64 * 1024
MAX_DIGITS = 10
MAX_PID = 1 << 22  # PID_MAX_LIMIT, see proc_sys_kernel(5)
MAX_TEMP_NAMES = 100  # temporary file names to try
MAX_READ_ATTEMPTS = 10

PATH_FLAGS = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
READ = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
WRITE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC

FILE_TYPE_REASONS = {
    stat.S_IFLNK: "is a symbolic link",
    stat.S_IFIFO: "is a FIFO",
    stat.S_IFDIR: "is a directory",
    stat.S_IFCHR: "is a device",
    stat.S_IFBLK: "is a device",
    stat.S_IFSOCK: "is a socket",
}
REASONS = {
    EACCES: "cannot be accessed: Permission denied",
    EINVAL: "has an invalid name",
    EISDIR: FILE_TYPE_REASONS[stat.S_IFDIR],
    ELOOP: "cannot be accessed: too many symbolic links",
    ENAMETOOLONG: "cannot be accessed: file name too long",
    ENOENT: PIDFILE_MISSING,
    ENOTDIR: "cannot be accessed: a path component is not a directory",
    EXDEV: "is a mount point, which is unsupported (mount its directory instead)",
}


class _InvalidPidfileError(Exception):
    """A pidfile is unsafe to read or contains no valid pid."""


def read_pidfile(path: str) -> PidfileContents:
    """Read a pidfile without blocking. Any problem is returned in `reason`, not raised.

    The directory may contain symbolic links, but the file must not be a link or a mount point. Only
    the first line is used: at most 64 bytes, with up to ten digits and optional whitespace. A
    number without a newline may be partly written; see `PidfileContents.complete`.

    `owner` is set whenever the file exists, even for a link or FIFO. `safe` is only evaluated if
    there is a pid; see `linux.paths.safepath`.

    Takes about 0.05 ms. Uses openat2(2) (Linux 5.6) if available.
    """
    try:
        dir_fd, name = _open_parent(path, "inspect")
    except FileNotFoundError:
        reason = f"{PIDFILE_MISSING}, and neither does its directory"
        return PidfileContents(reason=reason, missing=True)
    except OSError as error:
        return PidfileContents(reason=_explain(error))
    with closing_fd(dir_fd):
        contents = _read_at(dir_fd, name)
        if contents.safe:
            directory = os.path.dirname(path) or "."
            return contents.replace(safe=safepath.is_trusted(directory, dir_fd))
        return contents


def _open_parent(path: str, use: PathUse = "entry") -> tuple[int, str]:
    """Return a descriptor for the parent directory, which the caller closes, and the name."""
    if os.path.basename(path) in ("", ".", ".."):
        raise IsADirectoryError(EISDIR, os.strerror(EISDIR), path)
    return pathpolicy.open_parent(path, use)


def _read_at(dir_fd: int, name: str) -> PidfileContents:
    """Read a pidfile relative to `dir_fd`. The result's `safe` ignores the directory."""
    for _ in range(MAX_READ_ATTEMPTS):
        try:
            fd = _open_entry(dir_fd, name)
        except OSError as error:
            return PidfileContents(reason=_explain(error), missing=error.errno == ENOENT)
        with closing_fd(fd):
            status = os.fstat(fd)
            try:
                if _was_replaced(fd, dir_fd, name, status):
                    continue
                pid, complete = parse_pid(_read_start(fd, status))
            except _InvalidPidfileError as refused:
                return PidfileContents(reason=str(refused), owner=status.st_uid)
            # A log that was renamed to the pidfile counts as a file of its daemon's user.
            writers = safepath.list_log_writers(fd) - {os.geteuid()}
            if writers and not safepath.is_owned(fd, status):
                writers.add(status.st_uid)  # a user who can write the file can also forge a mark
            if len(writers) > 1 or safepath.ANY_USER in writers:
                return PidfileContents(reason="is a log of several users", owner=status.st_uid)
            return PidfileContents(
                pid,
                owner=min(writers, default=status.st_uid),
                safe=not writers and safepath.is_owned(fd, status),
                complete=complete,
                written=status.st_mtime_ns,
                precedes_clock_step=_precedes_clock_step(fd, status),
            )
    return PidfileContents(reason="keeps being replaced")


def _precedes_clock_step(fd: int, status: os.stat_result) -> bool:
    """Return whether a file is dated in the future, although it was written during this boot."""
    # A copy of an older file keeps its mtime, but gets the present time as its ctime.
    is_from_future = min(status.st_mtime_ns, status.st_ctime_ns) > time_ns()
    return is_from_future and proc.is_in_memory(f"/proc/self/fd/{fd}")


def _open_entry(dir_fd: int, name: str) -> int:
    """Open a directory entry with O_PATH, without following links or crossing mounts."""
    resolve = native.WITHOUT_LINKS | native.RESOLVE_NO_XDEV
    # EPERM comes from a seccomp filter that predates openat2; O_PATH itself never causes it.
    with suppress_errno(ENOSYS, EPERM):
        return native.openat2(dir_fd, name, PATH_FLAGS, resolve=resolve)
    fd = os.open(name, PATH_FLAGS, dir_fd=dir_fd)
    if _mount_id(fd) != _mount_id(dir_fd):
        os.close(fd)
        raise OSError(EXDEV, os.strerror(EXDEV), name)
    return fd


def _was_replaced(fd: int, dir_fd: int, name: str, status: os.stat_result) -> bool:
    """Return whether the entry through which `fd` was opened may have been unlinked or moved.

    Race: a user hard-links a file of root's and removes the link after it was opened here, so the
    link count is 1 again. The kernel marks the opened entry as deleted, even if the name is
    recreated. If the entry is still in its directory after the count was read, it is the only link.

    `fd` is an O_PATH descriptor, and `status` must have been read from it before this call.
    """
    if not status.st_nlink:
        return True
    if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
        return False
    if safepath.is_owned(dir_fd, os.fstat(dir_fd)):
        return False  # only root and the master's user can modify the directory
    try:
        _wait_for_removals(dir_fd)
        directory = os.readlink(b"/proc/self/fd/%d" % dir_fd)
        current_path = os.readlink(b"/proc/self/fd/%d" % fd)
    except OSError as error:
        raise _InvalidPidfileError(_explain_proc(error)) from None
    parent, _, basename = current_path.rpartition(b"/")
    is_deleted = basename.endswith(b" (deleted)") and basename != os.fsencode(name)
    # If the entry was moved to another directory, an unlink may be in progress there.
    return is_deleted or (parent or b"/") != directory


def _wait_for_removals(dir_fd: int) -> None:
    """Wait for unlink(2) and rename(2) calls in progress in a directory.

    They decrement the link count before marking the entry as deleted, both under the directory
    lock, and listing the directory waits for that lock. A permission error is ignored, because the
    attack only matters to root.
    """
    try:
        list_fd = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=dir_fd)
    except PermissionError:
        return
    with closing_fd(list_fd), os.scandir(list_fd) as entries:
        next(entries, None)


def _mount_id(fd: int) -> str:
    """Return the mount ID of an open file; see proc_pid_fdinfo(5)."""
    with open(f"/proc/self/fdinfo/{fd}", "rb") as file:
        for line in file:
            key, _, value = line.partition(b":")
            if key == b"mnt_id":
                return value.strip().decode()
    return ""


def _read_start(fd: int, status: os.stat_result) -> bytes:
    """Validate the file behind an O_PATH descriptor and return its first bytes."""
    if not stat.S_ISREG(status.st_mode):
        reason = FILE_TYPE_REASONS.get(stat.S_IFMT(status.st_mode), "is not a regular file")
        raise _InvalidPidfileError(reason)
    if status.st_nlink > 1:
        raise _InvalidPidfileError("has more than one hard link")
    if status.st_size > MAX_BYTES:
        raise _InvalidPidfileError("is larger than 64 KiB")
    try:
        read_fd = os.open(f"/proc/self/fd/{fd}", READ)
    except OSError as error:
        raise _InvalidPidfileError(_explain_proc(error)) from None
    try:
        return os.read(read_fd, MAX_LINE + 1)
    except OSError as error:
        raise _InvalidPidfileError(f"cannot be read: {error.strerror}") from None
    finally:
        os.close(read_fd)


def parse_pid(text: bytes) -> tuple[int, bool]:
    """Return the pid on a pidfile's first line, and whether that line is complete.

    `text` is the first 65 bytes of the file, or all of a shorter file.
    """
    if not text:
        raise _InvalidPidfileError("is empty")
    line, newline, _ = text.partition(b"\n")
    if len(line) > MAX_LINE:
        raise _InvalidPidfileError("has a first line of more than 64 bytes")
    digits = line.strip(b" \t\r")
    if digits.startswith(b"-") and digits[1:].isdigit():
        raise _InvalidPidfileError("contains a negative number")
    if not digits[:1].isdigit():
        raise _InvalidPidfileError("does not begin with a number")
    if not digits.isdigit():
        raise _InvalidPidfileError("contains extra text after the pid")
    if len(digits) > MAX_DIGITS or int(digits) > MAX_PID:
        raise _InvalidPidfileError("contains an out-of-range pid")
    if int(digits) == 0:
        raise _InvalidPidfileError("contains the invalid pid 0")
    return int(digits), bool(newline)


def _explain(error: OSError) -> str:
    return REASONS.get(error.errno or 0) or f"cannot be accessed: {error.strerror}"


def _explain_proc(error: OSError) -> str:
    """Describe a failure to access a pidfile through /proc/self/fd."""
    if error.errno == EAGAIN:
        return "is busy (another process holds a lease on it)"
    is_missing = error.errno == ENOENT
    return f"cannot be read: {'/proc is not mounted' if is_missing else error.strerror}"


def write_pidfile(path: str, pid: int) -> None:
    """Atomically write `pid` and a newline to `path`, with mode 0644 regardless of umask.

    On failure the old file is unchanged. An unprivileged owner of the directory can remove the
    file, but cannot redirect the write. Nothing is written for a device such as /dev/null.
    An ordinary user who cannot replace their own file overwrites it instead, which keeps its mode.

    Raises:
        KernelError: The file cannot be created, or `path` is a directory.
    """
    try:
        dir_fd, name = _open_parent(path)
    except OSError as error:
        raise pathpolicy.wrap("pidfile", path, error) from error
    try:
        if not _is_device(dir_fd, name):
            _replace(dir_fd, name, b"%d\n" % pid)
    except OSError as error:
        advice = "all temporary file names are in use" if error.errno == EEXIST else ""
        raise KernelError("pidfile", error.errno or 0, path, advice) from error
    finally:
        os.close(dir_fd)


def _is_device(dir_fd: int, name: str) -> bool:
    """Return whether an entry is a device, or a link of the system such as /dev/stdout."""
    try:
        status = os.stat(name, dir_fd=dir_fd, follow_symlinks=False)
        if stat.S_ISLNK(status.st_mode) and not status.st_uid:
            return os.readlink(name, dir_fd=dir_fd).startswith(("/proc/self/fd/", "fd/"))
    except FileNotFoundError:
        return False
    return stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)


def _replace(dir_fd: int, name: str, data: bytes) -> None:
    """Replace a file, or overwrite one that an init script has prepared in root's directory."""
    try:
        _replace_atomically(dir_fd, name, data)
    except PermissionError:
        if not _overwrite_own(dir_fd, name, data):
            raise


def _overwrite_own(dir_fd: int, name: str, data: bytes) -> bool:
    """Write to an existing regular file of this process's user; return False for anything else."""
    if os.geteuid() == 0:
        return False  # the owner of the directory could have linked any of root's files there
    flags = os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    with suppress(OSError), closing_fd(os.open(name, flags, dir_fd=dir_fd)) as fd:
        status = os.fstat(fd)
        if stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and status.st_nlink == 1:
            os.ftruncate(fd, 0)
            return os.write(fd, data) == len(data)
    return False


def _replace_atomically(dir_fd: int, name: str, data: bytes) -> None:
    """Replace a file atomically, using the first unused temporary name."""
    for number in range(MAX_TEMP_NAMES):
        temporary = f".{name[:50]}.{os.getpid()}.{number}"
        try:
            fd = os.open(temporary, WRITE, MODE, dir_fd=dir_fd)
        except FileExistsError:
            continue
        write_and_rename(fd, data, (temporary, name), dir_fd, MODE)
        return
    raise FileExistsError(EEXIST, os.strerror(EEXIST), name)


def remove_pidfile(path: str, pid: int | None = None) -> str:
    """Remove a pidfile if it exists and contains `pid`; None matches any contents.

    Race: a file that another program creates between the read and the unlink is removed instead,
    since Linux has no conditional unlink. Both steps use one directory descriptor, so no other
    directory can be affected.

    Returns:
        The reason if the file was kept because no pid could be read, otherwise "".

    Raises:
        KernelError: The file cannot be removed.
    """
    try:
        dir_fd, name = _open_parent(path)
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise pathpolicy.wrap("unlink", path, error) from error
    with closing_fd(dir_fd), kernel_errors("unlink", path), suppress(FileNotFoundError):
        if _is_device(dir_fd, name):
            return ""
        contents = _read_at(dir_fd, name)
        if pid in (None, contents.pid):
            try:
                os.unlink(name, dir_fd=dir_fd)
            except PermissionError:
                if not _overwrite_own(dir_fd, name, b""):
                    raise
        elif not (contents.missing or contents.pid):
            return contents.reason
    return ""


def write_own_pidfiles(paths: Iterable[str], log_line: Callable[[str], None]) -> set[str]:
    """Write this process's pid to each path, log errors, and return the resolved paths written."""
    written = set()
    for path in paths:
        try:
            write_pidfile(path, os.getpid())
            written.add(resolve_own_pidfile(path))
        except KernelError as error:
            log_line(str(error))
    return written


def resolve_own_pidfile(path: str) -> str:
    """Return the name under which a pidfile can be removed after links have been switched."""
    directory, name = os.path.split(path)
    return os.path.join(safepath.canonical_path(directory), name)


def remove_own_pidfiles(paths: Iterable[str], log_line: Callable[[str], None]) -> None:
    """Remove the pidfiles that contain this process's pid, logging any errors."""
    # An ordinary user's pidfile is emptied instead if that user cannot write its directory.
    for path in paths:
        try:
            reason = remove_pidfile(path, os.getpid())
            if reason:
                log_line(f"not removing pidfile {path}: the file {reason}")
        except KernelError as error:
            log_line(str(error))
