"""Resolve a path by names, for callers that decide themselves where a link is or may be read."""

from __future__ import annotations

import os
from errno import ELOOP
lazy from collections.abc import Iterator

MAX_LINKS = 40  # in one path; see path_resolution(7)


class PathWalk:
    """Yields the absolute path of each component. Call `follow` if that one is a symbolic link."""

    def __init__(self, path: str, directory: str = "/") -> None:
        """Begin in `directory`, which has no links, even if `path` begins with a slash."""
        self.directory = directory  # the parent of the current component; at the end, the result
        self.name = ""  # of the current component
        self.rest = path.split("/")[::-1]  # the following names, the next one last
        self._path = path
        self._links = 0
        self._position = directory

    def __iter__(self) -> Iterator[str]:
        while self.rest:
            self.name = self.rest.pop()
            self._position = os.path.normpath(os.path.join(self.directory, self.name))
            yield self._position
            self.directory = self._position

    def follow(self, target: str) -> None:
        """Continue with the target of the current component, or raise OSError for a loop."""
        self._links += 1
        if self._links > MAX_LINKS:
            raise OSError(ELOOP, os.strerror(ELOOP), self._path)
        self.rest += target.split("/")[::-1]
        self._position = "/" if target.startswith("/") else self.directory

    def join_rest(self) -> str:
        """Return the path of the current component, with the following names unresolved."""
        return os.path.join(self._position, *reversed(self.rest))
