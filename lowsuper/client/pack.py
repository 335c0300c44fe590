"""The program that writes the archive for `client.fetch`, while daemons may be changing the files.

Its text is sent to the daemons' machine, so it must use only the standard library.

A tar header states the size before the data. That size is not known for a file in /proc or one that
is being truncated, so each block of a file is a separate member with the same name.
"""

from __future__ import annotations

import io
import os
import stat
import sys
import tarfile
from contextlib import suppress
from errno import EFBIG

TOP = "top"  # the name of the fetched path in the archive
BLOCK_SIZE = 1 << 20
MAX_UNSIZED = 256 << 20  # bytes from a file that reports no size; some in /proc are almost endless


def _resolve(path: str) -> str:
    """Return a path without links, or unchanged if one of them cannot be followed."""
    try:
        return os.path.realpath(path)  # noqa: TID251  # lowsuper cannot be imported here
    except OSError, RecursionError:
        return path


class Packer:
    """Adds the directories, regular files and symbolic links of one tree to an archive."""

    def __init__(self, archive: tarfile.TarFile, top: str) -> None:
        self._archive = archive
        self._real_top = _resolve(top)
        self._linked: dict[tuple[int, int], str] = {}  # the first name of a file that has several

    def add(self, path: str, name: str) -> None:
        """Add a path under a name. A link is followed only at the top."""
        mode = os.stat(path, follow_symlinks=name == TOP).st_mode
        if stat.S_ISDIR(mode):
            self._add_directory(path, name)
        elif stat.S_ISLNK(mode):
            self._add_entry(name, tarfile.SYMTYPE, self._make_relative(os.readlink(path), name))
        elif stat.S_ISREG(mode):
            self._add_file(path, name)

    def _add_entry(self, name: str, kind: bytes, link: str = "") -> None:
        member = tarfile.TarInfo(name)
        member.type = kind
        member.linkname = link
        self._archive.addfile(member)

    def _add_directory(self, path: str, name: str) -> None:
        entries = sorted(os.listdir(path))
        self._add_entry(name, tarfile.DIRTYPE)
        for entry in entries:
            with suppress(FileNotFoundError, NotADirectoryError):  # it has vanished
                self.add(os.path.join(path, entry), f"{name}/{entry}")

    def _make_relative(self, link: str, name: str) -> str:
        """Rewrite an absolute link into the tree, so that it works in the copy."""
        if not os.path.isabs(link):
            return link
        target = _resolve(link)
        if os.path.commonpath([target, self._real_top]) != self._real_top:
            return link
        return os.path.relpath(target, os.path.dirname(self._real_top + name.removeprefix(TOP)))

    def _add_file(self, path: str, name: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)  # some files in /proc wait for data
        with open(fd, "rb") as file:
            status = os.fstat(fd)
            if status.st_nlink > 1:
                first = self._linked.setdefault((status.st_dev, status.st_ino), name)
                if first != name:
                    self._add_entry(name, tarfile.LNKTYPE, first)
                    return
            try:
                self._add_blocks(file, name, status)
            except OSError as error:
                raise OSError(error.errno, error.strerror, path) from None

    def _add_blocks(self, file: io.BufferedReader, name: str, status: os.stat_result) -> None:
        member = tarfile.TarInfo(name)
        member.mode = stat.S_IMODE(status.st_mode)
        remaining = status.st_size or MAX_UNSIZED  # a log may grow faster than it is read
        while remaining:
            block = file.read(min(remaining, BLOCK_SIZE)) or b""
            member.size = len(block)
            self._archive.addfile(member, io.BytesIO(block))
            if len(block) < BLOCK_SIZE:
                return
            remaining -= len(block)
        if not status.st_size:
            raise OSError(EFBIG, os.strerror(EFBIG))


def main(path: str) -> None:
    """Write the archive to standard output. The status is EX_NOINPUT if the path is missing."""
    try:
        with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as archive:
            Packer(archive, path).add(path, TOP)
    except FileNotFoundError, NotADirectoryError:
        sys.exit(os.EX_NOINPUT)
    except PermissionError as error:
        sys.stderr.write(f"{error}\n")
        sys.exit(os.EX_NOPERM)
    except OSError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1])
