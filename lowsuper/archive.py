"""The bytecode of all modules in one file, which the build writes: `archive.py OUTPUT`.

The file has a header, the code of each module, and an index. As in a checked .pyc file (PEP 552),
the index has the hash of each source, because installers do not preserve file times. It also has
the hash of the code, so a damaged or outdated part is never used.
"""

from __future__ import annotations

import marshal
import mmap
import os
import sys
from collections.abc import Iterable
from errno import EFAULT
from importlib.util import MAGIC_NUMBER, source_hash
from time import time_ns

FILE_NAME = "modules.bin"
_HEADER_SIZE = 16  # magic number, offset of the index, hash of the index
_BLOCK_SIZE = 1 << 16  # more than most modules have
_MADV_POPULATE_READ = 22  # Linux 5.14

type _Entry = tuple[str, int, int, bytes, bytes]
"""The source's relative path, the start and end of the code, its hash, and the source's hash."""


class Archive:
    """A mapped archive. It provides the modules as they were installed when it was opened."""

    def __init__(self, package: str) -> None:
        """Map the archive in a package's directory.

        Raises:
            OSError: It cannot be read.
            ValueError: It is damaged, or for another version of Python.
        """
        self.package = package
        self._opened_at = time_ns()
        with open(f"{package}/{FILE_NAME}", "rb", buffering=0) as file:
            self._status = os.fstat(file.fileno())
            self._data = map_file(file.fileno())
        index = self._data[int.from_bytes(self._data[4:8]) :]
        if self._data[:4] != MAGIC_NUMBER or self._data[8:_HEADER_SIZE] != source_hash(index):
            raise ValueError("unusable archive")
        self.index: dict[str, _Entry] = marshal.loads(index)  # noqa: S302  # like a .pyc file
        self.is_complete = True  # no module has been dropped from the index
        self._checked: set[str] = set()

    def locate(self, name: str) -> str:
        """Return the path of a module's source."""
        return f"{self.package}/{self.index[name][0]}"

    def read(self, name: str) -> bytes:
        """Return a module's code, or b"" if it must come from its own file.

        The source is read only the first time, so later calls need no file.

        Raises:
            ImportError: The archive and the source have both been overwritten since then.
        """
        if name not in self.index:
            return b""
        code = self._read_code(name)
        if name in self._checked:
            if not code and not self._matches_source(name):
                raise ImportError(f"the bytecode of {name} has been overwritten", name=name)
        elif code and (self._matches_source(name) or self._has_changed_since_opening(name)):
            self._checked.add(name)
        else:
            code = b""
        if not code:
            del self.index[name]
            self.is_complete = False
        return code

    def is_intact(self, name: str) -> bool:
        """Return whether a module's code and source both have the recorded hashes."""
        return bool(self._read_code(name)) and self._matches_source(name)

    def accept(self, name: str) -> None:
        """Note that another process has found a module intact."""
        self._checked.add(name)

    def release_pages(self) -> None:
        """Remove the archive from the resident set, until it is read again."""
        release_pages(self._data)

    def _read_code(self, name: str) -> bytes:
        _, start, end, expected, _ = self.index[name]
        first_page = start - start % mmap.PAGESIZE
        try:
            self._data.madvise(_MADV_POPULATE_READ, first_page, end - first_page)
        except OSError as error:
            if error.errno == EFAULT:  # the file has been truncated; reading would raise SIGBUS
                return b""
        code = self._data[start:end]
        return code if source_hash(code) == expected else b""

    def _matches_source(self, name: str) -> bool:
        expected = self.index[name][4]
        try:
            return not expected or source_hash(read_file(self.locate(name))) == expected
        except OSError:
            return False

    def _has_changed_since_opening(self, name: str) -> bool:
        """Return whether a source that differs is too new to count for this process."""
        try:
            if not os.path.samestat(os.stat(f"{self.package}/{FILE_NAME}"), self._status):
                return True
            path = self.locate(name)
            while not os.path.exists(path):
                path = os.path.dirname(path)  # a removal changes the directory
            return self._opened_at <= os.stat(path).st_ctime_ns <= time_ns()
        except OSError:
            return True


def map_file(fd: int) -> mmap.mmap:
    """Map a whole file read-only. The descriptor may be closed."""
    return mmap.mmap(fd, 0, mmap.MAP_PRIVATE, mmap.PROT_READ, trackfd=False)


def release_pages(mapping: mmap.mmap) -> None:
    """Remove a mapping from the resident set, unless the process has locked its memory."""
    try:
        mapping.madvise(mmap.MADV_DONTNEED)
    except OSError:
        return


def read_file(path: str) -> bytes:
    """Return the contents of a regular file, with half the system calls of `open`."""
    fd = os.open(path, os.O_RDONLY)
    try:
        data = block = os.read(fd, _BLOCK_SIZE)
        while len(block) == _BLOCK_SIZE:
            block = os.read(fd, _BLOCK_SIZE)
            data += block
        return data
    finally:
        os.close(fd)


def pack(modules: Iterable[tuple[str, bytes, bytes | None]]) -> bytes:
    """Return an archive.

    Args:
        modules: The path of each source below the package, its marshaled code, and its text. That
            is None for an installation without sources.
    """
    body = bytearray()
    index: dict[str, _Entry] = {}
    for path, code, source in modules:
        name = f"lowsuper/{path}".removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        start = _HEADER_SIZE + len(body)
        body += code
        expected = b"" if source is None else source_hash(source)
        index[name] = path, start, start + len(code), source_hash(code), expected
    table = marshal.dumps(index)
    offset = _HEADER_SIZE + len(body)
    return MAGIC_NUMBER + offset.to_bytes(4) + source_hash(table) + body + table


def compile_package(package: str) -> bytes:
    """Return the archive of the sources in a directory."""
    modules = []
    for directory, _, names in os.walk(package):
        for path in (f"{directory}/{each}" for each in names if each.endswith(".py")):
            relative = os.path.relpath(path, package)
            source = read_file(path)
            code = compile(source, relative, "exec", dont_inherit=True, optimize=0)
            modules.append((relative, marshal.dumps(code), source))
    return pack(sorted(modules))


if __name__ == "__main__":
    with open(sys.argv[1], "wb") as output:
        output.write(compile_package(os.path.dirname(os.path.abspath(__file__))))
