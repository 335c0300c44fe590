"""A /dev/null for a jail, through whose descriptors root cannot change the host's node.

Each daemon also gets its own node if the jail's master keeps the privileges to create one; see
csrc/helper/start/null_device.c.
"""

from __future__ import annotations

import os
from contextlib import suppress
from stat import S_IFCHR, S_ISCHR

from lowsuper.linux import mount
from lowsuper.linux.files import closing_fd

_NODE = "dev/null"  # so that /proc/PID/fd shows the usual name
_NULL_DEVICE = os.makedev(1, 3)


def make_private(*fds: int) -> None:
    """Point those descriptors that refer to /dev/null to a new node on a detached file system.

    Nothing changes without CAP_SYS_ADMIN and CAP_MKNOD in the initial user namespace.
    """
    with suppress(OSError), closing_fd(mount.create_filesystem("tmpfs")) as tree_fd:
        os.mkdir(os.path.dirname(_NODE), dir_fd=tree_fd)
        os.mknod(_NODE, S_IFCHR, _NULL_DEVICE, dir_fd=tree_fd)
        os.chmod(_NODE, 0o666, dir_fd=tree_fd)  # noqa: S103
        with closing_fd(os.open(_NODE, os.O_RDWR | os.O_CLOEXEC, dir_fd=tree_fd)) as node_fd:
            for fd in filter(_is_null, fds):
                os.dup2(node_fd, fd, inheritable=os.get_inheritable(fd))


def _is_null(fd: int) -> bool:
    status = os.fstat(fd)
    return S_ISCHR(status.st_mode) and status.st_rdev == _NULL_DEVICE
