"""Converts the bind, read-only and writable paths of systemd.exec(5) to `mounts`.

ReadWritePaths and ReadOnlyPaths only change the access to what the service already sees. A bind
mount instead exposes the host's files, so it must not cover a protection or another bind mount.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

from lowsuper.convert import harm
from lowsuper.convert.quoting import mkdirs_hook, quote_hook_path
from lowsuper.linux.paths.safepath import canonical_path
lazy from lowsuper.convert.model import DaemonSection
lazy from lowsuper.convert.systemd.unit import Unit

_HOMES = ("/home", "/root", "/run/user")
_TEMPORARY = ("/tmp", "/var/tmp")  # noqa: S108  # nothing is created there
_SHARED_DEVICES = ("/dev/shm", "/dev/mqueue", "/dev/hugepages")  # noqa: S108
_SYSTEM = ("/usr", "/boot", "/efi")
_UNENFORCED = ("InaccessiblePaths", "InaccessibleDirectories", "TemporaryFileSystem")
"""Keys that may hide a home directory."""
_READ_ONLY = {"true": _SYSTEM, "full": (*_SYSTEM, "/etc"), "strict": ("/",)}


def apply(unit: Unit, writable: list[str]) -> None:
    """Set `mounts`, after the protections. `writable` lists the directories of the service."""
    daemon = unit.daemon
    root = unit.text("RootDirectory").rstrip("/")
    writable = [*writable, *_list_unprotected_homes(unit)]
    mounts = {path: f"{path}:{path}" for path in writable}
    binds: dict[str, str] = {}  # target -> source
    for key in ("BindPaths", "BindReadOnlyPaths"):
        for word, source, target in _read_paths(unit, key):
            is_covered = daemon.get("protect_home") == "true" and _find_parent(target, _HOMES)
            if not is_covered and _is_mounted(unit, key, word, source):
                mounts[target] = _format_mount(key, source, target)
                binds[target] = source
                _create_mount_point(unit, source, root + target)
    for key in ("ReadWritePaths", "ReadOnlyPaths"):
        for word, _, path in _read_paths(unit, key):
            target = path if "+" in word[:2] else path.removeprefix(root) or "/"
            parent = _find_parent(target, binds)
            if not parent and _is_settled(daemon, key, word, target, writable):
                continue
            source = binds[parent] + target.removeprefix(parent) if parent else root + target
            if not mounts.get(target, "").endswith(":ro") and _is_mounted(unit, key, word, source):
                mounts[target] = _format_mount(key, source, target)
    for target in sorted(mounts, key=canonical_path):  # parents first
        daemon.set("mounts", mounts[target])


def _format_mount(key: str, source: str, target: str) -> str:
    """Return the value of `mounts` for a path in one of systemd's keys."""
    if "ReadOnly" in key:
        return f"{source}:{target}:ro"
    return f"{source}:{target}"


def _read_paths(unit: Unit, key: str) -> Iterator[tuple[str, str, str]]:
    """Yield each entry of a key with its source and target."""
    for word in unit.words(key):
        source, *rest = word.lstrip("-+").split(":")
        if ";" in word or rest[1:] not in ([], ["rbind"]) or (rest and "Bind" not in key):
            unit.daemon.comment_on(key, word, harm.PATH_NOT_MOUNTED)
        else:
            yield word, source, os.path.normpath(rest[0] if rest else source)


def is_hidden(daemon: DaemonSection, path: str) -> bool:
    """Return whether a protection replaces the host's files at a path."""
    path = canonical_path(path)
    has_private_devices = daemon.get("private_devices") and not _find_parent(path, _SHARED_DEVICES)
    return bool(
        (daemon.get("private_tmp") and _find_parent(path, _TEMPORARY))
        or (has_private_devices and _find_parent(path, ("/dev",)))
        or (daemon.get("protect_home") in ("true", "tmpfs") and _find_parent(path, _list_homes()))
    )


def _list_unprotected_homes(unit: Unit) -> list[str]:
    """Return what ProtectSystem leaves to ProtectHome, but not /run/user, which can vanish."""
    if unit.daemon.get("protect_system") != "strict" or unit.daemon.get("protect_home"):
        return []
    if unit.raw("RootDirectory") or any(each.key in _UNENFORCED for each in unit.settings):
        return []
    return [each for each in _list_homes()[:2] if os.path.isdir(each)]


def _list_homes() -> list[str]:
    return [*map(canonical_path, _HOMES)]


def _find_parent(path: str, directories: Iterable[str]) -> str:
    """Return the deepest of the directories that is or contains a path, or ""."""
    return max((each for each in directories if f"{path}/".startswith(f"{each}/")), default="")


def _is_settled(daemon: DaemonSection, key: str, word: str, path: str, writable: list[str]) -> bool:
    """Return whether an entry of ReadWritePaths or ReadOnlyPaths must not become a mount."""
    real_path = canonical_path(path)
    if is_hidden(daemon, path):
        if key == "ReadOnlyPaths" and _find_parent(real_path, _TEMPORARY):
            daemon.comment_on(key, word, harm.PRIVATE_STAYS_WRITABLE)
        return True
    if key == "ReadOnlyPaths":
        if path == "/":
            daemon.set("protect_system", "strict")
            daemon.comment_on(key, word, harm.KERNEL_STAYS_WRITABLE)
        return path == "/"
    if real_path == "/":  # writable anyway, unless ProtectSystem=strict takes precedence
        return True
    homes = _list_homes() if daemon.get("protect_home") else []
    # As in systemd, the protection of the same path takes precedence.
    return real_path in (*_READ_ONLY.get(daemon.get("protect_system"), ()), *homes, *writable)


def _is_mounted(unit: Unit, key: str, word: str, source: str) -> bool:
    """Return whether a path is mounted, and report what that changes if it is optional."""
    if not word.startswith("-"):
        return True
    if not os.path.exists(source):
        reason = "skipped because the path does not exist at conversion time"
        if key == "ReadOnlyPaths":
            reason = harm.READ_ONLY_PATH_MISSING
        unit.daemon.comment_on(key, word, reason)
        return False
    if canonical_path(source).startswith(("/run/", "/dev/", *(f"{x}/" for x in _TEMPORARY))):
        reason = "the daemon cannot start if this path is missing, as it may be after a reboot"
        unit.daemon.comment_on(key, word, reason)
    return True


def _create_mount_point(unit: Unit, source: str, path: str) -> None:
    """Add hooks that create a missing mount point, as systemd does."""
    if path == os.path.normpath(source) or os.path.lexists(path):
        return
    is_file = not os.path.isdir(source) and (os.path.exists(source) or source.startswith("/dev/"))
    config = unit.daemon.config
    config.set("hook-as-root", mkdirs_hook(os.path.dirname(path) if is_file else path))
    if is_file:
        config.set("hook-as-root", f"append:{quote_hook_path(path)}")
