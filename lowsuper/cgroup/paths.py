"""Where cgroups are: the mount, the master's own place, and whose a path in it is."""

from __future__ import annotations

import os

from lowsuper.core.errors import UnsupportedError
from lowsuper.core.record import Record
from lowsuper.linux import proc

DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
PREFIX = "lowsuper-"  # of the directory of an instance
MASTER = "master"  # in it, for the master itself
MAX_NAME = 200


def find_mount() -> tuple[str, str] | None:
    """Return the mount point and root of the cgroup v2 hierarchy, or None if it is not mounted."""
    mount = next(proc.mounts("cgroup2"), None)
    return None if mount is None else (mount.mount_point, mount.root)


def find_own(proc_cgroup: str) -> str | None:
    """Return the v2 path from the text of /proc/self/cgroup, or None; see cgroups(7)."""
    for line in proc_cgroup.splitlines():
        if line.startswith("0::"):
            return line[3:]
    return None


def own_directory() -> str:
    """Return the directory of this process's v2 cgroup.

    Raises:
        UnsupportedError: there is no v2 hierarchy here, or not this process's part of it.
    """
    mount = find_mount()
    own = find_own(proc.read_file("/proc/self/cgroup"))
    if mount is None or own is None:
        raise UnsupportedError("no cgroup v2 hierarchy is mounted")
    # One that begins with /.. is outside of our cgroup namespace, as after an nsenter.
    directory = None if own.startswith("/..") else _below_mount(mount, own)
    if directory is None:
        raise UnsupportedError(f"the cgroup v2 mount {mount[0]} does not show our own cgroup {own}")
    if not os.path.exists(f"{directory}/cgroup.procs"):
        raise UnsupportedError(f"{directory} is no cgroup: something is mounted over it")
    return directory


def home_directory(instance: str) -> str:
    """Return where the directory of an instance is made: our own cgroup, as a rule.

    A master that is in its own leaf came from two levels above. What systemd started in a subgroup
    of a delegated unit (DelegateSubgroup) has the unit's, which holds no process.

    Raises:
        UnsupportedError: as `own_directory`.
    """
    own = own_directory()
    leaf = f"/{PREFIX}{instance[:MAX_NAME]}/{MASTER}"
    if own.endswith(leaf):
        return own.removesuffix(leaf) or "/"
    above = own.rpartition("/")[0]
    return above if is_delegated(above) and not is_delegated(own) else own


def is_delegated(path: str) -> bool:
    """Return whether systemd has marked a cgroup as somebody else's business."""
    for name in ("trusted.delegate", "user.delegate"):
        try:
            if os.getxattr(path, name) == b"1":
                return True
        except OSError:
            continue  # it has none, or we may not see it
    return False


class Place(Record):
    """What the path of a leaf tells."""

    instance: str  # name of the instance's directory without "lowsuper-"
    kind: str  # "dumb" or "smart"
    daemon: str
    run: str  # "7", or "7-1" where there was a 7 already


def parse_leaf(name: str, daemon: str) -> tuple[int, int] | None:
    """Return the order of a leaf among those of a daemon; None: it is of another one."""
    found, _, run = name.rpartition(".")
    number, dash, again = run.partition("-")
    if found != daemon or not _is_number(number) or (dash and not _is_number(again)):
        return None
    return int(number), int(again or 0)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit()


def find_leaf(path: str) -> tuple[str, Place] | None:
    """Return the innermost leaf in a path, which may go on below it, and what it tells."""
    parts = path.split("/")
    for index in range(len(parts) - 3, -1, -1):
        instance, kind, leaf = parts[index : index + 3]
        daemon, _, run = leaf.rpartition(".")
        if (
            instance.startswith(PREFIX)
            and kind in ("dumb", "smart")
            and daemon
            and parse_leaf(leaf, daemon)
        ):
            place = Place(instance.removeprefix(PREFIX), kind, daemon, run)
            return "/".join(parts[: index + 3]), place
    return None


def describe_path(path: str) -> Place | None:
    """Return what the path of a cgroup tells, or of one inside of a leaf; None: it is not ours.

    Where leaves are in leaves (a daemon may be another lowsuper) it is the innermost that counts.
    Anybody with a delegated part of the hierarchy can make directories of such names: `is_ours`.
    """
    found = find_leaf(path)
    return None if found is None else found[1]


def find_place(path: str) -> Place | None:
    """Return whose a process is by the directory of its cgroup; None: nobody's of lowsuper's.

    The innermost leaf counts that only root or we can have made: what the user of a daemon makes
    in a part of the hierarchy that was delegated to it does not take it out of that daemon.
    """
    while (found := find_leaf(path)) is not None:
        leaf, place = found
        if is_ours(leaf):
            return place
        path = leaf.rpartition("/")[0]
    return None


def is_ours(path: str) -> bool:
    """Return whether only root or we can have made a leaf, and put processes into it.

    Args:
        path: of the leaf's directory, or of one inside of it.
    """
    found = find_leaf(path)
    if found is None:
        return False
    try:
        directory_fd = os.open(found[0], DIRECTORY | os.O_NOFOLLOW)
    except OSError:
        return False
    try:
        return is_private(directory_fd)
    finally:
        os.close(directory_fd)


def is_private(directory_fd: int) -> bool:
    """Return whether nobody but root and we may move a process into a cgroup.

    That needs leave to write to its cgroup.procs, and to that of the common ancestor; so where
    somebody else owns directories above, he still cannot bring anything in here.
    """
    try:
        for path in ("cgroup.procs", "."):
            status = os.stat(path, dir_fd=directory_fd, follow_symlinks=False)
            if status.st_uid not in (0, os.geteuid()) or status.st_mode & 0o022:
                return False
    except FileNotFoundError:
        return False  # it is no cgroup, or was removed
    return True


def directory_of(path: str) -> str:
    """Return the directory of a v2 cgroup, as it is mounted here; "" if it is not visible.

    Args:
        path: in the hierarchy, as in proc_pid_cgroup(5).
    """
    mount = find_mount()
    if mount is None or not path.startswith("/") or path.startswith("/.."):
        return ""
    return _below_mount(mount, path) or ""


def _below_mount(mount: tuple[str, str], path: str) -> str | None:
    point, root = mount
    if root not in ("/", path) and not path.startswith(root + "/"):
        return None
    inner = (path if root == "/" else path[len(root) :]).strip("/")
    return f"{point.rstrip('/')}/{inner}" if inner else point


def format_size(size: int) -> str:
    """Return a size as people write it: `64M`; 4097 has no shorter name."""
    for unit in ("", "k", "M", "G"):
        if size < 1024 or size % 1024:
            return f"{size}{unit}"
        size //= 1024
    return f"{size}T"
