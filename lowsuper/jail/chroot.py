"""Jail setup for the `chroot`, `pivot-root`, `unshare` and `setns` options.

The order follows uWSGI: join namespaces, unshare, run post-jail hooks, change the root. Unlike in
uWSGI, mounts never reach the host: a jail with a new root gets a mount namespace, as does a jail
with a PID namespace, which needs a matching /proc.

A namespace type that the jail creates is never joined.

With `unshare = pid`, the master itself is PID 1, also unlike in uWSGI.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from errno import EINVAL, ENOENT

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.record import Record
from lowsuper.core.spec.jail import CHROOT, PIVOT
from lowsuper.jail import root, standard_mounts
from lowsuper.linux import mount
from lowsuper.linux.files import closing_fd
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.jail.mount_points import CreatedMountPoint
lazy from lowsuper.linux.paths import pathpolicy

CLONE_FLAGS = {
    "mount": mount.NEWNS,
    "uts": mount.NEWUTS,
    "ipc": mount.NEWIPC,
    "pid": mount.NEWPID,
    "net": mount.NEWNET,
    "cgroup": mount.NEWCGROUP,
}


class NamespaceFd(Record):
    """A namespace to join."""

    kind: int  # CLONE_NEW* flag
    fd: int


def unshare_flags(jail: JailSpec) -> int:
    """Return the CLONE_NEW* flags of the namespaces that a jail creates."""
    flags = mount.NEWNET if jail.net else 0
    for name in jail.namespaces:
        flags |= CLONE_FLAGS[name]
    if jail.root is not None or flags & mount.NEWPID:
        flags |= mount.NEWNS
    return flags


def join(joined: Sequence[NamespaceFd]) -> None:
    """Join namespaces and close their descriptors.

    The parent has already joined the PID namespace, which affects only children. The mount
    namespace is joined last because that changes the root and working directories.
    """
    for each in sorted(joined, key=lambda each: each.kind == mount.NEWNS):
        if each.kind != mount.NEWPID:
            mount.setns(each.fd, each.kind)
        os.close(each.fd)


def enter(
    jail: JailSpec,
    on_created: Callable[[CreatedMountPoint], None],
    hold_lock: Callable[[int], None],
    before_chroot: Callable[[], None],
) -> None:
    """Move this single-threaded process into a chroot, pivot-root or unshare jail.

    The process must already be in its PID namespace and in all namespaces to be joined.

    Args:
        jail: The jail's configuration.
        on_created: Called for each mount point that is created.
        hold_lock: Called with a lock on each mount point; see `root.enter`.
        before_chroot: Called after namespaces are created and before the root changes.

    Raises:
        KernelError: Setup failed partway, so the process must exit.
    """
    # As in uWSGI, `chroot` or `pivot-root` alone runs no post-jail hook. The host's later mounts
    # appear in the jail, except with `pivot-root`.
    flags = unshare_flags(jail)
    mount.unshare(flags & ~mount.NEWPID)
    if flags & mount.NEWNS:
        if jail.way == PIVOT:
            mount.make_private("/")  # required by pivot_root, and matches uWSGI
        else:
            mount.make_slave("/")
    if jail.root is None:
        _remount_proc(jail, on_created, hold_lock)
        before_chroot()
        return
    before_chroot()
    with closing_fd(_prepare_proc(flags)) as proc_fd:
        if jail.way == CHROOT:
            _change_root(jail.root)
        else:
            _pivot(jail.root, jail.old_root)
        root.attach_proc(proc_fd, on_created, hold_lock)


def _prepare_proc(flags: int) -> int:
    """Return a detached mount for the jail's /proc; the caller closes it.

    A new PID namespace needs a new procfs. Otherwise the host's mount is cloned, which preserves
    options such as hidepid.
    """
    if flags & mount.NEWPID:
        return standard_mounts.make_proc()
    return mount.clone_tree("/proc")


def _remount_proc(
    jail: JailSpec,
    on_created: Callable[[CreatedMountPoint], None],
    hold_lock: Callable[[int], None],
) -> None:
    """Mount a new /proc if the current one belongs to a different PID namespace."""
    is_foreign = not _proc_matches_namespace()
    if "pid" not in jail.namespaces and not is_foreign:
        return
    if is_foreign and not unshare_flags(jail) & mount.NEWNS:
        mount.unshare(mount.NEWNS)
        mount.make_slave("/")
    with closing_fd(standard_mounts.make_proc()) as proc_fd:
        root.attach_proc(proc_fd, on_created, hold_lock)


def _proc_matches_namespace() -> bool:
    try:
        return os.readlink("/proc/self") == str(os.getpid())
    except OSError:
        return False  # /proc belongs to a PID namespace that does not contain this process


def _change_root(path: str) -> None:
    try:
        with pathpolicy.ResolvedPath(path, "read") as directory:
            os.chroot(directory.path)
    except OSError as error:
        raise pathpolicy.wrap("chroot", path, error) from None
    os.chdir("/")


def _pivot(path: str, old_root: str | None) -> None:
    """Pivot into `path`, which need not be a mount point; keep the old root at `old_root`."""
    with pathpolicy.pin("pivot-root", path, "read") as directory:
        root.attach_and_chdir(mount.clone_tree(directory.path), directory.path)
    if old_root is None:
        mount.pivot_to_cwd()
        return
    try:
        mount.pivot_keeping_old_root(old_root.lstrip("/"))
    except KernelError as error:
        advice = error.advice
        if error.errno == ENOENT:
            advice = f"create the directory {path}{old_root}, or omit it from pivot-root"
        elif error.errno == EINVAL:
            advice = f"{path}{old_root} must be a directory below {path}"
        raise KernelError(error.call, error.errno or 0, f"{path}{old_root}", advice) from None
