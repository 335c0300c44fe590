"""Find out whether a user can choose the contents of a jail's passwd and group files.

`jail.accounts` asks whether anyone but root can. That is too strict for the IDs of a restart, which
must follow root's changes even if the tree belongs to the user who deployed it.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from lowsuper.check.file_tree import FileTree
from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.linux.files import closing_fd
from lowsuper.process.namespaces import resolve_links
from lowsuper.process.plan import UserIdentity

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

ACCOUNTS = ("/etc/passwd", "/etc/group")
_WRITE_CAPS = sum(1 << CAPABILITIES.index(each) for each in ("chown", "dac_override", "fowner"))
ROOT = UserIdentity(0, 0, ())


def writes_like_root(caps: int) -> bool:
    """Return whether the capabilities of a bit mask let any user modify any file."""
    return bool(caps & _WRITE_CAPS)


def find_modifiable(
    user: UserIdentity,
    files: FileTree | None = None,
    is_protected: Callable[[str], bool] = lambda _: False,
) -> str:
    """Return the first of the two files that a user can modify, replace or create, or "".

    Args:
        files: The jail as seen from the host. By default, this process is in it.
        is_protected: Returns whether the mount at a path of that tree will be read-only.

    Raises:
        OSError: A file cannot be examined.
    """
    access = _Access(files or FileTree(), user, is_protected)
    return next(filter(access.can_choose, ACCOUNTS), "")


class _Access:
    """What one user can do in a tree. All paths but that of `can_choose` are canonical."""

    def __init__(
        self, files: FileTree, user: UserIdentity, is_protected: Callable[[str], bool]
    ) -> None:
        self._files = files
        self._user = user
        self._is_protected = is_protected

    def can_choose(self, path: str) -> bool:
        """Return whether the user controls a file, or a directory or link on the way to it."""
        visited = []

        def visit(each: str) -> str:
            visited.append(each)
            return self._files.locate(each)

        final = resolve_links(path, visit)
        return any(map(self._can_replace, visited)) or self._can_write(final)

    def _can_replace(self, path: str) -> bool:
        parent = os.path.dirname(path)
        if not self._can_write(parent):
            return False
        try:
            entry = self._stat_if_writable(path)
        except FileNotFoundError:
            return True
        directory = self._stat_if_writable(parent)
        if entry is None or directory is None:
            return False  # a read-only entry of a writable directory is a mount point
        is_sticky = directory.st_mode & stat.S_ISVTX
        return not is_sticky or self._user.uid in (0, directory.st_uid, entry.st_uid)

    def _can_write(self, path: str) -> bool:
        with suppress(FileNotFoundError):
            status = self._stat_if_writable(path)
            if status is None:
                return False
            if self._user.uid in (0, status.st_uid):
                return True  # the owner can change the mode
            # Only root can act as that user, so that the kernel applies the groups and the ACL.
            file = self._files.inspect(path)
            return not os.geteuid() and self._files.permits(file, os.W_OK, self._user)
        return False

    def _stat_if_writable(self, path: str) -> os.stat_result | None:
        """Return the status of a file or link, or None if its mount is read-only or unknown."""
        host = self._files.locate(path)
        if not host or self._is_protected(path):
            return None
        with closing_fd(os.open(host, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)) as fd:
            return None if os.fstatvfs(fd).f_flag & os.ST_RDONLY else os.fstat(fd)
