"""Keep the results of this and earlier builds, above all the SSH key, out of an image."""

from __future__ import annotations

import stat
from pathlib import Path

from emulator import ROOTS
from image import BuildError, report
lazy from image import Archive

KEYS = ("key", "key.openssh")
"""The private key that logs in as root on every device, in two formats."""

NAMES = (
    *KEYS,
    *("kernel", "initrd", "root", "root.sha256", "architecture"),
    *(*ROOTS, "data", "console", "ssh_config"),
)
"""The files that `build` and `run` write to an output directory."""


class Outputs:
    """The output directory of a build, and `staging`, in which the build writes its files."""

    def __init__(self, directory: Path, staging: Path) -> None:
        self._directory = directory.resolve()
        self._staging = staging.resolve()

    def leaves_out(self, path: Path) -> bool:
        """Return whether a tree of --add must omit one of its entries, and say so."""
        if path == self._staging:
            return True
        if not stat.S_ISREG(path.lstat().st_mode):
            return False
        is_earlier = path.name in NAMES and all((path.parent / x).is_file() for x in KEYS)
        is_copy = any(_is_equal(path, self._directory / name) for name in KEYS)
        if not (is_earlier or is_copy or self._is_own(path)):
            return False
        report(f"appliance: leaving out {path}, which belongs to a build")
        return True

    def refuse(self, source: Path) -> None:
        """Raise BuildError if an argument of --add is a file that this build replaces or uses."""
        if source.is_file() and self._is_own(source.resolve()):
            raise BuildError(f"--add {source}: an image must not contain its own output")

    def check(self, archive: Archive) -> None:
        """Raise BuildError if the private key has got into an image in any other way."""
        keys = [(self._directory / name).read_bytes() for name in KEYS]
        for name, entry in archive.entries.items():
            if entry.data in keys:
                raise BuildError(f"/{name} is the private SSH key of root; do not add it")

    def _is_own(self, path: Path) -> bool:
        return path.parent == self._directory and path.name in NAMES


def _is_equal(path: Path, key: Path) -> bool:
    is_same_size = key.is_file() and key.stat().st_size == path.stat().st_size
    return is_same_size and key.read_bytes() == path.read_bytes()
