"""Secret files private to a daemon (`credential`), like systemd's LoadCredential=.

Each start creates an in-memory file system that is attached only in the daemon's mount namespace.
The files have no path on the host and disappear with the namespace's last process, even after a
crash. The file system is a ramfs, because a tmpfs can be swapped out.

Source files get the same checks as an `envfile`, so that a user cannot trick root into disclosing
another user's file.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from errno import EFBIG, EPERM
from stat import S_ISREG

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import mount
from lowsuper.linux.files import closing_fd, write_all
from lowsuper.linux.native import RESOLVE_IN_ROOT, lib, openat2
from lowsuper.linux.paths.pathpolicy import ResolvedPath
from lowsuper.linux.paths.safepath import make_directory
from lowsuper.process.plan import SpawnMount
lazy from lowsuper.process.env import envfile
lazy from lowsuper.process.plan import SpawnPlan

CALL = "credential"
MAX_BYTES = 1 << 20  # total per daemon, as in systemd
FILE_MODE = 0o400
DIRECTORY_MODE = 0o500


def as_input_path(path: str) -> str:
    """Return a credential's path for `envfile`, to which a leading "-" would mean optional."""
    return os.path.join(".", path)


def read_credential(path: str, uid: int) -> bytes:
    """Read a credential file for a daemon that runs as `uid`.

    Raises:
        KernelError: The file is unreadable or untrusted.
    """
    try:
        return envfile.read_bytes(as_input_path(path), uid)
    except KernelError as error:
        raise KernelError(CALL, error.errno or 0, error.subject, error.advice) from None


def read_copy(pid: int, path: str, uid: int) -> bytes:
    """Return a running daemon's copy of a credential.

    The daemon may have rearranged its mounts, so only a regular file that it owns is read.
    """
    with ExitStack() as stack:
        root_fd = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_CLOEXEC)
        stack.callback(os.close, root_fd)
        fd = openat2(root_fd, path, os.O_PATH | os.O_CLOEXEC, resolve=RESOLVE_IN_ROOT)
        stack.callback(os.close, fd)
        status = os.fstat(fd)
        if not S_ISREG(status.st_mode) or status.st_uid != uid:
            raise KernelError(CALL, EPERM, path)
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC  # the daemon may hold a lease
        with open(os.open(f"/proc/self/fd/{fd}", flags), "rb") as file:
            return file.read(min(status.st_size, MAX_BYTES))


def _read_all(plan: SpawnPlan, uid: int, pid: int) -> list[tuple[str, bytes]]:
    if pid:
        directory = os.fsdecode(plan.credentials_dir)
        # The copies are out of reach without CAP_SYS_PTRACE, or after the daemon's chroot(2).
        with suppress(OSError):
            names = (name for name, _ in plan.credentials)
            return [(name, read_copy(pid, f"{directory}/{name}", uid)) for name in names]
    contents = []
    for name, path in plan.credentials:
        data = read_credential(path, uid)
        contents.append((name, envfile.undo_edit(plan.edited_files, as_input_path(path), data)))
    return contents


def mount_credentials(plan: SpawnPlan, pid: int = 0) -> tuple[SpawnPlan, int]:
    """Create the credentials mount; return the extended plan and the mount descriptor.

    The caller closes the descriptor after the spawn. A probe passes the `pid` of its daemon and
    gets the same contents, even if the source files have changed.

    Raises:
        OSError: The credentials cannot be read or mounted.
    """
    uid = os.geteuid() if plan.uid is None else plan.uid
    contents = _read_all(plan, uid, pid)
    size = sum(len(data) for _, data in contents)
    if size > MAX_BYTES:
        advice = f"total size of credentials exceeds {MAX_BYTES} bytes"
        raise KernelError(CALL, EFBIG, plan.name, advice)
    _create_mount_point(os.fsdecode(plan.credentials_dir))
    attributes = mount.ATTR_NOSUID | mount.ATTR_NODEV | mount.ATTR_NOEXEC
    mount_fd = mount.create_filesystem("ramfs", attributes=attributes)
    try:
        _write_files(mount_fd, contents, uid)
        mount.set_attributes(mount_fd, mount.ATTR_RDONLY, CALL)
        os.set_inheritable(mount_fd, True)  # inherited by the child that is spawned next
    except BaseException:
        os.close(mount_fd)
        raise
    flags = lib.LOWSUPER_MOUNT_CREATE if plan.has_private_mounts else 0
    credentials_mount = SpawnMount(b"credentials", plan.credentials_dir, fd=mount_fd, flags=flags)
    return plan.replace(mounts=(*plan.mounts, credentials_mount)), mount_fd


def _create_mount_point(path: str) -> None:
    """Create a directory that every daemon can reach, with the parents that a jail may lack."""
    if os.path.isdir(path):
        return
    _create_mount_point(os.path.dirname(path))
    with ResolvedPath(path, "entry") as entry, suppress(FileExistsError):
        os.close(make_directory(entry.name, entry.dir_fd, 0o755))  # whatever the umask is


def _write_files(mount_fd: int, contents: list[tuple[str, bytes]], uid: int) -> None:
    directory_fd = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=mount_fd)
    with closing_fd(directory_fd):
        for name, data in contents:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            with closing_fd(os.open(name, flags, FILE_MODE, dir_fd=directory_fd)) as fd:
                write_all(fd, data)
                os.fchmod(fd, FILE_MODE)  # override the umask
                os.fchown(fd, uid, -1)
        os.fchmod(directory_fd, DIRECTORY_MODE)
        os.fchown(directory_fd, uid, -1)
