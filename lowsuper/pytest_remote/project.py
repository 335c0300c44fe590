"""Keep a copy of the project's files in the guest, below a directory that stands for `/`."""

from __future__ import annotations

import os
import stat
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from lowsuper.pytest_remote.channel import MachineError
lazy from lowsuper.pytest_remote.ssh import Connection

EXCLUDED_NAMES = {".git", ".hg", ".vagrant", ".tox", ".nox", "__pycache__", "machine-logs"}
EXCLUDING_MARKERS = ("pyvenv.cfg", "CACHEDIR.TAG")


class Version(NamedTuple):
    """The attributes of a file that reveal a change."""

    mode: int
    size: int = 0
    ctime: int = 0
    target: str = ""  # of a link; it also changes with the links that it leads through


def scan(path: Path, roots: Sequence[Path]) -> Iterator[tuple[Path, Version]]:
    """Yield the files to copy. A link is followed only to a file that would otherwise be missed."""
    with suppress(FileNotFoundError, PermissionError):
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode) and (
            (path in roots and not _is_below(path.parent, roots))
            or (path.is_file() and not _is_below(path.resolve(), roots))
        ):
            status = path.stat()
        if stat.S_ISLNK(status.st_mode):
            target = _translate_link(path, roots)
            yield path, Version(status.st_mode, status.st_size, status.st_ctime_ns, target)
        elif stat.S_ISREG(status.st_mode):
            yield path, Version(status.st_mode, status.st_size, status.st_ctime_ns)
        elif stat.S_ISDIR(status.st_mode) and (path in roots or not _is_excluded(path)):
            yield path, Version(status.st_mode)
            for child in path.iterdir():
                yield from scan(child, roots)


def _is_below(path: Path, roots: Sequence[Path]) -> bool:
    return any(map(path.is_relative_to, roots))


def _is_excluded(directory: Path) -> bool:
    markers = (directory / name for name in EXCLUDING_MARKERS)
    return directory.name in EXCLUDED_NAMES or any(marker.exists() for marker in markers)


def _translate_link(path: Path, roots: Sequence[Path]) -> str:
    """Return the target of a link's copy. An absolute path outside the project is the guest's."""
    text = os.readlink(path)
    target = Path(os.path.realpath(path))  # noqa: TID251
    if os.path.isabs(text) and not _is_below(target, [root.resolve() for root in roots]):
        return text
    return os.path.relpath(target, path.parent.resolve())


def _add(archive: tarfile.TarFile, path: Path, version: Version) -> None:
    entry = tarfile.TarInfo(str(path).lstrip("/"))
    entry.mode = version.mode & ~(stat.S_ISUID | stat.S_ISGID)  # root owns the copy
    if not version.mode & stat.S_IWOTH:
        entry.mode &= ~stat.S_IWGRP  # the owner's private group is not the group of the copy
    if stat.S_ISREG(version.mode):
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            entry.size, entry.mtime = status.st_size, status.st_mtime
            archive.addfile(entry, file)
        return
    if stat.S_ISLNK(version.mode):
        entry.type = tarfile.SYMTYPE
        entry.linkname = version.target
    else:
        entry.type = tarfile.DIRTYPE
        entry.mode |= stat.S_IRWXU  # an unprivileged login must update and remove the contents
    archive.addfile(entry)


class ProjectCopy:
    """Sends the files that have changed since the previous update."""

    def __init__(
        self, connection: Connection, destination: str, copied: dict[Path, Version]
    ) -> None:
        """Start with the files that the guest directory `destination` is known to have."""
        self._connection = connection
        self._destination = destination
        self.copied = copied  # replaced by `update`, but never changed

    def list_survivors(self, synced: dict[Path, Version]) -> dict[Path, Version]:
        """Return `copied` for after a reboot, which may have undone any change since `synced`."""
        survivors = synced | self.copied
        for path, _ in synced.items() ^ self.copied.items():
            survivors[path] = survivors[path]._replace(ctime=-1)  # equal to no file of the host
        return survivors

    def update(self, roots: Sequence[Path]) -> None:
        """Make the copy match the given absolute files and directories."""
        current = {path: version for root in roots for path, version in scan(root, roots)}
        obsolete = [
            str(path)
            for path, old in self.copied.items()
            if path not in current or stat.S_IFMT(old.mode) != stat.S_IFMT(current[path].mode)
        ]
        if obsolete:
            self._connection.call("delete", paths=obsolete)
        if changed := sorted(current.items() - self.copied.items()):
            try:
                self._send(changed)
            except OSError as error:
                raise MachineError(f"cannot copy the project: {error}; see lowsuper_copy") from None
        self.copied = current

    def _send(self, files: list[tuple[Path, Version]]) -> None:
        with tempfile.TemporaryFile() as buffer:
            with tarfile.open(fileobj=buffer, mode="w") as archive:
                for path, version in files:
                    # Local daemons could not read such a file either.
                    with suppress(FileNotFoundError, PermissionError):
                        _add(archive, path, version)
            buffer.flush()
            buffer.seek(0)
            self._connection.extract(buffer, self._destination)
