"""The paths that `private_tmp`, `private_devices` and `protect_home` hide from a daemon."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.spec.model import DaemonSpec

TMP_DIRECTORIES = ("/tmp", "/var/tmp")  # noqa: S108
HOMES = ("/home", "/root", "/run/user")
_SHARED_MEMORY = ("/dev/shm",)  # noqa: S108


def is_below(path: str, directories: Iterable[str]) -> bool:
    """Return whether an absolute path is one of the directories or inside one."""
    return any(f"{path}/".startswith(f"{each.rstrip('/')}/") for each in directories)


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
