"""One file with the bytecode that a master can need from lowsuper and the standard library.

The archive replaces the .pyc file of `lowsuper.archive`. It contains, in this order:

1. The bytecode of an empty module, so that compileall(1) finds the file up to date.
2. A copy of each .pyc file, with a random tag that identifies the archive instead of the header.
3. The marshalled index.
4. The offset of the index, and `_END`, which must change with the format.

The archive is used only while all of its source files and their directories are unchanged.
"""

from __future__ import annotations

import marshal
import os
from contextlib import suppress

from lowsuper import importer
from lowsuper.importer import PYC_HEADER_SIZE, BytecodeLoader
from lowsuper.linux import native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import BinaryIO

PACKAGE = os.path.dirname(importer.__file__)
STANDARD_LIBRARY = os.path.dirname(getattr(os, "__file__", ""))
_SOURCE = f"{PACKAGE}/archive.py"
_END = b"lowsupr1"


class Archive:
    """The mapped archive. `ARCHIVE` is its only instance, and is empty until it has been opened."""

    def __init__(self) -> None:
        self.data = memoryview(b"")
        self.uncompiled: dict[str, str] = {}
        """The file of each module that the archive lacks, because it had no valid .pyc file."""
        self._entries: dict[str, tuple[str, int]] = {}  # source file and offset, by module
        self._tag = b""
        self._installed_at = 0  # the ctime of `_SOURCE`, if `open` has rejected the archive

    def open(self) -> None:
        """Let the finder use the archive, if it is valid."""
        if self.data:  # inherited from the front process of `run`
            return
        with suppress(OSError):  # a missing archive only costs time
            source = os.stat(_SOURCE)
            if not self._map(importer.cache_path(_SOURCE), source):
                self._installed_at = source.st_ctime_ns

    def update(self) -> None:
        """Replace an archive that `open` has rejected, if that is permitted.

        After an upgrade, this process does not know which modules the installed release needs.
        """
        with suppress(OSError):
            source, path = os.stat(_SOURCE), importer.cache_path(_SOURCE)
            if source.st_ctime_ns == self._installed_at and _may_replace(path, source):
                _replace(path, source)

    def _map(self, path: str, source: os.stat_result) -> bool:
        """Map the archive if it is trusted, complete and up to date."""
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            status = os.fstat(fd)
            end = os.pread(fd, 16, max(status.st_size - 16, 0))
            if end[8:] != _END or not _is_trusted(status, source):
                return False
            offset = int.from_bytes(end[:8])
            index = marshal.loads(os.pread(fd, status.st_size - offset, offset))  # noqa: S302
            roots, paths, digest, tag, entries, uncompiled = index
            if roots != (PACKAGE, STANDARD_LIBRARY) or digest != native.digest_status(paths):
                return False
            self.data = native.map_file(fd)
        except (EOFError, OverflowError, TypeError, ValueError):
            return False
        finally:
            os.close(fd)
        self._tag = tag
        self._entries = entries
        self.uncompiled = uncompiled
        importer.FINDER.find_archived = self._find
        return True

    def _find(self, name: str) -> BytecodeLoader | None:
        if name not in self._entries:
            return None
        path, offset = self._entries[name]
        return BytecodeLoader(name, path, self.data[offset:], self._tag)


ARCHIVE = Archive()


def _is_trusted(archive: os.stat_result, source: os.stat_result) -> bool:
    """Return whether every user who can write the archive can also write the sources."""
    shared = source.st_mode if archive.st_gid == source.st_gid else source.st_mode & 0o002
    return archive.st_uid in (0, source.st_uid) and not archive.st_mode & 0o022 & ~shared


def _may_replace(path: str, source: os.stat_result) -> bool:
    """Return whether this process can write an archive that is trusted."""
    return os.geteuid() in (0, source.st_uid) and os.access(os.path.dirname(path), os.W_OK)


def _replace(path: str, source: os.stat_result) -> None:
    """Write a new archive. Running masters keep the old one mapped."""
    directory, name = os.path.split(path)
    for entry in os.listdir(directory):
        if entry.startswith(f"{name}."):  # left by a killed writer; a running writer gives up
            os.unlink(f"{directory}/{entry}")
    temporary = f"{path}.{os.urandom(4).hex()}"
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(fd, "wb") as file:
            file.write(importer.expected_header(source) + marshal.dumps(compile("", "", "exec")))
            _write_modules(file)
            file.flush()
            os.fchmod(fd, source.st_mode & 0o644)  # whatever the umask is
            os.fsync(fd)
        os.rename(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise


def _write_modules(file: BinaryIO) -> None:
    """Append the bytecode, the index and the end of an archive to a file."""
    from lowsuper.linux.loading.module_files import find_modules  # not for the first spawn

    files = find_modules(PACKAGE, "lowsuper") | find_modules(STANDARD_LIBRARY)
    watched = {*files.values(), *map(os.path.dirname, files.values())}
    paths = os.fsencode("".join(f"{each}\0" for each in sorted(watched)))
    digest = native.digest_status(paths)  # first, so that any later change is noticed
    tag = os.urandom(PYC_HEADER_SIZE)
    entries = {}
    uncompiled = {}
    for name, path in files.items():
        if path.endswith(".py") and (data := importer.read_bytecode(path)):
            entries[name] = path, file.tell()
            file.write(tag + data[PYC_HEADER_SIZE:])
        else:
            uncompiled[name] = path
    index = (PACKAGE, STANDARD_LIBRARY), paths, digest, tag, entries, uncompiled
    file.write(marshal.dumps(index) + file.tell().to_bytes(8) + _END)
