"""The subordinate IDs of this user, which `linux.rootless` maps; see subuid(5)."""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

_USUAL_FIRST = 100000
_USUAL_COUNT = 65536
_ranges: dict[str, tuple[int, int]] = {}  # a namespace keeps its map when the files change


def find_range(kind: str) -> tuple[int, int]:
    """Return the first ID and the size of the user's first range of a kind, "uid" or "gid".

    Raises:
        KernelError: The user has none.
    """
    if kind not in _ranges:
        names = str(os.geteuid()), _find_name()
        found = ((first, count) for name, first, count in _list_ranges(kind) if name in names)
        if (first := next(found, None)) is None:
            advice = f"without root, images need subordinate IDs; as root, run {_suggest()}"
            raise KernelError(f"/etc/sub{kind}", 0, "", advice)
        _ranges[kind] = first
    return _ranges[kind]


def to_host(uid: int) -> int:
    """Return the host's number for a user of an image, or raise KernelError."""
    return find_range("uid")[0] + uid - 1 if uid else os.geteuid()


def describe_excess(kind: str, subject: str) -> str:
    """Return the error for an ID that the namespace does not map."""
    return (
        f"{subject} is above this user's {find_range(kind)[1]} subordinate IDs; "
        "as root, enlarge the user's first range in /etc/subuid and /etc/subgid"
    )


def _find_name() -> str:
    import pwd  # slow to import

    with suppress(KeyError):
        return pwd.getpwuid(os.geteuid()).pw_name
    return str(os.geteuid())


def _list_ranges(kind: str) -> Iterator[tuple[str, int, int]]:
    for line in proc.read_optional(f"/etc/sub{kind}").splitlines():
        match line.strip().split(":"):
            case [name, first, count] if first.isdecimal() and count.isdecimal() and int(count):
                yield name, int(first), int(count)


def _suggest() -> str:
    """Return a command that gives the user the ranges that are missing, above all others."""
    name = _find_name()
    ranges = {kind: list(_list_ranges(kind)) for kind in ("uid", "gid")}
    start = max(_USUAL_FIRST, *(x + y for each in ranges.values() for _, x, y in each), 0)
    options = (
        f"--add-sub{kind}s {start}-{start + _USUAL_COUNT - 1}"
        for kind, each in ranges.items()
        if not any(owner in (name, str(os.geteuid())) for owner, _, _ in each)
    )
    return " ".join(("usermod", *options, name))
