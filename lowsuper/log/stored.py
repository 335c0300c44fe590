"""List and read all that is stored of a log, whether lowsuper or logrotate(8) has rotated it.

There can be more files than descriptors, so a file is opened for a read, and found by its ID if a
rotation has moved it; see `positions`.
"""

# For a search, the master only lists the parts of a log. The client selects the lines with
# `log.search`, and reads the files itself if it can.

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from errno import ENOENT
from itertools import count
from stat import S_ISREG

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.output_text import split_stamp
from lowsuper.linux.files import closing_fd
from lowsuper.linux.native import WITHOUT_LINKS, openat2
from lowsuper.log.backups import LogFile, locate_target
from lowsuper.log.positions import identify
from lowsuper.log.search import Part
lazy from lowsuper.log.master import format_rfc3339
lazy from lowsuper.log.positions import Position
lazy from lowsuper.log.streams import find_ring_range, read_ring_range

type Gap = dict[str, str]
"""Output that cannot be read, with the fields of `older` in lowsuper-control(7)."""

_BACKUP_SUFFIX = re.compile(
    r"(?:\.(?P<number>\d{1,3})|[.-]\d{4}-?\d\d-?\d\d[\d_-]*)"  # a date, or a Unix time
    r"(?P<compression>\.(?:gz|bz2|xz|zst|lz4|lzma|lzo|zip|Z))?"
)


class StoredFiles:
    """A log file and its backups."""

    def __init__(self, path: str, open_path: Callable[[str], int], backup: str = "") -> None:
        """`open_path` raises KernelError. `backup` is the name of a further one beside the log."""
        self._path = path
        self._open_path = open_path
        self._backup = backup
        self._paths: dict[str, str] = {}  # by ID, as last seen

    def list_parts(self) -> tuple[list[Part], list[Gap]]:
        """Return the files, oldest first, and what is missing from them.

        Raises:
            KernelError: The log exists, but cannot be read.
        """
        parts: list[Part] = []
        gaps: list[Gap] = []
        deleted: Gap = {}
        newer_start = 0
        newer_stamp = ""
        self._paths = {}
        for path, file in self._open_all(gaps):
            part = Part(identify(file.fd), 0, file.status.st_size)
            if part.id in self._paths:
                continue  # a rotation has moved it meanwhile
            self._paths[part.id] = path
            parts.append(part)
            if newer_start > file.find_end() and not deleted:
                deleted = _describe_deletion(newer_stamp)
            newer_start = file.find_start() or 0
            newer_stamp = split_stamp(os.pread(file.fd, 32, 0).decode("latin-1"))[0]
        if newer_start and not deleted:
            deleted = _describe_deletion(newer_stamp)
        newest_gap = max(gaps, key=lambda each: each["until"], default={})
        return parts[::-1], [*filter(None, (newest_gap, deleted))]

    def find_end(self) -> Position | None:
        """Return the position of the next output, or None if the log cannot be opened."""
        with suppress(KernelError), closing_fd(self._open_path(self._path)) as fd:
            return identify(fd), os.fstat(fd).st_size
        return None

    def _open_all(self, gaps: list[Gap]) -> Iterator[tuple[str, LogFile]]:
        """Yield each file while it is open, newest first. Add the unreadable ones to `gaps`."""
        for path in self._list_paths(gaps):
            try:
                file = LogFile(self._open_path(path), 0)
            except KernelError as error:
                if error.errno != ENOENT and path == self._path:
                    raise
                if error.errno != ENOENT:
                    gaps += _describe_unread(path, "unreadable")
                continue
            with closing(file):
                yield path, file

    def _list_paths(self, gaps: list[Gap]) -> Iterator[str]:
        """Yield the possible paths, newest first. Add the compressed files to `gaps`."""
        yield self._path
        target = locate_target(self._path)
        directory, name = os.path.split(target)
        names = []
        with suppress(OSError):  # the numbered files can be found without the right to list them
            names = [each for each in os.listdir(directory) if each.startswith(name)]
        last_number = 1
        dated = [os.path.join(directory, self._backup)] if self._backup else []
        for each in sorted(names, reverse=True):
            match = _BACKUP_SUFFIX.fullmatch(each, len(name))
            if match and match["compression"]:
                gaps += _describe_unread(os.path.join(directory, each), "compressed")
            elif match and match["number"]:
                last_number = max(last_number, int(match["number"]))
            elif match:
                dated.append(os.path.join(directory, each))
        are_dated_newer = bool(dated) and _find_mtime(dated[0]) > _find_mtime(f"{target}.1")
        yield from dated if are_dated_newer else ()
        # A rotation only raises a file's number, so this order misses none.
        for number in count():
            if os.path.lexists(f"{target}.{number}"):
                last_number = max(last_number, number)
                yield f"{target}.{number}"
            elif number > last_number + 1:
                break
        yield from () if are_dated_newer else dated

    def read(self, part: str, offsets: Sequence[int], size: int) -> list[bytes]:
        """Return the bytes at some offsets of a file, or none if it is gone; see `Reader`."""
        file = self.open_part(part)
        if file is None:
            return [b""] * len(offsets)
        with closing(file):
            return [os.pread(file.fd, size, offset) for offset in offsets]

    def open_part(self, part: str) -> LogFile | None:
        """Return the file with an ID, if it still exists. The caller closes it."""
        if file := self._open(part):
            return file
        self.list_parts()
        return self._open(part)

    def _open(self, part: str) -> LogFile | None:
        if part not in self._paths:
            return None
        try:
            file = LogFile(self._open_path(self._paths[part]), 0)
        except KernelError:
            return None
        if identify(file.fd) == part:
            return file
        file.close()
        return None


