"""The `private_tmp` directories that a daemon shares with `pre_start` and `post_stop`.

These processes have separate mount namespaces, and none of them outlives the others. The master
therefore creates the file system, and gives each process a bind mount. Before Linux 6.15, only an
attached mount can be bound, so it is attached in a mount namespace that has no process. Nothing
appears on the host, and nothing remains if the master is killed.

The master enters that namespace for the duration of one call, which is safe because it is
single-threaded.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from errno import EINVAL, EPERM

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.protection import TMP_DIRECTORIES
from lowsuper.linux import mount
from lowsuper.linux.files import close_all, close_with
from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.native import lib, move_high
from lowsuper.process.plan import SpawnMount, encode
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.process.plan import SpawnPlan

_TARGETS = tuple(map(encode, TMP_DIRECTORIES))
_PATH_DIRECTORY = os.O_PATH | os.O_DIRECTORY


class SharedTmp:
    """Holds the temporary directories of each daemon for one run."""

    def __init__(self) -> None:
        self._fds: dict[str, Sequence[int]] = {}  # by daemon: the namespace, then each file system

    def add(self, spec: DaemonSpec, plan: SpawnPlan, opened: list[int]) -> SpawnPlan:
        """Return a plan that uses the daemon's directories, creating them if necessary.

        The caller closes the descriptors that are added to `opened`.

        Raises:
            OSError: The directories cannot be created.
        """
        if not (spec.private_tmp and (spec.pre_start or spec.post_stop)):
            return plan
        mounts = list(plan.mounts)
        indexes = [
            index
            for index, each in enumerate(mounts)
            if each.flags & lib.LOWSUPER_MOUNT_NEW
            and each.flags & lib.LOWSUPER_MOUNT_OPTIONAL
            and each.target in _TARGETS
        ]
        if not indexes or not _can_return():
            return plan
        if spec.name not in self._fds:
            self._fds[spec.name] = _create()
        namespace_fd, *fds = self._fds[spec.name]
        with _excursion():
            mount.setns(namespace_fd, mount.NEWNS)
            for index in indexes:
                target = mounts[index].target
                os.fchdir(fds[_TARGETS.index(target)])
                opened.append(mount.clone_tree(".", recursive=False))
                os.set_inheritable(opened[-1], True)  # for the child that is spawned next
                flags = mounts[index].flags & ~lib.LOWSUPER_MOUNT_NEW
                mounts[index] = SpawnMount(b"tmpfs", target, fd=opened[-1], flags=flags)
        return plan.replace(mounts=tuple(mounts))

    def discard(self, name: str) -> None:
        """Release a daemon's directories. Its processes keep their mounts."""
        close_all(self._fds.pop(name, ()))

    def rename(self, name: str, new_name: str) -> None:
        """Keep a running daemon's directories under a new name."""
        self.discard(new_name)
        if name in self._fds:
            self._fds[new_name] = self._fds.pop(name)

    def save_state(self) -> dict[str, list[int]]:
        """Return the state for `resume` after a re-exec."""
        return {name: [InheritedFd(fd) for fd in fds] for name, fds in self._fds.items()}

    def resume(self, saved: Mapping[str, Sequence[int]]) -> None:
        """Take over the descriptors returned by `save_state`."""
        self._fds = dict(saved)


def _create() -> list[int]:
    """Return a new mount namespace, and a tmpfs in it for each temporary directory."""
    fds: list[int] = []
    try:
        with _excursion() as process_fd:
            mount.unshare(mount.NEWNS)
            mount.make_slave("/")
            fds.append(move_high(os.open("ns/mnt", os.O_RDONLY, dir_fd=process_fd)))
            for _ in _TARGETS:
                attributes, options = mount.ATTR_NOSUID | mount.ATTR_NODEV, (("mode", "1777"),)
                fd = mount.create_filesystem("tmpfs", attributes=attributes, options=options)
                fds.append(move_high(fd))
                mount.attach_at(fds[-1], "/")
    except OSError:
        close_all(fds)
        raise
    return fds


def _can_return() -> bool:
    """Return whether the master may re-enter its namespace, which needs CAP_SYS_CHROOT."""
    try:
        with _excursion():
            return True
    except KernelError as error:
        if error.errno not in (EPERM, EINVAL):
            raise
        return False


@contextmanager
def _excursion() -> Iterator[int]:
    """Restore the mount namespace, root and working directory afterwards; yield /proc/self."""
    with ExitStack() as stack:

        def hold(path: str, flags: int) -> int:
            return close_with(stack, os.open(path, flags))

        process_fd, namespace_fd = hold("/proc/self", _PATH_DIRECTORY), hold("/proc/self/ns/mnt", 0)
        root_fd, directory_fd = hold("/", _PATH_DIRECTORY), hold(".", _PATH_DIRECTORY)
        mount.setns(namespace_fd, mount.NEWNS)  # do not leave unless there is a way back
        try:
            yield process_fd
        finally:
            mount.setns(namespace_fd, mount.NEWNS)
            os.fchdir(root_fd)
            os.chroot(".")
            os.fchdir(directory_fd)
