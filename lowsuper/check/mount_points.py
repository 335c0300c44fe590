"""Predict from the host which mounts of a `namespace` jail would fail.

This follows the order and rules of `jail.root`, but changes nothing. It reports only certain
failures: a path is accepted if it leads into a directory whose future contents are unknown.
"""

from __future__ import annotations

import os
import stat

from lowsuper.config.instance.jail import parse_keep_mount, parse_tmpfs
from lowsuper.core.spec.jail import NAMESPACE
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.jail.standard_mounts import list_tmpfs
from lowsuper.linux.mount import list_mounts
from lowsuper.linux.safepath import canonical_path
from lowsuper.process.container import find_linked_mount_point

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from lowsuper.core.spec.jail import JailSpec
    from lowsuper.core.spec.model import MasterSpec

_MAX_SYMLINKS = 40  # as in path_resolution(7)
_UNKNOWN = ""  # the source of a directory that does not come from the host
_CHANGE_PATH = "use another path, or correct the jail's root directory"


class _PathError(Exception):
    """A path is unusable in the jail. The arguments are the reason and the advice."""


def find_mount_problems(
    spec: MasterSpec, temporary: Collection[tuple[int, int]] = (), *, with_chdir: bool = False
) -> list[ConfigProblem]:
    """Return an error for each mount point that the jail could not use.

    Args:
        temporary: Device and inode of the mount points that disappear with the running jail.
        with_chdir: Also report a `chdir` directory that will be missing.
    """
    jail = spec.jail
    if jail is None or jail.way != NAMESPACE or not (jail.root and os.path.isdir(jail.root)):
        return []
    tree = _MountTree(jail, canonical_path(jail.root), temporary)
    problems = []
    if jail.standard_mounts and not jail.image and (path := find_linked_mount_point(jail.root)):
        reason = f"cannot mount {path}: it is a symbolic link in the jail"
        problems.append(ConfigProblem(_find_origin(spec, jail.root, ""), reason, "", _CHANGE_PATH))
    for target, source in _list_mounts(jail):
        try:
            tree.attach(target, source)
        except _PathError as error:
            reason, advice = error.args
            origin = _find_origin(spec, jail.root, target)
            problems.append(ConfigProblem(origin, f"cannot mount {target}: {reason}", "", advice))
        except OSError:
            return problems  # for example, `lowsuper check` lacks the permission to look further
    if with_chdir and spec.chdir is not None and tree.lacks_directory(spec.chdir):
        origins = {each.key: each for each in spec.origins}
        origin = origins.get("chdir") or _find_origin(spec, jail.root, "")
        reason = f"directory {spec.chdir} does not exist in the jail"
        problems.append(ConfigProblem(origin, reason, "", "create it first"))
    return problems


def _list_mounts(jail: JailSpec) -> Iterator[tuple[str, str]]:
    """Yield the target and source of each mount, in the order in which they are attached."""
    yield "/proc", _UNKNOWN
    binds = [each for each in jail.keeps if os.path.exists(each.source)]
    if jail.standard_mounts:
        yield "/sys", _UNKNOWN
    paths = list_tmpfs(jail, jail.root or "")
    bound = tuple(f"{bind.target}/" for bind in binds)
    yield from ((path, _UNKNOWN) for path in paths if not path.startswith(bound))
    for bind in binds:
        yield bind.target, canonical_path(bind.source)
        yield from ((path, _UNKNOWN) for path in paths if path.startswith(f"{bind.target}/"))


def _find_origin(spec: MasterSpec, root: str, target: str) -> ConfigOrigin:
    """Return the option that requests a mount, or else the one that selects the root."""
    fallback = ConfigOrigin("command line", 0, NAMESPACE, root)
    for each in reversed(spec.origins):
        try:
            match each.key:
                case "namespace-tmpfs" if parse_tmpfs(each.value) == target:
                    return each
                case "namespace-keep-mount" if parse_keep_mount(each.value, root).target == target:
                    return each
                case "namespace" | "namespace-image":
                    fallback = each
        except ValueError:
            continue  # reported by the parser
    return fallback


