"""Find the files of a jail that is not running, for `logs` without a master.

The jail's mounts are only modelled, so `linux.paths.pathpolicy` cannot judge its links. The rules
here are a stricter form of that policy.
"""

from __future__ import annotations

import os
from contextlib import suppress
from errno import ELOOP, EPERM
from stat import S_IWGRP, S_IWOTH

from lowsuper.check.file_tree import UNKNOWN, FileTree
from lowsuper.check.jail_tree import build_jail_tree
from lowsuper.core.base.errors import KernelError
from lowsuper.log.stored import open_regular
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import BindMount
lazy from lowsuper.image import declared

MAX_LINKS = 40  # as in path_resolution(7)


class JailFiles:
    """The files of a jail with a separate root, as far as they outlast it."""

    def __init__(self, spec: MasterSpec, jail: JailSpec) -> None:
        self._has_overlay = jail.overlay
        self._links = 0  # followed by the current `resolve`
        host = FileTree()
        tree, _ = build_jail_tree(spec, host)
        if tree is None:  # as with an image, of which only the mounted directories last
            tree = host.copy()
            tree.mount("/", UNKNOWN)
            for bind in (*_list_volumes(spec, jail), *jail.keeps):
                with suppress(OSError):
                    tree.mount(bind.target, host.find(bind.source), host)
        self._tree = tree

    def locate(self, path: str) -> str:
        """Return the host's name for a result of `resolve`, or "" if it ended with the jail."""
        mount_point, source = self._tree.find_mount(path)
        is_overlay = self._has_overlay and mount_point == "/"
        return self._tree.locate(path) if source.has_files and not is_overlay else ""

    def resolve(self, path: str) -> str:
        """Return the canonical form of a path, or raise KernelError if a link is not safe."""
        self._links = 0
        return self._walk(path)

    def _walk(self, path: str) -> str:
        current = "/"
        for name in filter(None, path.split("/")):
            directory = current
            current = os.path.normpath(os.path.join(directory, name))
            try:
                text = os.readlink(self._tree.locate(current))
            except OSError:
                continue
            self._links += 1
            if self._links > MAX_LINKS:
                raise KernelError("log", ELOOP, current)
            # Whoever owns the link or its directory must gain nothing through it.
            users = self._find_owners(current) - {0, os.geteuid()}
            target = self._walk(os.path.join(directory, text))
            if not users <= self._find_owners(target):
                reason = f"it is another user's link to {target}, which that user does not own"
                raise KernelError("log", EPERM, current, reason)
            current = target
        return current

    def _find_owners(self, path: str) -> set[int]:
        """Return the owners of a file and of its directory."""
        owners = set()
        for each in (path, os.path.dirname(path)):
            with suppress(OSError):
                owners.add(os.lstat(self._tree.locate(each)).st_uid)
        return owners


def open_jailed_log(path: str) -> int:
    """Like `open_regular`, but refuse a hard link that another user may have made."""
    fd = open_regular(path)
    status = os.fstat(fd)
    if status.st_nlink > 1 and _has_other_writer(os.path.dirname(path), status.st_uid):
        os.close(fd)
        raise KernelError("log", EPERM, path, "it has another hard link")
    return fd


def _has_other_writer(directory: str, owner: int) -> bool:
    try:
        status = os.lstat(directory)
    except OSError:
        return True
    return status.st_uid not in (0, owner) or bool(status.st_mode & (S_IWGRP | S_IWOTH))


def _list_volumes(spec: MasterSpec, jail: JailSpec) -> list[BindMount]:
    if jail.image is None:
        return []
    file = declared.find_typed_file(spec, os.getcwd())
    return declared.list_stored_in_jail(declared.find_directory(spec, file, os.environ))
