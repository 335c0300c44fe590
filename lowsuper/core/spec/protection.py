"""The paths that `private_tmp`, `private_devices` and `protect_home` hide from a daemon."""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.spec.values import normalize_path
lazy from lowsuper.core.spec.model import DaemonSpec

TMP_DIRECTORIES = ("/tmp", "/var/tmp")  # noqa: S108
HOMES = ("/home", "/root", "/run/user")
_SHARED_MEMORY = ("/dev/shm",)  # noqa: S108


def is_below(path: str, directories: Iterable[str]) -> bool:
    """Return whether a path is one of the directories or inside one, disregarding links."""
    return as_prefix(path).startswith(tuple(map(as_prefix, directories)))


def as_prefix(path: str) -> str:
    """Return a path without "." and "..", in which each name is followed by one slash."""
    from_root = normalize_path("/", path).rstrip("/")
    return f"{from_root}/" if path.startswith("/") else f".{from_root}/"


def hides(spec: DaemonSpec, path: str) -> bool:
    """Return whether a private file system covers a path, disregarding `mounts`."""
    return (
        (spec.private_tmp and is_below(path, TMP_DIRECTORIES))
        or (spec.protect_home in ("true", "tmpfs") and is_below(path, HOMES))
        or (
            spec.private_devices
            and is_below(path, ("/dev",))
            and not is_below(path, _SHARED_MEMORY)
        )
    )
