"""A /dev/null for containers, through whose descriptor root cannot change the host's node."""

from __future__ import annotations

import os
from contextlib import suppress
from stat import S_IFCHR

from lowsuper.linux import mount
from lowsuper.linux.files import closing_fd

_NODE = "dev/null"  # so that /proc/PID/fd shows the usual name


def make_private(null_fd: int) -> None:
    """Point a descriptor for /dev/null to a new node on a detached, read-only file system.

    Nothing changes without CAP_SYS_ADMIN and CAP_MKNOD in the initial user namespace.
    """
    with suppress(OSError), closing_fd(mount.create_filesystem("tmpfs")) as tree_fd:
        os.mkdir(os.path.dirname(_NODE), dir_fd=tree_fd)
        os.mknod(_NODE, S_IFCHR, os.fstat(null_fd).st_rdev, dir_fd=tree_fd)
        os.chmod(_NODE, 0o666, dir_fd=tree_fd)  # noqa: S103
        mount.set_attributes(tree_fd, mount.ATTR_RDONLY, _NODE)
        fd = os.open(_NODE, os.O_RDWR | os.O_CLOEXEC, dir_fd=tree_fd)
        os.dup2(fd, null_fd, inheritable=False)
        os.close(fd)
