"""The file systems that a jail gets in addition to its root and its bind mounts.

All functions run in the jail's first process, in its mount namespace; see `jail.root`.
"""

from __future__ import annotations

import os
import stat

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import mount, native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from lowsuper.core.spec.jail import JailSpec

_RESTRICTED = mount.ATTR_NOSUID | mount.ATTR_NODEV
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_RESOLVE_NO_MAGICLINKS = 0x02
_MAX_DEPTH = 32  # of the directories that are copied into a tmpfs
_DEV_PLACEHOLDERS = {"console", "mqueue", "null", "pts", "shm"}


def has_empty_dev(root: str) -> bool:
    """Return whether a root's /dev contains at most the placeholders found in images."""
    dev = f"{root}/dev"
    try:
        return not os.path.islink(dev) and all(
            name in _DEV_PLACEHOLDERS and _is_placeholder(f"{dev}/{name}")
            for name in os.listdir(dev)
        )
    except OSError:
        return False


def _is_placeholder(path: str) -> bool:
    mode = os.lstat(path).st_mode
    if stat.S_ISDIR(mode):
        return not (os.path.ismount(path) or os.listdir(path))
    return stat.S_ISREG(mode)


def make_sys() -> int:
    """Return a detached read-only sysfs for this network namespace; the caller closes it."""
    attributes = _RESTRICTED | mount.ATTR_NOEXEC | mount.ATTR_RDONLY
    return mount.create_filesystem("sysfs", attributes=attributes)


def make_etc_files(jail: JailSpec, on_resolver: Callable[[int], None]) -> Iterator[tuple[str, int]]:
    """Yield the paths and detached mounts of hosts and resolv.conf; the caller closes them.

    `on_resolver` borrows a writable descriptor of the resolv.conf, which is still empty.
    """
    assert jail.root is not None
    tree_fd = mount.create_filesystem("tmpfs", attributes=_RESTRICTED)
    try:
        # Before Linux 6.15, only a file on an attached mount can be cloned.
        mount.attach_at(tree_fd, jail.root)
        try:
            yield from _write_etc_files(jail, tree_fd, on_resolver)
        finally:
            mount.detach(f"/proc/self/fd/{tree_fd}")
    finally:
        os.close(tree_fd)


def _write_etc_files(
    jail: JailSpec, tree_fd: int, on_resolver: Callable[[int], None]
) -> Iterator[tuple[str, int]]:
    owner = jail.users[0] if jail.users else 0
    directory = f"/proc/self/fd/{tree_fd}"
    with open(f"{directory}/hosts", "xb") as file:
        file.write(_build_hosts(jail.hostname or os.uname().nodename))
    with open(f"{directory}/resolv.conf", "xb") as file:
        on_resolver(file.fileno())
    for name in ("hosts", "resolv.conf") if jail.standard_mounts else ("resolv.conf",):
        os.chown(name, owner, owner, dir_fd=tree_fd)
        os.chmod(name, 0o644, dir_fd=tree_fd)
        file_fd = mount.clone_tree(f"{directory}/{name}")
        if jail.read_only or name == "resolv.conf":
            mount.set_attributes(file_fd, mount.ATTR_RDONLY, name)
        yield f"/etc/{name}", file_fd


def _build_hosts(hostname: str) -> bytes:
    text = os.fsencode(f"127.0.0.1 localhost\n::1 localhost\n127.0.1.1 {hostname}\n")
    try:
        with open("/etc/hosts", "rb") as file:
            return text + file.read()
    except OSError:
        return text


def make_tmpfs(path: str, owner: int, *, copy: bool) -> int:
    """Return a detached tmpfs to be mounted at `path`; the caller closes it.

    With `copy`, it reproduces the directories at `path`, because packages rely on their own
    directories in /run and /var.
    """
    mode = "0755" if path == "/run" else "1777"
    options = (("mode", mode), ("uid", str(owner)), ("gid", str(owner)))
    tree_fd = mount.create_filesystem("tmpfs", attributes=_RESTRICTED, options=options)
    mount.set_file_ids(0, 0)  # any other file system UID lacks CAP_CHOWN and CAP_DAC_OVERRIDE
    try:
        if copy and os.path.isdir(path):
            fd = native.openat2(mount.AT_FDCWD, path, _DIRECTORY, resolve=_RESOLVE_NO_MAGICLINKS)
            _copy_directories(fd, tree_fd, ".")
    except OSError as error:
        os.close(tree_fd)
        raise KernelError("namespace-tmpfs", error.errno or 0, path) from None
    finally:
        mount.set_file_ids(owner, owner)
    return tree_fd


def _copy_directories(source_fd: int, tree_fd: int, path: str) -> None:
    """Copy a directory's owner, mode and subdirectories to `path`; close `source_fd`."""
    try:
        status = os.fstat(source_fd)
        os.chown(path, status.st_uid, status.st_gid, dir_fd=tree_fd)
        os.chmod(path, stat.S_IMODE(status.st_mode), dir_fd=tree_fd)
        for name in os.listdir(source_fd) if path.count("/") < _MAX_DEPTH else ():
            try:
                child_fd = os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=source_fd)
            except (NotADirectoryError, FileNotFoundError):
                continue
            os.mkdir(f"{path}/{name}", dir_fd=tree_fd)
            _copy_directories(child_fd, tree_fd, f"{path}/{name}")
    finally:
        os.close(source_fd)


def protect_proc() -> None:
    """Make the files in /proc that control the host's kernel read-only."""
    for path in filter(os.path.exists, mount.KERNEL_CONTROLS):
        tree_fd = mount.clone_tree(path)
        try:
            mount.set_attributes(tree_fd, mount.ATTR_RDONLY, path)
            mount.attach_at(tree_fd, path)
        finally:
            os.close(tree_fd)


def refresh_sys(jail: JailSpec) -> None:
    """Show the network namespace of a user namespace, which is created last, in /sys."""
    targets = (*jail.tmpfs, *(bind.target for bind in jail.keeps))
    if any(f"{target}/".startswith("/sys/") for target in targets):
        return  # a new sysfs would hide these mounts
    tree_fd = make_sys()
    try:
        mount.attach_at(tree_fd, "/sys")
    finally:
        os.close(tree_fd)
