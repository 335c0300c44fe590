"""Find the modules that a master can need, and map them into memory; see `linux.pinning`."""

from __future__ import annotations

import marshal
import os
import sys
from _frozen_importlib import ModuleSpec
from _frozen_importlib_external import (
    EXTENSION_SUFFIXES,
    MAGIC_NUMBER,
    ExtensionFileLoader,
    PathFinder,
)

from lowsuper import importer
from lowsuper.core.base.errors import suppress
from lowsuper.importer import ARCHIVE_END, ARCHIVE_SOURCE, FINDER, PYC_HEADER_SIZE, BytecodeLoader
from lowsuper.linux import native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from types import CodeType, ModuleType

# tests/unit/project/test_pinning.py checks these lists against the code.
CLIENT_PACKAGES = ("client", "commands", "convert", "pytest_plugin", "pytest_remote")
"""The parts of lowsuper that a master never imports. All other parts are pinned."""

LIBRARY_MODULES = """
    _ast_unparse _bisect _blake2 _collections_abc _colorize _compat_pickle _contextvars _datetime
    _heapq _json _md5 _opcode _opcode_metadata _pickle _posixsubprocess _prctl _py_warnings _random
    _sha1 _sha2 _sha256 _sha3 _sha512 _socket _struct _sysconfig _typing _weakrefset _zoneinfo
    annotationlib array ast base64 binascii bisect calendar codeop collections contextlib copy
    copyreg cronsim dataclasses datetime difflib dis encodings encodings.ascii encodings.idna
    encodings.latin_1 encodings.punycode encodings.unicode_escape enum fcntl fnmatch functools glob
    grp hashlib heapq importlib importlib._abc inspect ipaddress json keyword linecache locale math
    opcode operator prctl pyexpat random re reprlib resource select selectors shlex shutil signal
    stringprep struct subprocess sysconfig termios textwrap threading token tokenize traceback types
    typing unicodedata warnings weakref xml xml.parsers yaml zlib zoneinfo
"""
"""The other modules to pin, for all supported Python versions. Missing ones are skipped.

A package includes its submodules, unless some of them are listed.
"""

_BUILD_VARIABLES = "_sysconfigdata"  # for zoneinfo; the rest of the name depends on the platform
_SUFFIXES = {".py", ".pyc", *EXTENSION_SUFFIXES}


class _MappedLoader(BytecodeLoader):
    """Loads a module from a mapping of the archive or of its .pyc file."""

    def __init__(self, name: str, path: str, header: bytes, data: memoryview, offset: int) -> None:
        self.name, self.path, self._header, self.offset = name, path, header, offset
        # Keep only the buffer, because a view needs five times as much memory.
        self.data = data.obj  # type: ignore[assignment]

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the module's code object, unless its file has been overwritten in place."""
        end = self.offset + PYC_HEADER_SIZE
        if self.data is not None and self.data[self.offset : end] != self._header:
            raise ImportError(f"the bytecode of {fullname} has been overwritten", name=fullname)
        return super().get_code(fullname)

    def exec_module(self, module: ModuleType) -> None:
        """Execute the module and release its pages."""
        mapping = self.data
        super().exec_module(module)
        if mapping is not None:
            del FINDER.pinned[self.name]
            native.release_pages(memoryview(mapping))


class _CopiedLoader(BytecodeLoader):
    """Loads a module from a copy of its source, if its bytecode is missing, stale or hash-based.

    A mapping would not do, because editors overwrite source files in place.
    """

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._status = os.stat(path)
        self._files = {path: importer.read_file(path)}
        cache = importer.cache_path(path)
        if os.access(cache, os.R_OK):
            self._files[cache] = importer.read_file(cache)  # the base class validates it

    def path_stats(self, path: str) -> Mapping[str, float]:
        """Return the status that the source had when it was copied."""
        return {"mtime": self._status.st_mtime, "size": self._status.st_size}

    def get_data(self, path: str) -> bytes:
        """Return the copy of the source or its bytecode cache."""
        if path not in self._files:
            raise FileNotFoundError(path)
        return self._files[path]

    def _cache_bytecode(self, source_path: str, cache_path: str, data: bytes) -> None:
        """Update the bytecode cache for the next start, if the same source is still installed."""
        try:
            if not FINDER.is_sealed and os.stat(source_path).st_ctime == self._status.st_ctime:
                super()._cache_bytecode(source_path, cache_path, data)  # type: ignore[misc]
        except OSError:
            return


class _OpenedLoader(ExtensionFileLoader):
    """Loads an extension module whose shared object is already open."""

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._module = super().create_module(ModuleSpec(name, self, origin=path))

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Return the module, which has not been executed yet."""
        return self._module


class _TolerantPathFinder(PathFinder):
    """The default finder, which still serves the modules that are not pinned."""

    @classmethod
    def find_spec(
        cls, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Treat a module as missing on EMFILE, so that libraries skip their optional imports."""
        try:
            return super().find_spec(fullname, path, target)
        except OSError:
            return None


