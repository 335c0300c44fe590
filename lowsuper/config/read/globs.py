"""Decide which directories must be readable for a `for-glob`.

The `glob` module skips every directory that it cannot read. That is right for a sibling such as
lost+found, but not where it would silently drop a part of the configuration.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase

from lowsuper.config.read.requests import join_path
from lowsuper.core.base.record import Record


class NeededDirectory(Record):
    """A directory that must be searchable if it exists."""

    path: str
    is_listed: bool  # a wildcard applies to its entries, so it must be readable too
    advice: str = ""


def list_before_wildcard(prefix: str, pattern: str) -> Iterator[NeededDirectory]:
    """Yield the directories before the first wildcard.

    `prefix` is the directory at which the pattern starts, with a final slash, or "".
    """
    parts = _split(pattern)
    for directory in _walk(prefix, parts, parts):
        yield directory
        if directory.is_listed:
            return


def list_above_matches(prefix: str, pattern: str, lost: Iterable[str]) -> Iterator[NeededDirectory]:
    """Yield the directories that lead to the former matches of a pattern.

    `lost` holds the paths that the running configuration has, and that were not found again.
    """
    parts = _split(pattern)
    for path in sorted(each for each in lost if each.startswith(prefix)):
        names = _split(path.removeprefix(prefix))
        if len(names) == len(parts) and all(map(fnmatchcase, names, parts, strict=False)):
            advice = f"the running configuration uses {path}, so let the master read the directory"
            yield from (each.replace(advice=advice) for each in _walk(prefix, names, parts))


def _split(path: str) -> list[str]:
    """Return the components of a path. The first one of an absolute path is a slash."""
    names = [name for name in path.split("/") if name not in ("", ".")]
    return ["/", *names] if path.startswith("/") else names


def _walk(start: str, names: Sequence[str], parts: Sequence[str]) -> Iterator[NeededDirectory]:
    """Yield the directory of each of a path's `names`, which match a pattern's `parts`."""
    directory = start
    for name, part in zip(names, parts, strict=True):
        if name != "/":
            yield NeededDirectory(directory or ".", is_listed=any(char in part for char in "*?["))
        directory = join_path(directory, name)
