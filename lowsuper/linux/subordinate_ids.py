"""The subordinate IDs of this user, which `linux.rootless` maps; see subuid(5)."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
lazy import pwd

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import proc

_KINDS = ("uid", "gid")
_NOBODY = 65534  # the highest ID that images commonly use
_USUAL_FIRST = 100000
_USUAL_COUNT = 65536
_ranges: dict[str, tuple[int, int]] = {}  # a namespace keeps its map when the files change


def find_range(kind: str) -> tuple[int, int]:
    """Return the first ID and the size of the user's first range of a kind, "uid" or "gid".

    Choosing another range would give the files in existing volumes to other users.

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


def describe_excess(subject: str, *kinds: str) -> str:
    """Return the error for an ID of one of these kinds that the namespace does not map."""
    return f"{subject} is out of range, because {_describe_shortest(kinds)}"


def describe_shortage() -> str:
    """Return a warning if a range is too short for the users of ordinary images, or ""."""
    if min(find_range(kind)[1] for kind in _KINDS) >= _NOBODY:
        return ""
    return _describe_shortest(_KINDS)


def _describe_shortest(kinds: Sequence[str]) -> str:
    count = min(find_range(kind)[1] for kind in kinds)
    files = " and ".join(f"/etc/sub{kind}" for kind in kinds if find_range(kind)[1] == count)
    return (
        f"this user's first range in {files} is too short, with {count} subordinate ID(s); "
        "as root, enlarge that range, since later ones are not used"
    )


def require_separate(kind: str, own: int) -> None:
    """Raise KernelError if the first range contains the user's own ID, which is root's inside."""
    first, count = find_range(kind)
    if first <= own < first + count:
        problem = "is too short: it has only" if count == 1 else "contains"
        advice = (
            f"this user's first range, {first}:{count}, {problem} the user's own {kind}; as root, "
            f"put a line with {_USUAL_COUNT} other IDs before it, since later ones are not used"
        )
        raise KernelError(f"/etc/sub{kind}", 0, "", advice)


def has_container_files(directory: str) -> bool:
    """Return whether an ordinary user needs `describe_deletion` to delete a directory."""
    with suppress(OSError):
        for parent, names, _ in os.walk(directory) if os.geteuid() else ():
            if any(os.lstat(f"{parent}/{each}").st_uid != os.geteuid() for each in names):
                return True
    return False


def describe_deletion(path: str) -> str:
    """Return a command with which the user can delete the files of containers."""
    quoted = path.replace("'", "'\\''")
    return f"unshare --map-auto --map-root-user rm -rf '{quoted}'"


def _find_name() -> str:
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
    ranges = {kind: list(_list_ranges(kind)) for kind in _KINDS}
    start = max(_USUAL_FIRST, *(x + y for each in ranges.values() for _, x, y in each), 0)
    options = (
        f"--add-sub{kind}s {start}-{start + _USUAL_COUNT - 1}"
        for kind, each in ranges.items()
        if not any(owner in (name, str(os.geteuid())) for owner, _, _ in each)
    )
    return " ".join(("usermod", *options, name))
