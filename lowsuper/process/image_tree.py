"""Predict from the host which files a daemon will see in its image, and which mounts will fail.

This follows `process.private_mounts` and csrc/helper/start/mounts.c. It reports only certain
failures, so it accepts any path in a file system that lowsuper creates for the daemon.
"""

from __future__ import annotations

import os
import stat
from errno import EISDIR, ELOOP, ENOTDIR, EROFS

from lowsuper.core.spec.protection import hides, is_below
from lowsuper.linux.safepath import canonical_path
from lowsuper.process.namespaces import resolve_links

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.spec.values import BindMount

_STANDARD = ("/dev", "/proc", "/sys", "/etc/hosts", "/etc/resolv.conf")
_MAGIC_LINKS = ("/dev/stdout", "/dev/stderr")


class ImageTree:
    """A model of an image with a daemon's mounts. `errors` has the errno of each failing target."""

    def __init__(self, daemon: DaemonSpec, daemons: Sequence[DaemonSpec]) -> None:
        """Attach the mounts of `daemon`, which is one of the configuration's `daemons`."""
        self._daemon, self._daemons = daemon, daemons
        self._mounts: list[BindMount] = []  # with canonical paths, the topmost first
        self.errors: dict[str, int] = {}
        binds = (each.replace(source=canonical_path(each.source)) for each in daemon.mounts)
        for bind in sorted(binds, key=lambda each: os.path.normpath(each.target).count("/")):
            if target := self._resolve(bind.target):
                if errno := self._try_mount(bind, target):
                    self.errors[bind.target] = errno
                self._mounts.insert(0, bind.replace(target=target))

    def host_path(self, path: str) -> str:
        """Return the host's name for one of the daemon's absolute paths, or "" if it is unknown."""
        path = self._resolve(path)
        return path and self._locate(path)

    def _resolve(self, path: str) -> str:
        try:
            return resolve_links(path, self._locate)
        except OSError:
            return ""

    def _find_mount(self, path: str) -> BindMount | None:
        return next((each for each in self._mounts if is_below(path, [each.target])), None)

    def _is_private(self, path: str) -> bool:
        return is_below(path, _STANDARD) or hides(self._daemon, path)

    def _locate(self, path: str) -> str:
        bind = self._find_mount(path)
        if self._is_private(path) and not (bind and self._is_private(bind.target)):
            return ""
        return bind.source + path[len(bind.target) :] if bind else f"{self._daemon.root}{path}"

    def _try_mount(self, bind: BindMount, target: str) -> int:
        """Return the error of a mount on the canonical path `target`, or 0."""
        path, parent = self._locate(target), self._find_mount(target)
        if not path:
            is_after_links = os.path.dirname(bind.target) != "/"
            return ELOOP if is_after_links and target in _MAGIC_LINKS else 0
        try:
            is_directory = stat.S_ISDIR(os.stat(path).st_mode)
        except FileNotFoundError:
            # A file can be mounted on a dangling link, without a new mount point.
            is_read_only = parent and parent.read_only and target == os.path.normpath(bind.target)
            return EROFS if is_read_only and not self._may_appear(path) else 0
        except OSError as error:
            return ENOTDIR if error.errno == ENOTDIR else 0
        if not os.path.exists(bind.source) or os.path.isdir(bind.source) == is_directory:
            return 0
        return EISDIR if is_directory else ENOTDIR

    def _may_appear(self, path: str) -> bool:
        """Return whether a volume or a writable mount may create a missing host path."""
        mounts = (x for each in self._daemons for x in each.mounts)
        sources = (canonical_path(x.source) for x in mounts if x.is_volume or not x.read_only)
        return any(is_below(path, [each]) or is_below(each, [path]) for each in sources)
