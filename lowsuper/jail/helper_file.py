"""Open the helper program so that a jail cannot modify it through /proc/PID/exe."""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import mount, native
from lowsuper.linux.files import closing_fd, kernel_errors
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.process.spawn import HELPER

_WORLD_READ_EXECUTE = 0o005


def open_read_only(*, for_all_users: bool) -> int:
    """Return a descriptor of the helper on a read-only mount, or of a sealed copy in memory.

    The caller closes it. Set `for_all_users` unless only the host's root executes it.
    """
    with kernel_errors("open", HELPER, "the lowsuper installation is incomplete"):
        mode = os.stat(HELPER).st_mode
    if not for_all_users or mode & _WORLD_READ_EXECUTE == _WORLD_READ_EXECUTE:
        with suppress(KernelError):  # as before Linux 5.12
            return _open_on_new_mount()
    return _open_copy()


def _open_on_new_mount() -> int:
    # An installer may have left a link to its cache, which would lead out of the new mount.
    directory, _, name = canonical_path(HELPER).rpartition("/")
    with closing_fd(mount.clone_tree(directory)) as tree_fd:
        mount.set_attributes(tree_fd, mount.ATTR_RDONLY, directory)
        return os.open(name, os.O_PATH, dir_fd=tree_fd)


def _open_copy() -> int:
    """See memfd_create(2)."""
    with closing_fd(native.memfd_create("lowsuper-helper", sealable=True)) as fd:
        with open(HELPER, "rb") as helper:
            os.sendfile(fd, helper.fileno(), 0, os.fstat(helper.fileno()).st_size)
        native.seal(fd)
        return os.open(f"/proc/self/fd/{fd}", os.O_PATH)
