"""Mark and collect the file descriptors that must stay open across a re-exec."""

from __future__ import annotations

import os
from collections.abc import Iterable

_SCALARS = frozenset((str, int, bool, type(None)))  # most of a state; they are skipped first


class InheritedFd(int):
    """A descriptor in the saved state that stays open across a re-exec; -1 means none."""

    __slots__ = ()


def find_inherited_fds(value: object) -> list[int]:
    """Return every `InheritedFd` found in nested dictionaries, lists and tuples."""
    found: list[int] = []
    pending = [value]
    while pending:
        part = pending.pop()
        if type(part) in _SCALARS:
            continue
        if isinstance(part, InheritedFd):
            if part >= 0:
                found.append(int(part))
        elif isinstance(part, dict):
            pending += part.values()
        elif isinstance(part, (list, tuple)):
            pending += part
    return found


def set_inheritable(fds: Iterable[int], *, inheritable: bool) -> None:
    """Set whether the descriptors stay open across the next execve(2)."""
    for fd in fds:
        os.set_inheritable(fd, inheritable)
