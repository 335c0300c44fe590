"""Remove a directory tree. Every recursive removal uses this module; ruff bans the alternatives.

`pytest_remote` sends this file to its guests, so it uses only the standard library of Python 3.11.
"""

from __future__ import annotations

import os
from contextlib import suppress
from errno import EBUSY, EEXIST, ENOTEMPTY, ESTALE

_DIRECTORY = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def remove_tree(path: str | os.PathLike[str], *, ignore_errors: bool = False) -> None:
    """Remove a file or a directory of any depth, if it exists. Follow no link, and enter no mount.

    A directory is entered only if rmdir(2) reports that it is not empty. A mount point gives EBUSY
    instead, even that of a bind mount from the same file system, which st_dev would not reveal.

    Raises:
        OSError: The first entry that could not be removed. All the others have been tried.
    """
    try:
        _remove_tree(os.fspath(path))
    except OSError:
        if not ignore_errors:
            raise


def _remove_tree(path: str) -> None:
    if _remove_entry(path, None):
        return
    walk = _Walk(path)
    try:
        walk.empty()
    finally:
        os.close(walk.fd)
    if walk.error is not None:
        raise walk.error
    with suppress(FileNotFoundError):
        os.rmdir(path)


def _remove_entry(name: str, dir_fd: int | None) -> bool:
    """Remove a name; return False if it is a directory that must be emptied first."""
    try:
        try:
            os.unlink(name, dir_fd=dir_fd)
        except IsADirectoryError:
            os.rmdir(name, dir_fd=dir_fd)
    except FileNotFoundError:
        pass
    except OSError as error:
        if error.errno in (ENOTEMPTY, EEXIST):
            return False
        if error.errno == EBUSY:
            error.strerror = "a mount point or busy file, so it is left alone"
        raise
    return True


def _open_directory(name: str, dir_fd: int | None) -> tuple[int, list[str]]:
    """Return a descriptor of a directory, and the names in it."""
    path_fd = os.open(name, os.O_PATH | _DIRECTORY, dir_fd=dir_fd)
    try:
        if os.fstat(path_fd).st_mode & 0o700 != 0o700:  # as in Go's module cache
            with suppress(OSError):  # the removal reports it
                os.chmod(f"/proc/self/fd/{path_fd}", 0o700)
        fd = os.open(".", os.O_RDONLY | _DIRECTORY, dir_fd=path_fd)
    finally:
        os.close(path_fd)
    try:
        return fd, os.listdir(fd)
    except OSError:
        os.close(fd)
        raise


class _Level:
    """A directory on the way from the top of the tree to the present one."""

    def __init__(self, name: str, fd: int, pending: list[str]) -> None:
        self.name = name
        self.status = os.fstat(fd)
        self.pending = pending


class _Walk:
    """Empties a tree with one descriptor, since a container can nest directories without limit."""

    def __init__(self, path: str) -> None:
        self.fd, names = _open_directory(path, None)
        self.error: OSError | None = None  # the first one
        self._levels = [_Level(path, self.fd, names)]

    def empty(self) -> None:
        """Remove everything below the top that can be removed."""
        while True:
            level = self._levels[-1]
            if level.pending:
                self._visit(level.pending.pop())
            elif len(self._levels) > 1:
                self._leave()
            else:
                return

    def _visit(self, name: str) -> None:
        try:
            if _remove_entry(name, self.fd):
                return
            fd, names = _open_directory(name, self.fd)
        except OSError as error:
            self._note(error, name)
            return
        self._move_to(fd)
        self._levels.append(_Level(name, fd, names))

    def _leave(self) -> None:
        """Return to the parent of the present directory, and remove the latter."""
        name = self._levels.pop().name
        self._move_to(os.open("..", os.O_PATH | _DIRECTORY, dir_fd=self.fd))
        if not os.path.samestat(os.fstat(self.fd), self._levels[-1].status):
            raise OSError(ESTALE, "moved during its removal", self._path_of(name))
        try:
            os.rmdir(name, dir_fd=self.fd)
        except OSError as error:
            self._note(error, name)

    def _move_to(self, fd: int) -> None:
        os.close(self.fd)
        self.fd = fd

    def _note(self, error: OSError, name: str) -> None:
        if self.error is None and not isinstance(error, FileNotFoundError):
            error.filename = self._path_of(name)
            self.error = error

    def _path_of(self, name: str) -> str:
        return "/".join([*(level.name for level in self._levels), name])