class StoredRing:
    """A ring buffer, with the methods of `StoredFiles`."""

    def __init__(self, open_ring: Callable[[], tuple[int, int]]) -> None:
        """`open_ring` returns a new descriptor, and the offset of the buffer in it."""
        self._open_ring = open_ring

    def list_parts(self) -> tuple[list[Part], list[Gap]]:
        """Return the intact range of the buffer, whose start shows what it has lost."""
        fd, offset = self._open_ring()
        with closing_fd(fd):
            return [Part(identify(fd, offset), *find_ring_range(fd, offset))], []

    def find_end(self) -> Position | None:
        """Return the position of the next output."""
        (part,), _ = self.list_parts()
        return part.id, part.end

    def read(self, part: str, offsets: Sequence[int], size: int) -> list[bytes]:
        """Return the bytes at some offsets, without the beginning if that is overwritten."""
        fd, ring = self._open_ring()
        with closing_fd(fd):
            total = find_ring_range(fd, ring)[1] if identify(fd, ring) == part else 0
            return [read_ring_range(fd, x, min(x + size, total), ring) for x in offsets]


def open_regular(path: str, root: str = "") -> int:
    """Open a regular file for reading. After the prefix `root`, its path must have no link.

    Raises:
        KernelError: The file cannot be opened, or is of another type.
    """
    try:
        with closing_fd(os.open(f"{root}/", os.O_PATH)) as root_fd:
            name = path.removeprefix(root).lstrip("/")
            handle = openat2(root_fd, name, os.O_PATH | os.O_CLOEXEC, resolve=WITHOUT_LINKS)
        with closing_fd(handle):
            if S_ISREG(os.fstat(handle).st_mode):  # opening a device could have an effect
                return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY)
    except OSError as error:
        raise KernelError("log", error.errno or 0, path) from None
    raise KernelError("log", 0, path, "it is not a regular file")


def _find_mtime(path: str) -> int:
    try:
        return os.lstat(path).st_mtime_ns
    except OSError:
        return 0


def _describe_unread(path: str, reason: str) -> list[Gap]:
    written_at = _find_mtime(path)
    if not written_at:
        return []  # it has just been renamed
    return [{"reason": reason, "file": path, "until": format_rfc3339(written_at)}]


def _describe_deletion(until: str) -> Gap:
    return {"reason": "deleted", "until": until} if until else {"reason": "deleted"}
