"""File and mount actions of hooks, each run in a worker process.

An unresponsive file server, a FIFO without a reader or a failed disk can block these calls forever,
so the master never makes them itself: see `process.worker`.

No action truncates the master's open log, whether it is named as /dev/stderr or by its path.

Unlike in uWSGI, a bind mount needs no remount for ro, nosuid, nodev and noexec.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from errno import EBUSY, ENODEV, ENOENT, ENOTDIR, ENXIO, EPERM
from stat import S_IMODE, S_ISBLK, S_ISDIR, S_ISFIFO, S_ISREG
from time import sleep

from lowsuper.core.base.errors import KernelError, LowsuperError, assert_never
from lowsuper.core.spec.hook import (
    MS_BIND,
    MS_MOVE,
    MS_REMOUNT,
    ChangeMode,
    ChangeOwner,
    MakeDirectories,
    MakeDirectory,
    Mount,
    Unlink,
    Unmount,
    WriteFifo,
    WriteFile,
    mount_source_use,
)
from lowsuper.linux import mount, passwd, proc
from lowsuper.linux.files import closing_fd, kernel_errors, write_all
from lowsuper.linux.fork import CHANNEL_FD
from lowsuper.linux.native import lib
from lowsuper.linux.paths.pathpolicy import ResolvedPath
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.process.user import resolve_gid, resolve_uid
lazy from lowsuper.core.spec.hook import FileAction
lazy from lowsuper.linux.paths import pathpolicy

RESULT_BYTES = 4096  # PIPE_BUF, so the write is atomic

MS_REC = 0x4000
MS_PROPAGATION = 1 << 17 | 1 << 18 | 1 << 19 | 1 << 20  # unbindable, private, slave, shared
MNT_DETACH = 2
UMOUNT_NOFOLLOW = 8
ATTRIBUTES = 0xF  # ro, nosuid, nodev, noexec: the same bits in mount(2) and mount_setattr(2)
_ATTRIBUTE_BITS = {"ro": 1, "nosuid": 2, "nodev": 4, "noexec": 8}


def run_in_worker(action: FileAction, *, is_repeated: bool = False, log: str | None = None) -> int:
    """Perform an action, write any error or warning to the channel, and return the exit code.

    `log` is the path of the master's log. If the logger writes it, no descriptor here leads to it.
    """
    if log and isinstance(action, WriteFile):
        with suppress(OSError):
            if os.path.samefile(action.path, log):
                action = action.replace(append=True)
    try:
        text = _repeat(action) if is_repeated else perform_action(action)
        status = 0
    except LowsuperError as error:
        text = str(error)
        status = 1
    except Exception as error:  # a bug: report it as the hook's failure
        text = f"{type(error).__name__}: {error}"
        status = 1
    if text:
        os.write(CHANNEL_FD, text.encode("utf-8", "surrogateescape")[:RESULT_BYTES])
    return status


def _repeat(action: FileAction) -> str:
    """Like `perform_action`, for an action whose effect may have remained from an earlier jail."""
    if _is_done(action):
        return ""
    try:
        return perform_action(action)
    except KernelError as error:
        if error.errno == EBUSY and isinstance(action, Mount) and _is_mounted(action):
            return ""
        raise


def _is_done(action: FileAction) -> bool:
    """Return whether the effect of an action is already there, so that it would fail or pile up."""
    match action:
        case MakeDirectory(path=path):
            return os.path.isdir(path)
        case Unlink(path=path):
            return not os.path.lexists(path)
        case Mount():
            return _is_mounted(action) and _is_current(action)
        case Unmount(target=target):
            return _find_mount(target) is None
        case _:
            return False


def _find_mount(path: str) -> proc.MountInfo | None:
    """Return the topmost mount whose mount point is a path."""
    path = canonical_path(path)
    found = proc.mount_containing(path)
    return found if found is not None and found.mount_point == path else None


def _is_mounted(action: Mount) -> bool:
    """Return whether the target of a mount shows its source."""
    found = _find_mount(action.target)
    if found is None or action.flags & MS_REMOUNT:
        return False
    if action.flags & MS_MOVE:
        return _find_mount(action.source) is None
    if action.flags & MS_BIND:
        return os.path.exists(action.source) and os.path.samefile(action.source, action.target)
    if action.flags & MS_PROPAGATION or not found.fstype.startswith(action.fstype):  # as nfs4 does
        return False
    if action.fstype == "overlay":  # its options name what it shows
        layers = {each for each in action.data.split(",") if "dir=" in each}
        return layers.issubset(found.super_options.split(","))
    return canonical_path(found.source) == canonical_path(action.source)


def _is_current(action: Mount) -> bool:
    """Return whether a mount that shows its source is as good as a new one."""
    if action.fstype == "overlay" and not action.flags & (MS_BIND | MS_MOVE):
        # It keeps the files that its layers had, so only one that covers its layer is up to date.
        return f"lowerdir={action.target}" in action.data.split(",")
    expected = action.flags & ATTRIBUTES
    if action.flags & MS_BIND:
        expected |= _read_attributes(action.source)
    return bool(action.flags & MS_MOVE) or _read_attributes(action.target) == expected


def _read_attributes(path: str) -> int:
    """Return the ATTRIBUTES of the mount that contains a path."""
    found = proc.mount_containing(canonical_path(path))
    options = [] if found is None else found.options.split(",")
    return sum(_ATTRIBUTE_BITS.get(each, 0) for each in options)


def perform_action(action: FileAction) -> str:
    """Perform a file or mount action; return a warning, or "" if there is none.

    Raises:
        LowsuperError: The action failed.
    """
    match action:
        case Mount():
            _mount(action)
        case Unmount():
            _unmount(action)
        case WriteFile(path=path, text=text, append=append):
            flags = os.O_CREAT | (os.O_APPEND if append else os.O_TRUNC)
            # Another user's FIFO or lease must not stall a reload whose daemons have stopped.
            _write(path, text, flags if _is_fixed(path) else flags | os.O_NONBLOCK)
        case WriteFifo():
            return _write_fifo(action)
        case Unlink() | MakeDirectory() | MakeDirectories() | ChangeMode() | ChangeOwner():
            try:
                _modify_path(action)
            except OSError as error:
                call = _CALLS.get(type(action), "mkdir")
                raise pathpolicy.wrap(call, action.path, error) from None
        case _:
            assert_never(action)
    return ""


_CALLS = {Unlink: "unlink", ChangeMode: "chmod", ChangeOwner: "chown"}


def _modify_path(
    action: Unlink | MakeDirectory | MakeDirectories | ChangeMode | ChangeOwner,
) -> None:
    match action:
        case Unlink(path=path):
            with ResolvedPath(path, "entry") as file:
                os.unlink(file.name, dir_fd=file.dir_fd)
        case MakeDirectory(path=path):
            with ResolvedPath(path, "entry") as file:
                os.mkdir(file.name, dir_fd=file.dir_fd)
        case MakeDirectories():
            make_directories(action)
        case ChangeMode(path=path, mode=mode, add=add):
            with ResolvedPath(path, "own") as file:
                os.chmod(file.path, S_IMODE(os.stat(file.path).st_mode) | mode if add else mode)
        case ChangeOwner(path=path, user=user, group=group):
            with ResolvedPath(path, "own") as file:
                os.chown(file.path, resolve_uid(user), resolve_gid(group))
        case _:
            assert_never(action)


def make_directories(action: MakeDirectories) -> None:
    """Create a directory and its parents, and set its owner and mode as the action says."""
    with ResolvedPath(action.path, "inspect", parents=True) as file:
        is_new = file.fd < 0
    if is_new:
        # Another master may be creating it too.
        with ResolvedPath(action.path, "entry") as file, suppress(FileExistsError):
            os.mkdir(file.name, 0o777 if action.mode is None else action.mode, dir_fd=file.dir_fd)
    if action.mode is None or not (is_new or action.user):
        return
    with ResolvedPath(action.path, "own") as file:
        if not S_ISDIR(os.stat(file.path).st_mode):
            raise NotADirectoryError(ENOTDIR, os.strerror(ENOTDIR))
        if action.user:
            os.chown(file.path, *_find_owner(action.user, action.group))
        os.chmod(file.path, action.mode)


def _find_owner(user: str, group: str) -> tuple[int, int]:
    uid = resolve_uid(user)
    if group:
        return uid, resolve_gid(group)
    entry = passwd.find_user_by_uid(uid)
    return uid, -1 if entry is None else entry.pw_gid


def _write(path: str, text: str, flags: int) -> None:
    """Write text to a file, FIFO or device."""
    data = text.encode("utf-8", "surrogateescape")
    call = "open"
    try:
        open_flags = os.O_WRONLY | os.O_NOCTTY | (flags & ~os.O_TRUNC)
        fd = pathpolicy.open_path(path, "write", open_flags, 0o666)
        call = "write"
        status = os.fstat(fd)
        if S_ISREG(status.st_mode):
            if stream := _find_own_stream(status):
                fd = stream  # which has the log's offset, so that neither overwrites the other
            elif flags & os.O_TRUNC:
                os.ftruncate(fd, 0)
        write_all(fd, data)
    except OSError as error:
        raise pathpolicy.wrap(call, path, error) from None


def _find_own_stream(status: os.stat_result) -> int | None:
    """Return the descriptor of the master's output that leads to a file, if there is one."""
    for fd in (2, 1):
        with suppress(OSError):
            if os.path.samestat(os.fstat(fd), status):
                return fd
    return None


