"""User namespaces, which map root in a jail to an unprivileged host UID.

The outer process creates the namespace. The jail's first process sets up all mounts as host root in
a private mount namespace, and joins the user namespace last. Mounts copied into a less privileged
namespace are locked, so root in the jail cannot unmount them or clear their ro and nodev flags.

The root directory is an idmapped mount, so file ownership on disk is unchanged. It is mounted
nodev, because the jail would own any disk device node in it; a tmpfs on /dev provides the harmless
devices. Bind mounts from the host are idmapped only on request, since root in the jail would own
the host root's files.

See user_namespaces(7) and "Restrictions on mount namespaces" in mount_namespaces(7).
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from errno import EINVAL, ENOSPC, ENOSYS, EPERM
lazy from typing import Never

from lowsuper.core.base.errors import KernelError
from lowsuper.jail.mount_points import read_mount_id
from lowsuper.linux import mount, native, proc
from lowsuper.linux.files import closing_fd
from lowsuper.linux.native import WITHOUT_LINKS
from lowsuper.linux.paths.safepath import canonical_path

DEVICES = {
    "null": (1, 3),
    "zero": (1, 5),
    "full": (1, 7),
    "random": (1, 8),
    "urandom": (1, 9),
    "tty": (5, 0),
    "ptmx": (5, 2),
}
"""Major and minor numbers of the devices that are safe for any program."""
SHARED_DEVICES = tuple(name for name in DEVICES if name != "ptmx")
_DIRECTORIES = {"pts": 0o755, "shm": 0o1777}
_DEVPTS_ATTRIBUTES = mount.ATTR_NOSUID | mount.ATTR_NOEXEC
_TTY_GID = 5  # GID of the tty group on all distributions
_DISABLE_HINT = "or disable namespace-user"
_ADVICE = {
    EPERM: f"run as root on the host instead of in a container, {_DISABLE_HINT}",
    EINVAL: f"use a kernel with CONFIG_USER_NS, {_DISABLE_HINT}",
    ENOSPC: f"raise /proc/sys/user/max_user_namespaces, {_DISABLE_HINT}",
}
_MAP_ADVICE = {
    EPERM: "the file system belongs to a container or is already idmapped; move the jail's root "
    f"to another one, {_DISABLE_HINT}",
    EINVAL: "idmapped mounts are unsupported on this file system; put the jail's root on ext4, "
    f"xfs or btrfs, {_DISABLE_HINT}",
    ENOSYS: f"idmapped mounts require Linux 5.12; upgrade the kernel, {_DISABLE_HINT}",
}


def create_namespace(ids: tuple[int, int]) -> int:
    """Create a user namespace mapped to the host range `ids`; the caller closes it.

    Raises:
        KernelError: The namespace cannot be created.
    """
    status_read_fd, status_write_fd = os.pipe()
    wait_fd, hold_fd = os.pipe()
    try:
        pid = os.fork()
    except OSError as error:
        for fd in (status_read_fd, status_write_fd, wait_fd, hold_fd):
            os.close(fd)
        raise KernelError("fork", error.errno or EPERM, "a user namespace") from None
    if pid == 0:
        os.close(hold_fd)
        _hold_namespace(status_write_fd, wait_fd)
    try:
        os.close(status_write_fd)
        os.close(wait_fd)
        errno = int(os.read(status_read_fd, 16) or EPERM)
        if errno:
            raise KernelError("unshare", errno, "a user namespace", _ADVICE.get(errno, ""))
        _write_maps(pid, ids)
        return os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(status_read_fd)
        os.close(hold_fd)
        os.waitpid(pid, 0)


def _hold_namespace(status_write_fd: int, wait_fd: int) -> Never:
    """In a child, create a user namespace and keep it alive until the parent opens it."""
    try:
        try:
            mount.unshare(mount.NEWUSER)
            os.write(status_write_fd, b"0")
        except KernelError as error:
            os.write(status_write_fd, b"%d" % (error.errno or EPERM))
        os.read(wait_fd, 1)
    finally:
        os._exit(0)


def _write_maps(pid: int, ids: tuple[int, int]) -> None:
    for name in ("uid_map", "gid_map"):
        path = f"/proc/{pid}/{name}"
        try:
            with closing_fd(os.open(path, os.O_WRONLY | os.O_CLOEXEC)) as fd:
                os.write(fd, b"0 %d %d" % ids)
        except OSError as error:
            subject = "{}:{}".format(*ids)
            advice = _ADVICE[EPERM] if error.errno == EPERM else ""
            raise KernelError(name, error.errno or 0, subject, advice) from None


def join(userns_fd: int) -> None:
    """Join a user namespace as its root user. The process must be single-threaded.

    This clears the parent death signal, so the caller must set it again.
    """
    # Root can then create tmpfs, devpts, overlay and bind mounts, but cannot mount disks. Mounting
    # proc requires `ns_pid`.
    # Daemons cannot have a negative `nice` or `oom_score`, or exceed lowsuper's hard limits.
    native.leave_keyring()
    mount.setns(userns_fd, mount.NEWUSER)
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)


def clone_mapped(path: str, userns_fd: int, *, recursive: bool) -> int:
    """Return a detached, idmapped, nodev clone of the mount tree at `path`.

    Raises:
        KernelError: A file system in the tree does not support idmapped mounts.
    """
    # ext4, XFS and Btrfs all support this since Linux 5.15, and tmpfs since 6.3.
    tree_fd = mount.clone_tree(path, recursive=recursive)
    try:
        mount.set_attributes(tree_fd, mount.ATTR_NODEV, path)
        mount.map_ids(tree_fd, userns_fd, path)
    except KernelError as error:
        os.close(tree_fd)
        errno = error.errno or 0
        advice = _MAP_ADVICE.get(errno, _DISABLE_HINT)
        raise KernelError("namespace-user", errno, path, advice) from None
    return tree_fd


def clone_submounts(path: str, userns_fd: int) -> Iterator[tuple[str, int]]:
    """Yield the relative path and a clone of each visible submount; the caller closes them.

    A file system is idmapped only if it supports that and is mounted nowhere else. Mapping one that
    the host also uses would give the jail ownership of the host root's files.
    """
    root = f"{canonical_path(path)}/"
    mounts = sorted(proc.mounts(), key=lambda each: each.mount_point)  # parents first
    shared = {each.device for each in mounts if not each.mount_point.startswith(root)}
    for each in mounts:
        if each.mount_point.startswith(root) and _is_visible(each):
            tree_fd = _clone_one(each.mount_point, -1 if each.device in shared else userns_fd)
            yield each.mount_point.removeprefix(root), tree_fd


def _is_visible(info: proc.MountInfo) -> bool:
    """Return whether a mount's path leads to it, rather than to a mount that covers it."""
    try:
        fd = os.open(info.mount_point, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError:
        return False
    with closing_fd(fd):
        return read_mount_id(fd) == info.mount_id


def _clone_one(mount_point: str, userns_fd: int) -> int:
    if userns_fd >= 0:
        with suppress(KernelError):  # the file system does not support ID mapping
            return clone_mapped(mount_point, userns_fd, recursive=False)
    return mount.clone_tree(mount_point, recursive=False)


def attach_submount(mount_point: str, tree_fd: int) -> None:
    """Attach a clone from `clone_submounts` in the new root, the working directory."""
    cwd_fd = os.open(".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        target_fd = native.openat2(
            cwd_fd, mount_point, os.O_PATH | os.O_CLOEXEC, resolve=WITHOUT_LINKS
        )
    except OSError as error:
        raise KernelError("openat2", error.errno or 0, mount_point) from None
    finally:
        os.close(cwd_fd)
    with closing_fd(target_fd):
        mount.attach(tree_fd, target_fd, mount_point)


def create_dev(base: int, *, with_nodes: bool = True) -> int:
    """Return a detached tmpfs for /dev, owned by host ID `base`; the caller closes it.

    The nodes are created rather than bind-mounted, because /dev/ptmx allocates terminals in the
    `pts` directory next to the original node. Unless `with_nodes`, /dev/ptmx is a link, and
    SHARED_DEVICES are empty files on which the caller mounts the host's nodes.

    Raises:
        KernelError: The file system or a node cannot be created.
    """
    options = (("mode", "0755"), ("uid", str(base)), ("gid", str(base)))
    tree_fd = mount.create_filesystem("tmpfs", attributes=mount.ATTR_NOSUID, options=options)
    name = ""
    try:
        for name, device in DEVICES.items():
            if with_nodes:
                os.mknod(name, stat.S_IFCHR, os.makedev(*device), dir_fd=tree_fd)
                _set_owner_and_mode(name, 0o666, base, tree_fd)
            elif name in SHARED_DEVICES:
                os.mknod(name, stat.S_IFREG, dir_fd=tree_fd)
            else:
                os.symlink(f"pts/{name}", name, dir_fd=tree_fd)
        for name, mode in _DIRECTORIES.items():
            os.mkdir(name, dir_fd=tree_fd)
            _set_owner_and_mode(name, mode, base, tree_fd)
        for name, target in mount.DEV_LINKS.items():
            os.symlink(target, name, dir_fd=tree_fd)
            os.chown(name, base, base, dir_fd=tree_fd, follow_symlinks=False)
    except OSError as error:
        os.close(tree_fd)
        advice = _ADVICE[EPERM] if base else "grant CAP_MKNOD, or use namespace-keep-mount = /dev"
        raise KernelError("mknod", error.errno or 0, f"/dev/{name}", advice) from None
    return tree_fd


def _set_owner_and_mode(name: str, mode: int, owner: int, dir_fd: int) -> None:
    os.chown(name, owner, owner, dir_fd=dir_fd)
    os.chmod(name, mode, dir_fd=dir_fd)


def create_devpts(ids: tuple[int, int]) -> int:
    """Return a detached private devpts mount for the jail; the caller closes it.

    The host's terminals belong to host users. See "devpts" in the kernel documentation.
    """
    base, count = ids
    options = (
        ("gid", str(base + min(_TTY_GID, count - 1))),
        ("mode", "0620"),
        ("ptmxmode", "0666"),
    )
    return mount.create_filesystem("devpts", attributes=_DEVPTS_ATTRIBUTES, options=options)
