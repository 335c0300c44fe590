"""Jail setup for the `chroot`, `pivot-root`, `unshare` and `setns` options.

The order follows uWSGI: join namespaces, unshare, run post-jail hooks, change the root. Unlike in
uWSGI, mounts never reach the host: a jail with a new root gets a mount namespace, as does a jail
with a PID namespace, which needs a matching /proc.

A namespace type that the jail creates is never joined.
"""

from __future__ import annotations

import os
from errno import EINVAL, ENOENT

from lowsuper.core.errors import KernelError
from lowsuper.core.jail import CHROOT, PIVOT
from lowsuper.core.record import Record
from lowsuper.jail import root
from lowsuper.linux import mount

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from lowsuper.core.jail import Jail
    from lowsuper.jail.root import Place

KINDS = {
    "mount": mount.NEWNS,
    "uts": mount.NEWUTS,
    "ipc": mount.NEWIPC,
    "pid": mount.NEWPID,
    "net": mount.NEWNET,
    "cgroup": mount.NEWCGROUP,
}
_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


class Joined(Record):
    """A namespace to join."""

    kind: int  # CLONE_NEW* flag
    fd: int


def find_own(jail: Jail) -> int:
    """Return the CLONE_NEW* flags of the namespaces that a jail creates."""
    own = mount.NEWNET if jail.net else 0
    for name in jail.namespaces:
        own |= KINDS[name]
    if jail.root is not None or own & mount.NEWPID:
        own |= mount.NEWNS
    return own


def join(joined: Sequence[Joined]) -> None:
    """Join namespaces and close their descriptors.

    The parent has already joined the PID namespace, which affects only children. The mount
    namespace is joined last because that changes the root and working directories.
    """
    for each in sorted(joined, key=lambda each: each.kind == mount.NEWNS):
        if each.kind != mount.NEWPID:
            mount.setns(each.fd, each.kind)
        os.close(each.fd)


def enter(
    jail: Jail,
    tell: Callable[[Place], None],
    hold: Callable[[int], None],
    between: Callable[[], None],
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
    own = find_own(jail)
    mount.unshare(own & ~mount.NEWPID)
    if own & mount.NEWNS:
        if jail.way == PIVOT:
            mount.make_private("/")  # required by pivot_root, and matches uWSGI
        else:
            mount.make_slave("/")
    if jail.root is None:
        _show_own_processes(jail, tell, hold)
        between()
        return
    between()
    proc_fd = _find_proc(own)
    try:
        if jail.way == CHROOT:
            _change_root(jail.root)
        else:
            _pivot(jail.root, jail.old_root)
        root.attach_proc(proc_fd, tell, hold)
    finally:
        os.close(proc_fd)


def _find_proc(own: int) -> int:
    """Return a detached mount for the jail's /proc; the caller closes it.

    A new PID namespace needs a new procfs. Otherwise the host's mount is cloned, which preserves
    options such as hidepid.
    """
    if own & mount.NEWPID:
        return root.make_proc()
    return mount.clone_tree("/proc")


def _show_own_processes(
    jail: Jail, tell: Callable[[Place], None], hold: Callable[[int], None]
) -> None:
    """Mount a new /proc if the current one belongs to a different PID namespace."""
    is_alien = not _sees_itself()
    if "pid" not in jail.namespaces and not is_alien:
        return
    if is_alien and not find_own(jail) & mount.NEWNS:
        mount.unshare(mount.NEWNS)
        mount.make_slave("/")
    proc_fd = root.make_proc()
    try:
        root.attach_proc(proc_fd, tell, hold)
    finally:
        os.close(proc_fd)


def _sees_itself() -> bool:
    try:
        return os.readlink("/proc/self") == str(os.getpid())
    except OSError:
        return False  # /proc belongs to a PID namespace that does not contain this process


def _change_root(path: str) -> None:
    try:
        os.chroot(path)
    except OSError as error:
        raise KernelError("chroot", error.errno or 0, path) from None
    os.chdir("/")


def _pivot(path: str, old_root: str | None) -> None:
    """Pivot into `path`, which need not be a mount point; keep the old root at `old_root`."""
    root.go_to_tree(mount.clone_tree(path), path)
    if old_root is None:
        mount.pivot_here()
        return
    try:
        mount.pivot_keeping(old_root.lstrip("/"))
    except KernelError as error:
        advice = error.advice
        if error.errno == ENOENT:
            advice = f"create the directory {path}{old_root}, or omit it from pivot-root"
        elif error.errno == EINVAL:
            advice = f"{path}{old_root} must be a directory below {path}"
        raise KernelError(error.call, error.errno or 0, f"{path}{old_root}", advice) from None
