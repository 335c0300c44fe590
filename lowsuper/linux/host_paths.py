"""Take a path of the host into the namespaces of `linux.rootless`.

The path policy runs outside, where it can tell the host's users apart. Inside, the same file is
opened without following any link.
"""

from __future__ import annotations

import os
from contextlib import suppress
from errno import EACCES, ELOOP, ESTALE
from stat import S_ISLNK

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import subordinate_ids
from lowsuper.linux.files import closing_fd
from lowsuper.linux.native import RESOLVE_NO_SYMLINKS, openat2
lazy from lowsuper.core.spec.paths import PathUse
lazy from lowsuper.linux.paths import pathpolicy

_LOOKUP = os.O_PATH | os.O_CLOEXEC
_REPLACED = "it was replaced, or mounted after the first image had started; restart the master"


class HostPath:
    """A path that has passed the policy. Call `close` when done."""

    def __init__(self, path: str, use: PathUse, exposed: bytes, *, creates: bool = False) -> None:
        """Resolve a path outside the namespaces, or raise OSError.

        The walk stops at a directory of a subordinate user that this user cannot search, or with
        `creates` at one that lacks the next component.
        """
        self._path = path
        self._rest: list[str] = []  # the components below `_fd`
        first_error = None
        while True:
            try:
                self._fd = pathpolicy.open_path(path, use, _LOOKUP, exposed=exposed)
                break
            except OSError as error:
                first_error = first_error or error
                is_closed = error.errno == EACCES
                is_missing = creates and isinstance(error, FileNotFoundError)
                if isinstance(error, pathpolicy.PathRefusedError):
                    raise
                if not (is_closed or is_missing) or path in ("/", "."):
                    raise first_error from None
            directory, name = os.path.split(path.rstrip("/"))
            path = directory or "."
            self._rest.insert(0, name)
        if first_error and (".." in self._rest or not _is_subordinate(self._fd)):
            self.close()
            raise first_error

    def close(self) -> None:
        """Release the file."""
        os.close(self._fd)

    def exists_below(self) -> bool:
        """Inside: return whether the part of the path that the walk has not reached exists."""
        with suppress(FileNotFoundError):
            os.close(self.open())
            return bool(self._rest)
        return False

    def open(self, *, creates: bool = False) -> int:
        """Inside: return an O_PATH descriptor, after creating missing directories if asked to."""
        return self._descend(os.dup(self._fd), creates=creates)

    def open_for_mount(self) -> int:
        """Like `open`, but in the current mount namespace, as open_tree(2) requires."""
        canonical = os.readlink(f"/proc/self/fd/{self._fd}")
        with closing_fd(os.open("/", _LOOKUP)) as root_fd:
            try:
                fd = openat2(root_fd, canonical, _LOOKUP, resolve=RESOLVE_NO_SYMLINKS)
            except OSError as error:
                advice = "" if error.errno == EACCES else _REPLACED
                raise KernelError("open", error.errno or 0, self._path, advice) from None
        if not os.path.sameopenfile(fd, self._fd):
            os.close(fd)
            raise KernelError("open", ESTALE, self._path, _REPLACED)
        return self._descend(fd, creates=False)

    def _descend(self, fd: int, *, creates: bool) -> int:
        for name in self._rest:
            with closing_fd(fd) as parent_fd:
                if creates:
                    with suppress(FileExistsError):
                        os.mkdir(name, 0o755, dir_fd=parent_fd)
                fd = os.open(name, _LOOKUP | os.O_NOFOLLOW, dir_fd=parent_fd)
            if S_ISLNK(os.fstat(fd).st_mode):
                os.close(fd)
                advice = f"{name} is a link in a container's private directory; specify its target"
                raise KernelError("open", ELOOP, self._path, advice)
        return fd


def _is_subordinate(fd: int) -> bool:
    first, count = subordinate_ids.find_range("uid")
    return first <= os.fstat(fd).st_uid < first + count
