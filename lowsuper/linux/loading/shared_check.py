"""Check the archive in two processes at once, for a start that has to wait for the result.

A child marks the intact modules in shared memory. It begins at the end of the list, and its parent
at the beginning. The parent checks whatever has no mark, so it never waits for the child.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from mmap import mmap

from lowsuper.linux import native
lazy from lowsuper.archive import Archive

_INTACT = 1
_TAKEN = 2  # by the parent


class SharedCheck:
    """The verdicts of a child on some modules of an archive."""

    def __init__(self, archive: Archive, names: Iterable[str]) -> None:
        """Start the child, which the caller's event loop reaps."""
        self._archive = archive
        self._places = {name: place for place, name in enumerate(names)}
        self._marks = mmap(-1, len(self._places) + 1)  # a mapping cannot be empty
        with suppress(OSError):
            if os.fork() == 0:
                try:
                    native.close_range(0)  # it must keep no lock or socket of its parent
                    self._mark()
                finally:
                    os._exit(0)

    def _mark(self) -> None:
        for name, place in reversed(self._places.items()):
            if self._marks[place] == _TAKEN:
                return
            if self._archive.is_intact(name):
                self._marks[place] = _INTACT

    def check(self, name: str) -> None:
        """Like `Archive.read`, but without a result."""
        place = self._places[name]
        if self._marks[place] == _INTACT:
            self._archive.accept(name)
        else:
            self._marks[place] = _TAKEN
            self._archive.read(name)
