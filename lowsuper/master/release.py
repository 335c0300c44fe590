"""Keeps lazy imports working while another release is installed over the running one.

pip replaces the modules of the running release, but an open file stays readable. The modules are
therefore also packed into an archive that the master holds open. `provision.sh install` uses a
separate directory for each release and does not need the archive.
"""

from __future__ import annotations

import gc
import os
import sys
from zipimport import zipimporter  # already loaded by the interpreter

import lowsuper

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

ARCHIVE = "release.zip"
"""The module archive in the package directory. CMake builds it, except for editable installs."""


class ReleaseArchiveFinder:
    """An import finder that uses the release's archive once the installed package is replaced."""

    def __init__(self, package: str, archive_fd: int) -> None:
        """Take the package directory and the archive's descriptor, which is never closed."""
        self._init_path = f"{package}/__init__.py"
        self._file_identity = _identify(self._init_path)
        # Not /proc/self: forked workers also import modules, and have closed the descriptor.
        self._archive = f"/proc/{os.getpid()}/fd/{archive_fd}"

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a lowsuper module in the archive, or return None to use the normal import."""
        if not name.startswith("lowsuper.") or _identify(self._init_path) == self._file_identity:
            return None
        directory = name.rpartition(".")[0].replace(".", "/")
        return zipimporter(f"{self._archive}/{directory}").find_spec(name)


def _identify(path: str) -> tuple[int, int, int] | None:
    try:
        info = os.stat(path)
    except OSError:
        return None
    return info.st_dev, info.st_ino, info.st_mtime_ns


def finish_startup() -> None:
    """Freeze the objects created during startup, and open this release's module archive."""
    gc.freeze()  # startup objects are permanent, so the collector can skip them
    if not sys.path:
        return  # in a jail, all required modules were preloaded
    package = os.path.dirname(os.path.abspath(lowsuper.__file__))
    try:
        archive_fd = os.open(f"{package}/{ARCHIVE}", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return
    sys.meta_path.insert(0, ReleaseArchiveFinder(package, archive_fd))
