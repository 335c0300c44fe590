"""Keep root in a jail from the host's devices and from the kernel's controls.

Root needs no capability to open those, so limiting its capabilities is not enough. All functions
run in the jail's first process after the change of root, and work without mount_setattr(2).
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from errno import EINVAL, ENOENT, ENOTDIR

lazy import prctl

from lowsuper.core.spec.container import KERNEL_CONTROLS
from lowsuper.core.spec.protection import is_below
from lowsuper.core.spec.seccomp import JAIL_CAPS
from lowsuper.linux import mount, native, proc
from lowsuper.linux.files import close_with, closing_fd, suppress_errno
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.process.container import list_masks
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.linux import capabilities

_TREE_DEV = "/dev/.tree"  # the /dev of the root directory, which the standard one covers
_KEPT_MOUNTS = ("/dev/shm", "/dev/mqueue", "/dev/hugepages")  # noqa: S108


@contextmanager
def replacing_dev(jail: JailSpec, *, has_new_dev: bool) -> Iterator[None]:
    """Disable the devices of a confined jail's root directory, and keep the rest of its /dev.

    The block attaches the jail's mounts, with the standard /dev if `has_new_dev`.
    """
    # With `namespace-privileged`, a jail gets the standard /dev only if its own is empty. Otherwise
    # only root can usually write to /dev/shm, which breaks PostgreSQL unless
    # `namespace-standard-mounts` is set.
    if not jail.is_confined:
        yield
        return
    has_kept_dev = "/dev" in jail.mount_targets
    keeps_entries = has_new_dev and not (has_kept_dev or jail.standard_mounts)
    with _keeping_entries(jail) if keeps_entries else ExitStack():
        yield
    if has_new_dev or has_kept_dev:  # otherwise CAP_MKNOD is missing, and the nodes are needed
        exempt = ("/dev", "/proc", *_resolve(jail.mount_targets))
        _restrict_below("/", mount.ATTR_NODEV, exempt)


@contextmanager
def _keeping_entries(jail: JailSpec) -> Iterator[None]:
    """Carry the links, sockets, FIFOs and `_KEPT_MOUNTS` over to the /dev of the block."""
    links, directories = _list_entries()
    sources = {}
    if any(target.startswith(f"{_TREE_DEV}/") for target in links.values()):
        sources[_TREE_DEV] = "/dev"
    for path in _KEPT_MOUNTS:
        is_configured = any(is_below(each, (path,)) for each in jail.mount_targets)
        if os.path.ismount(path) and not is_configured:
            sources[path] = path
    with ExitStack() as stack:
        tree_fds = {}
        for target, source in sources.items():
            tree_fd = mount.clone_tree(source, recursive=False)
            tree_fds[target] = close_with(stack, tree_fd)
        yield
        for target, tree_fd in tree_fds.items():
            os.makedirs(target, exist_ok=True)
            mount.attach_at(tree_fd, target)
            mount.restrict(target, mount.ATTR_NODEV)
    for path in directories:
        if not os.path.lexists(path):
            os.mkdir(path, 0o755)
    for path, target in links.items():
        if not os.path.lexists(path):
            os.symlink(target, path)


def _list_entries() -> tuple[dict[str, str], list[str]]:
    """Return the links, with their targets, and the directories that stand in for those in /dev."""
    links = {}
    directories = []
    if not os.path.isdir("/dev"):
        return {}, []
    for name in os.listdir("/dev"):
        path = f"/dev/{name}"
        mode = os.lstat(path).st_mode
        if stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode):
            links[path] = f"{_TREE_DEV}/{name}"  # unlike a mount, it survives a server's restart
        elif stat.S_ISLNK(mode):
            links[path] = os.readlink(path)
        elif stat.S_ISDIR(mode):
            directories.append(path)  # a hook may mount something there
    return links, directories


def protect_kernel(jail: JailSpec) -> None:
    """Make the kernel's controls read-only, and mask the paths that reveal the host."""
    if jail.users is None:  # otherwise the kernel protects them
        for path in filter(os.path.exists, KERNEL_CONTROLS):
            if not _is_read_only(path):
                _cover(path, mount.clone_tree(path))
    if jail.is_confined and os.path.exists(proc.MOUNTINFO):
        # The root directory or a hook may have mounted /sys, or binfmt_misc.
        for path in ("/sys", "/proc/sys"):
            _restrict_below(path, mount.ATTR_RDONLY, _resolve(jail.mount_targets))
    # Without CAP_MKNOD, the jail may have no null device. Any harmless file can replace it.
    blank = os.devnull if os.path.exists(os.devnull) else "/proc/version"
    for path, is_directory in list_masks(jail.mount_targets):
        if os.path.ismount(path):
            continue  # masked before the hooks, as with `namespace-standard-mounts`
        if is_directory:
            _cover(path, mount.create_filesystem("tmpfs"))
        else:
            _cover(path, mount.clone_tree(blank))


def limit_capabilities() -> None:
    """Keep set-user-ID programs below this process from gaining more than root in the jail has."""
    bounding = proc.read_capabilities()["CapBnd"]
    for cap in range(bounding.bit_length()):
        if bounding >> cap & 1 and cap not in JAIL_CAPS:
            native.drop_bounding(cap)


def hide_master() -> None:
    """Close this process's /proc entries to root daemons that have the same capabilities.

    /proc/1/exe is the host's Python. See "Ptrace access mode checking" in ptrace(2).
    """
    capabilities.require_prctl()
    prctl.set_dumpable(False)


def _is_read_only(path: str) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _cover(path: str, tree_fd: int) -> None:
    """Attach a mount read-only and close it."""
    with closing_fd(tree_fd):
        mount.attach_at(tree_fd, path)
    mount.restrict(path, mount.ATTR_RDONLY)


def _restrict_below(directory: str, attributes: int, exempt: tuple[str, ...]) -> None:
    """Add ATTR_* to each mount at or below a directory, except at or below the `exempt` paths."""
    for path in set(mount.list_mounts()):
        if is_below(path, (directory,)) and not is_below(path, exempt):
            with suppress_errno(EINVAL, ENOENT, ENOTDIR):  # another mount hides it
                mount.restrict(path, attributes)


def _resolve(paths: Iterable[str]) -> tuple[str, ...]:
    return tuple(map(canonical_path, paths))
