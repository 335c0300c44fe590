"""An import hook that finds lowsuper's modules about twice as fast as the default finder.

A master imports about a hundred modules at startup. For each one, the default finder lists
directories and tries every file suffix. This finder checks only the source file and its bytecode
cache, which it validates according to PEP 3147 and PEP 552. In any unexpected case it falls back to
the default finder.
"""

from __future__ import annotations

import sys
from _frozen_importlib import ModuleSpec
from _frozen_importlib_external import MAGIC_NUMBER, SourceFileLoader, cache_from_source
from _imp import _fix_co_filename  # type: ignore[attr-defined]
from marshal import loads
from posix import O_CLOEXEC, O_RDONLY, close, read, stat
from posix import open as open_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType, ModuleType
else:
    ModuleType = type(sys)  # importing `types` would take longer than loading this module

PREFIX = "lowsuper."
PYC_HEADER_SIZE = 16  # .pyc header: magic number, flags, source mtime and source size
READ_SIZE = 65536
UINT32_MASK = 0xFFFFFFFF  # the header stores only the low 32 bits of mtime and size


class BytecodeLoader(SourceFileLoader):
    """Loads a module from bytecode that the finder has already read and validated."""

    data: bytes | None = None  # contents of the .pyc file

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Create a module with its attributes preset, which is faster than importlib's way."""
        module = ModuleType(spec.name)
        package = spec.submodule_search_locations
        attributes = {
            "__loader__": self,
            "__package__": spec.parent,
            "__file__": spec.origin,
            "__cached__": spec.cached,
        }
        module.__dict__.update(
            attributes if package is None else attributes | {"__path__": package}
        )
        return module

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the module's code object; the first call uses the preloaded bytecode."""
        if self.data is None:
            return super().get_code(fullname)
        code: CodeType = loads(memoryview(self.data)[PYC_HEADER_SIZE:])  # noqa: S302  # a .pyc file
        self.data = None
        _fix_co_filename(code, self.path)  # the file may have moved since it was compiled
        return code


class BytecodeFinder:
    """Meta path finder for lowsuper modules that have an up-to-date bytecode cache."""

    def __init__(self, directory: str, suffix: str) -> None:
        """Store the name of the cache directory and the suffix of bytecode files."""
        self._directory, self._suffix = directory, suffix

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the module's spec, or None to defer to the next finder."""
        if not path or not name.startswith(PREFIX):
            return None
        parent, basename = path[0], name.rpartition(".")[2]
        package = None
        source = f"{parent}/{basename}.py"
        try:
            source_stat = stat(source)
        except OSError:
            package, basename = [f"{parent}/{basename}"], "__init__"
            parent = package[0]
            source = f"{parent}/__init__.py"
            try:
                source_stat = stat(source)
            except OSError:
                return None
        compiled = f"{parent}/{self._directory}/{basename}{self._suffix}"
        data = _read(compiled)
        mtime, size = int(source_stat.st_mtime) & UINT32_MASK, source_stat.st_size & UINT32_MASK
        header = MAGIC_NUMBER + bytes(4) + mtime.to_bytes(4, "little") + size.to_bytes(4, "little")
        if data is None or not data.startswith(header):
            return None
        loader = BytecodeLoader(name, source)
        loader.data = data
        spec = ModuleSpec(name, loader, origin=source)
        spec.submodule_search_locations = package
        spec.cached = compiled
        spec.has_location = True
        return spec


def _read(path: str) -> bytes | None:
    """Return the contents of a file, or None if it cannot be read."""
    try:
        fd = open_file(path, O_RDONLY | O_CLOEXEC)
    except OSError:
        return None
    try:
        data = b""
        while chunk := read(fd, READ_SIZE):  # cheaper than building a stat result for the size
            data += chunk
    except OSError:
        return None
    finally:
        close(fd)
    return data


def install() -> None:
    """Add the finder to sys.meta_path, unless bytecode is cached outside __pycache__."""
    directory, _, name = cache_from_source("x.py").rpartition("/")
    if directory == "__pycache__" and not any(
        isinstance(each, BytecodeFinder) for each in sys.meta_path
    ):
        sys.meta_path.insert(0, BytecodeFinder(directory, name.removeprefix("x")))