class _MountTree:
    """A model of the jail's file tree while its mounts are being attached."""

    def __init__(self, jail: JailSpec, root: str, temporary: Collection[tuple[int, int]]) -> None:
        self._jail, self._temporary = jail, temporary
        self._sources = {"/": root, "/dev": _UNKNOWN}  # host paths, by canonical path in the jail
        if jail.overlay or jail.hides_mounts:
            prefix = root.rstrip("/")
            hidden = (path for path in list_mounts() if path.startswith(f"{prefix}/"))
            self._sources |= {path[len(prefix) :]: _UNKNOWN for path in hidden if path != root}

    def attach(self, target: str, source: str) -> None:
        """Record a mount, or raise _PathError."""
        path = self._resolve(target, is_directory=source == _UNKNOWN or os.path.isdir(source))
        for covered in [each for each in self._sources if each.startswith(f"{path}/")]:
            del self._sources[covered]
        self._sources[path] = source

    def lacks_directory(self, target: str) -> bool:
        """Return whether a directory is certainly missing. Symbolic links are not examined."""
        path = "/"
        for name in target.split("/"):
            path = os.path.normpath(os.path.join(path, name))
            _, host_path = self._locate(path)
            if host_path == _UNKNOWN or os.path.islink(host_path):
                return False
            if not (os.path.isdir(host_path) and self._lstat(host_path)):
                return True
        return False

    def _locate(self, path: str) -> tuple[str, str]:
        """Return the mount that contains a canonical path, and the path on the host."""
        mount = path
        while mount not in self._sources:
            mount = os.path.dirname(mount)
        source = self._sources[mount]
        return mount, source and os.path.normpath(f"{source}/{path[len(mount) :]}")

    def _resolve(self, target: str, *, is_directory: bool) -> str:
        """Return the canonical path of a mount point, or raise _PathError."""
        path, links = "/", 0
        names = [(name, False) for name in target.split("/") if name]
        while names:
            name, is_linked = names.pop(0)
            parent, path = path, os.path.normpath(os.path.join(path, name))
            needs_directory = is_directory or bool(names)
            mount, host_path = self._locate(path)
            if host_path == _UNKNOWN:
                continue
            status = self._lstat(host_path)
            if status is None:
                self._check_creatable(path, mount, host_path, is_linked=is_linked)
                self._sources[path] = _UNKNOWN
            elif stat.S_ISLNK(status.st_mode):
                links += 1
                if links > _MAX_SYMLINKS:
                    raise _PathError("too many levels of symbolic links", _CHANGE_PATH)
                if not needs_directory:
                    break  # a file can be mounted even on a dangling link
                text = os.readlink(host_path)
                names[:0] = [(each, True) for each in text.split("/") if each]
                path = "/" if text.startswith("/") else parent
            elif stat.S_ISDIR(status.st_mode) != needs_directory:
                kind = "not a directory" if needs_directory else "a directory, unlike the source"
                raise _PathError(f"{path} in the jail is {kind}", _CHANGE_PATH)
        return path

    def _lstat(self, host_path: str) -> os.stat_result | None:
        """Return a file's status, or None if the new jail will not find the file."""
        try:
            status = os.lstat(host_path)
        except FileNotFoundError:
            return None
        if (status.st_dev, status.st_ino) not in self._temporary:
            return status
        # A mount point is removed only if it is empty.
        if stat.S_ISDIR(status.st_mode):
            is_kept = any(self._lstat(f"{host_path}/{name}") for name in os.listdir(host_path))
        else:
            is_kept = status.st_size > 0
        return status if is_kept else None

    def _check_creatable(self, path: str, mount: str, host_path: str, *, is_linked: bool) -> None:
        if is_linked:
            raise _PathError(f"a symbolic link points to the missing {path}", _CHANGE_PATH)
        if mount != "/":
            reason = "a mount point cannot be created inside another namespace-keep-mount directory"
            raise _PathError(reason, f"create {host_path} first")
        if not self._jail.overlay and os.statvfs(os.path.dirname(host_path)).f_flag & os.ST_RDONLY:
            advice = "create the mount point in advance, or set namespace-overlay = true"
            raise _PathError(f"{path} is missing on a read-only file system", advice)