def _is_fixed(path: str) -> bool:
    try:
        with ResolvedPath(path, "write") as file:
            return file.is_fixed
    except OSError:
        return False  # opening the file reports the error


def _is_fifo(path: str) -> bool:
    try:
        return S_ISFIFO(os.stat(path).st_mode)
    except OSError:
        return False


def _write_fifo(action: WriteFifo) -> str:
    while action.waits and not _is_fifo(action.path):
        sleep(1)  # as uWSGI does
    try:
        _write(action.path, action.text, 0 if action.waits else os.O_NONBLOCK)
    except KernelError as error:
        if error.call != "open" or error.errno not in (ENXIO, ENODEV):
            raise
        return f"FIFO {action.path} has no reader; nothing was written"
    return ""


def _pin_source(action: Mount, stack: ExitStack) -> str:
    """Return a name for the source of a mount that no other user can redirect."""
    use = mount_source_use(action)
    if use is None:
        return action.source
    try:
        source = stack.enter_context(pathpolicy.pin("mount", action.source, use))
    except KernelError as error:
        if error.errno != ENOENT or action.flags & (MS_BIND | MS_MOVE) or _needs_device(action):
            raise
        return action.source  # a name such as //server/share
    is_device = not source.is_fixed and S_ISBLK(os.fstat(source.fd).st_mode)
    return canonical_path(source.path) if is_device else source.path  # for the mount table


