"""Creates mount points, and keeps daemons from writing to them while nothing is mounted.

An unused mount point is made immutable; see ioctl_iflags(2). Unlike a placeholder mount, this does
not mislead programs that read the mount table.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from fcntl import ioctl
from struct import Struct, calcsize

from lowsuper.core.spec.devices import is_within
from lowsuper.core.spec.hook import MakeDirectories
from lowsuper.core.spec.machine import RUNTIME_DIR
from lowsuper.hooks.file_actions import make_directories
from lowsuper.init.disk_state import ATTACHED
from lowsuper.init.steps import MountedFileSystem
from lowsuper.linux import devices, proc
from lowsuper.linux.files import closing_fd
lazy from lowsuper.init.disk_state import JobState
lazy from lowsuper.linux.paths import pathpolicy

UNPROTECTED = ".unprotected"
"""A marker in the runtime directory: the master has failed to start, so nothing is protected."""

_GET_FLAGS, _SET_FLAGS = (code | calcsize("l") << 16 for code in (0x80006601, 0x40006602))
_FLAGS = Struct("I")
_IMMUTABLE = 0x10


def describe_mount(mount: proc.MountInfo) -> MountedFileSystem:
    """Return the facts about a mount that the boot plan depends on."""
    is_writable = "rw" in mount.super_options.split(",")
    is_restricted = is_writable and "ro" in mount.options.split(",")
    return MountedFileSystem(
        mount.mount_point, mount.fstype, mount.source, mount.device, is_writable, is_restricted
    )


def resolve_all(paths: Iterable[str]) -> dict[str, str]:
    """Map paths to where they lead through the links of the root file system."""
    points = {each.mount_point for each in proc.mounts()}
    return {path: devices.resolve_mount_point(path, points) for path in paths}


def create(path: str) -> None:
    """Create a mount point and its parents if they are missing.

    Raises:
        KernelError: Creation failed, usually because the file system is read-only.
    """
    try:
        make_directories(MakeDirectories(path))
    except OSError as error:
        failure = pathpolicy.wrap("mkdir", path, error)
        failure.advice = failure.advice or "add this directory to the root file system image"
        raise failure from None


def protect(path: str) -> None:
    """Make an unused mount point immutable, if the root file system allows that."""
    # An SSH server must be able to create a temporary host key in /etc.
    if is_within(path, "/etc") or os.path.exists(f"{RUNTIME_DIR}/{UNPROTECTED}"):
        return
    if (fd := _open_unused(path)) >= 0:
        with closing_fd(fd):
            _set_immutable(fd, is_immutable=True)


def unprotect(path: str) -> None:
    """Undo `protect`."""
    if (fd := _open_unused(path)) >= 0:
        _set_immutable(fd, is_immutable=False)
        os.close(fd)


def mount_over(path: str, mount: Callable[[], JobState]) -> JobState:
    """Call `mount`, and undo `protect` once the directory is covered."""
    if (fd := _open_unused(path)) < 0:
        return mount()
    with closing_fd(fd):
        result = mount()
        if result.outcome in ATTACHED:
            _set_immutable(fd, is_immutable=False)
        return result


def _is_on_root(path: str) -> bool:
    others = {each.mount_point for each in proc.mounts()} - {"/"}
    path = devices.resolve_mount_point(path, others)
    return path != "/" and not any(is_within(path, other) for other in others)


def _open_unused(path: str) -> int:
    """Create and open a directory of the root file system; return -1 for any other path."""
    if not _is_on_root(path):
        return -1
    try:
        create(path)
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:
        return -1
    if _is_on_root(path):  # a job may have mounted it meanwhile
        return fd
    os.close(fd)
    return -1


def _set_immutable(fd: int, *, is_immutable: bool) -> None:
    """Set the flag of a directory. If its tree holds no file, set that of every subdirectory."""
    _set_flag(fd, is_immutable=is_immutable)
    with suppress(OSError):
        if _is_skeleton(fd):
            for *_, inner_fd in os.fwalk(dir_fd=fd):
                _set_flag(inner_fd, is_immutable=is_immutable)


def _is_skeleton(fd: int) -> bool:
    """Return whether a tree consists only of directories of one file system."""
    device = os.fstat(fd).st_dev
    with closing(os.fwalk(dir_fd=fd)) as tree:  # type: ignore[type-var]  # it is a generator
        return all(not files and os.fstat(inner).st_dev == device for *_, files, inner in tree)


def _set_flag(fd: int, *, is_immutable: bool) -> None:
    with suppress(OSError):  # the file system is read-only or has no such flag
        (flags,) = _FLAGS.unpack(ioctl(fd, _GET_FLAGS, bytes(_FLAGS.size)))
        if bool(flags & _IMMUTABLE) != is_immutable:
            # tmpfs has this flag only since Linux 6.0.
            ioctl(fd, _SET_FLAGS, _FLAGS.pack(flags ^ _IMMUTABLE))