def map_modules() -> None:
    """Give the finder every needed module that has not been imported yet."""
    importer.install()
    sys.meta_path[:] = [
        _TolerantPathFinder if each is PathFinder else each for each in sys.meta_path
    ]
    files = _find_modules()
    files.pop("lowsuper.archive", None)
    # Extension modules come last, because opening one can import other modules.
    for name in sorted(files, key=lambda name: files[name].endswith(".so")):
        if name not in sys.modules:
            _pin_module(name, files[name])
    native.release_pages(FINDER.archive)
    if FINDER.is_archive_stale and not sys.dont_write_bytecode and sys.pycache_prefix is None:
        with suppress(OSError):  # the installation may be read-only
            _replace_archive(path for path in files.values() if path.endswith(".py"))
    FINDER.offsets = {}


def _find_modules() -> dict[str, str]:
    """Return the file of each module to pin."""
    listed: dict[str, set[str]] = {"": set()}  # the listed members of each package
    for name in LIBRARY_MODULES.split():
        package, _, member = name.rpartition(".")
        listed.setdefault(package, set()).add(member)
    files: dict[str, str] = {}

    def search(directory: str, package: str) -> None:
        for member, path in _list_directory(directory, listed.get(package)):
            name = f"{package}.{member}" if package else member
            if name in files or (package == "lowsuper" and member in CLIENT_PACKAGES):
                continue
            # Extension modules in packages are optional accelerators, or are imported at startup.
            if not (package and path.endswith(".so")):
                files[name] = path
            if "/__init__." in path:
                search(path.rpartition("/")[0], name)

    search(importer.DIRECTORY, "lowsuper")
    for directory in sys.path:
        search(directory, "")
    return files


def _list_directory(directory: str, wanted: set[str] | None) -> Iterator[tuple[str, str]]:
    """Yield the name and file of each wanted module in a directory; None selects all of them."""
    try:
        entries = os.listdir(directory)
    except OSError:
        return
    for entry in sorted(entries):  # a package precedes NAME.py, which precedes NAME.pyc
        stem, dot, suffix = entry.partition(".")
        if wanted is None:
            if stem.startswith("__"):
                continue
        elif stem not in wanted and not stem.startswith(_BUILD_VARIABLES):
            continue
        if dot + suffix in _SUFFIXES:
            yield stem, f"{directory}/{entry}"
        elif not dot:
            for init in (f"{directory}/{stem}/__init__.py", f"{directory}/{stem}/__init__.pyc"):
                if os.access(init, os.F_OK):
                    yield stem, init


def _pin_module(name: str, path: str) -> None:
    loader: BytecodeLoader | ExtensionFileLoader | None
    try:
        if path.endswith(".so"):
            loader = _OpenedLoader(name, path)
        elif path.endswith(".pyc"):  # installed without its source, as in an appliance
            loader = _map_bytecode(name, path.removesuffix("c"), path, MAGIC_NUMBER)
        else:
            header = importer.expected_header(os.stat(path))
            if offset := FINDER.offsets.get(importer.archive_key(path, header)):
                loader = _MappedLoader(name, path, header, FINDER.archive, offset)
            elif loader := _map_bytecode(name, path, importer.cache_path(path), header):
                FINDER.is_archive_stale = True
            else:
                loader = _CopiedLoader(name, path)
    except (ImportError, OSError):
        return  # an ordinary import would fail too, and reports the error if the module is needed
    if loader is not None:
        FINDER.pinned[name] = loader


def _map_bytecode(name: str, path: str, compiled: str, header: bytes) -> _MappedLoader | None:
    """Map the .pyc file `compiled`; return None unless it exists and starts with `header`."""
    try:
        fd = os.open(compiled, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        found = os.read(fd, PYC_HEADER_SIZE)  # reading the mapping would make it resident
        if not found.startswith(header):
            return None
        return _MappedLoader(name, path, found, native.map_file(fd), 0)
    finally:
        os.close(fd)


def _replace_archive(sources: Iterable[str]) -> None:
    """Write an archive of the up-to-date .pyc files. Running masters keep the old one mapped."""
    status, path = os.stat(ARCHIVE_SOURCE), importer.cache_path(ARCHIVE_SOURCE)
    if os.geteuid() not in (0, status.st_uid):
        return  # nobody would trust it
    temporary = f"{path}.{os.urandom(4).hex()}"
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(fd, "wb") as file:
            file.write(importer.expected_header(status) + marshal.dumps(compile("", "", "exec")))
            offsets = {}
            for key, data in _read_bytecode(sources):
                offsets[key] = file.tell()
                file.write(data)
            file.write(marshal.dumps(offsets) + file.tell().to_bytes(8) + ARCHIVE_END)
            file.flush()
            os.fchmod(fd, status.st_mode & 0o644)  # whatever the umask is
            os.fsync(fd)
        os.rename(temporary, path)
    except OSError:
        os.unlink(temporary)


def _read_bytecode(sources: Iterable[str]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the archive key and the .pyc file of each source whose bytecode is up to date."""
    for source in sources:
        with suppress(FileNotFoundError, PermissionError):
            header = importer.expected_header(os.stat(source))
            data = importer.read_file(importer.cache_path(source))
            if data.startswith(header):
                yield importer.archive_key(source, header), data
