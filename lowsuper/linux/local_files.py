"""Look up paths without entering a file system that can hang, such as NFS, FUSE or autofs."""

from __future__ import annotations

import os
from errno import ELOOP, EREMOTE
from select import POLLPRI, poll
from stat import S_ISLNK
from time import monotonic

from lowsuper.linux import proc
from lowsuper.linux.files import MAX_LINKS
from lowsuper.linux.native import move_high

LOCAL_TYPES = (
    *("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "bcachefs", "f2fs", "vfat", "exfat"),
    *("ubifs", "jffs2", "squashfs", "erofs", "overlay", "tmpfs", "devtmpfs", "ramfs", "rootfs"),
)
CACHE_SECONDS = 1.0  # many daemons start at once, with their logs in one directory


class LocalFiles:
    """Keeps a copy of the mount table, which is read again only after a change."""

    def __init__(self) -> None:
        self._fd = -1
        self._changes = poll()
        self._other_mounts: set[str] | None = None
        self._recent = "", "", 0.0  # a directory, its canonical path, and the time of expiry

    def stat(self, path: str) -> os.stat_result | None:
        """Return the status of an absolute path, or None if it does not exist.

        Raises:
            OSError: The lookup failed; EREMOTE if the path leaves the local file systems.
        """
        parts = path.split("/")[::-1]
        directory = "/"
        links = 0
        status = None
        parent = path.rpartition("/")[0]
        recent = self._recent
        if is_known := (parent == recent[0] and monotonic() < recent[2]):
            parts = parts[:1]
            directory = recent[1]
        other_mounts = (is_known and self._other_mounts) or self._find_other_mounts()
        while parts:
            if len(parts) == 1 and not is_known:
                self._recent = (parent, directory, monotonic() + CACHE_SECONDS)
                is_known = True
            current = os.path.normpath(f"{directory.rstrip('/')}/{parts.pop()}")
            if current in other_mounts:
                raise OSError(EREMOTE, os.strerror(EREMOTE), path)
            try:
                status = os.lstat(current)
            except FileNotFoundError:
                return None
            if S_ISLNK(status.st_mode):
                if (links := links + 1) > MAX_LINKS:
                    raise OSError(ELOOP, os.strerror(ELOOP), path)
                target = os.readlink(current)
                parts += target.split("/")[::-1]
                current = "/" if target.startswith("/") else directory
            directory = current
        return status

    def _find_other_mounts(self) -> set[str]:
        if self._fd < 0:
            self._fd = move_high(os.open(proc.MOUNTINFO, os.O_RDONLY | os.O_CLOEXEC))
            self._changes.register(self._fd, POLLPRI)
        if self._changes.poll(0) or self._other_mounts is None:
            self._other_mounts = None  # in case the read fails
            types = {each.mount_point: each.fstype for each in proc.mounts()}
            self._other_mounts = {path for path, kind in types.items() if kind not in LOCAL_TYPES}
        return self._other_mounts

    def close(self) -> None:
        """Close the mount table."""
        if self._fd >= 0:
            self._changes.unregister(self._fd)
            os.close(self._fd)
            self._fd = -1
            self._other_mounts = None