def _needs_device(action: Mount) -> bool:
    return f"\n\t{action.fstype}\n" in "\n" + proc.read_file("/proc/filesystems")


def _mount(action: Mount) -> None:
    with ExitStack() as stack:
        source = _pin_source(action, stack)
        target = stack.enter_context(pathpolicy.pin("mount", action.target, "replace"))
        if action.flags & MS_BIND and not action.flags & MS_REMOUNT:
            _bind(action, source, target)
            return
        try:
            _call_mount(action, source, target.path)
        except KernelError as error:
            if error.errno != EPERM or not action.flags & MS_REMOUNT:
                raise
            # A remount clears the flags that it omits, which a user namespace may forbid.
            locked = os.statvfs(target.path).f_flag & (os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC)
            _call_mount(action.replace(flags=action.flags | locked), source, target.path)


def _call_mount(action: Mount, source: str, target: str) -> None:
    paths = os.fsencode(source), os.fsencode(target)
    fstype = os.fsencode(action.fstype)
    data = os.fsencode(action.data)
    _check_result(lib.lowsuper_mount(*paths, fstype, action.flags, data), "mount", action.target)


def _bind(action: Mount, source: str, target: ResolvedPath) -> None:
    """Create a bind mount. mount(2) ignores its other flags, so set them before it appears."""
    if not action.flags & (ATTRIBUTES | MS_PROPAGATION):
        _call_mount(action, source, target.path)
        return
    with closing_fd(mount.clone_tree(source, recursive=bool(action.flags & MS_REC))) as tree_fd:
        mount.set_attributes(tree_fd, action.flags & ATTRIBUTES, action.target)
        mount.attach(tree_fd, target.fd, action.target)
        if action.flags & MS_PROPAGATION:  # attaching a tree can change its propagation
            _set_propagation(action, target.path if target.is_fixed else f"/proc/self/fd/{tree_fd}")


def _set_propagation(action: Mount, target: str) -> None:
    try:
        _call_mount(action.replace(flags=action.flags & (MS_PROPAGATION | MS_REC)), "none", target)
    except KernelError:
        mount.detach(target)  # do not leave a mount that is more exposed than was requested
        raise


def _unmount(action: Unmount) -> None:
    if action.recursive:
        with pathpolicy.pin("umount", action.target, "replace") as target:
            directory = canonical_path(target.path)
        with kernel_errors("open", proc.MOUNTINFO):
            submounts = _list_submounts(directory)
        for submount in submounts:
            try:
                _unmount_one(submount.mount_point, action.flags)
            except KernelError:
                # An earlier unmount may have propagated to this one.
                if any(each.mount_id == submount.mount_id for each in proc.mounts()):
                    raise
    _unmount_one(action.target, action.flags)


def _list_submounts(directory: str) -> list[proc.MountInfo]:
    """Return the mounts below a directory, each after those that are on it or hide it."""
    children: dict[int, list[proc.MountInfo]] = {}
    for each in sorted(proc.mounts(), key=lambda each: len(each.mount_point)):
        children.setdefault(each.parent_id, []).append(each)
    top = proc.mount_containing(directory)
    pending = [] if top is None else [top]
    parents_first = []
    while pending:
        parents_first.append(pending.pop())
        pending += children.pop(parents_first[-1].mount_id, ())
    below = (each for each in reversed(parents_first) if each.mount_point != directory)
    return [each for each in below if each.mount_point.startswith(directory.rstrip("/") + "/")]


def _unmount_one(path: str, flags: int) -> None:
    """Unmount by name: a descriptor would keep the mount busy, and a dead server never answers."""
    directory, name = os.path.split(path.rstrip("/") or "/")
    with pathpolicy.pin("umount", directory or ".", "replace") as parent:
        entry = os.path.join(parent.path, name)
        if flags & UMOUNT_NOFOLLOW or not _is_link(entry):
            result = lib.lowsuper_umount(os.fsencode(entry), flags | UMOUNT_NOFOLLOW)
            _check_result(result, "umount", path)
            return
    with pathpolicy.pin("umount", path, "replace") as target:
        real_path = canonical_path(target.path)
    _unmount_one(real_path, flags | UMOUNT_NOFOLLOW)


def _is_link(path: str) -> bool:
    try:
        return bool(os.readlink(path))
    except OSError:
        return False


def _check_result(result: int, call: str, subject: str) -> None:
    if result < 0:
        raise KernelError(call, -result, subject)
