"""Pin the modules that a master may still import, so that no later import needs a file.

A master can lose access to its modules in four ways: another release is installed over them, it
enters a jail, it changes its user, or it runs out of descriptors. `pin_modules` therefore maps
their bytecode into memory without executing it. A mapping needs no descriptor, survives fork(2)
and the removal of the file, and uses no memory beyond the page cache until the module is imported.

If possible, one mapping of the bytecode archive serves all modules; see `lowsuper.archive`.
"""

from __future__ import annotations

import os
from marshal import loads

from lowsuper.core.base.errors import suppress
from lowsuper.importer import ARCHIVE_END, ARCHIVE_SOURCE, FINDER, cache_path
from lowsuper.linux import native


def open_archive() -> None:
    """Let the finder use the bytecode archive, if only root or the sources' owner can write it."""
    with suppress(OSError, EOFError, TypeError, ValueError):  # a missing archive only costs time
        owner = os.stat(ARCHIVE_SOURCE).st_uid
        fd = os.open(cache_path(ARCHIVE_SOURCE), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            status = os.fstat(fd)
            end = os.pread(fd, 16, status.st_size - 16)
            if (
                status.st_uid in (0, owner)
                and not status.st_mode & 0o022
                and end[8:] == ARCHIVE_END
            ):
                archive = native.map_file(fd)
                FINDER.offsets = loads(archive[int.from_bytes(end[:8]) :])  # noqa: S302
                FINDER.archive, FINDER.is_archive_stale = archive, False
        finally:
            os.close(fd)


class _Pinner:
    """Pins the modules once. Until then, it can hold the descriptor that this requires."""

    def __init__(self) -> None:
        self._is_done = False
        self._reserved_fd = -1

    def reserve(self) -> None:
        """Prepare to pin the modules early if an import finds no free descriptor.

        This lets a master start its first daemons before it calls `pin_modules`.
        """
        if not self._is_done and self._reserved_fd < 0:
            self._reserved_fd = native.move_high(os.eventfd(0))
            FINDER.before_search = self._pin_if_exhausted

    def _pin_if_exhausted(self) -> None:
        try:
            os.close(os.dup(self._reserved_fd))
        except OSError:
            self.pin()

    def pin(self) -> None:
        """Pin every module that a master may need and has not imported. Later calls do nothing."""
        if self._is_done:
            return
        self._is_done, FINDER.before_search = True, None
        if self._reserved_fd >= 0:
            os.close(self._reserved_fd)
        from lowsuper.linux.module_files import map_modules  # not needed for the first spawn

        map_modules()


_pinner = _Pinner()
reserve_descriptor, pin_modules = _pinner.reserve, _pinner.pin
