"""Examine the host and an image for the mounts of a container; see `core.spec.container`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress

from lowsuper.core.spec.container import (
    KERNEL_MOUNT_POINTS,
    MASKED_PATHS,
    TEMPORARY_DIRECTORIES,
    build_hosts,
)
from lowsuper.linux.mount import METACOPY_XATTR

INODE_LAYER = "inodes"
SYSTEM_CACHE = "/var/lib/lowsuper/images"


def find_default_cache() -> str:
    """Return this user's default `image-dir`."""
    if not os.geteuid():
        return SYSTEM_CACHE
    base = os.environ.get("XDG_CACHE_HOME", "")
    return f"{base if base.startswith('/') else os.path.expanduser('~/.cache')}/lowsuper/images"


def find_inode_layer(root: str) -> str | None:
    """Return the layer to mount above an image's root, if it has one; see `image.inodes`.

    In a cache that was copied without extended attributes, the layer's files would contain zeros.
    Its directory has the same attribute as they do, to reveal that.
    """
    layer = f"{root}/../{INODE_LAYER}"
    try:
        os.getxattr(layer, METACOPY_XATTR)
    except OSError:
        return None
    return layer


def read_hosts(entries: Iterable[str]) -> bytes:
    """Return a container's /etc/hosts: `entries`, followed by those of the host."""
    inherited = b""
    with suppress(OSError), open("/etc/hosts", "rb") as file:
        inherited = file.read()
    return os.fsencode(build_hosts(entries, os.fsdecode(inherited), os.uname().nodename))


def list_masks(targets: Iterable[str]) -> list[tuple[str, bool]]:
    """Return each masked path that this kernel has, and whether it is a directory.

    The configured mounts at `targets` take precedence over a mask above or below them.
    """
    mounted = [os.path.normpath(each) + "/" for each in targets]
    return [
        (path, os.path.isdir(path))
        for path in MASKED_PATHS
        if os.path.exists(path)
        and not any(f"{path}/".startswith(each) or each.startswith(f"{path}/") for each in mounted)
    ]


def list_missing_directories(root: str) -> list[str]:
    """Return the temporary directories that an image lacks. Each of them gets a tmpfs."""
    return [path for path in TEMPORARY_DIRECTORIES if not os.path.lexists(root + path)]


def find_linked_mount_point(root: str) -> str:
    """Return the mount point of a kernel file system that is a symbolic link in `root`, or ""."""
    return next((path for path in KERNEL_MOUNT_POINTS if os.path.islink(root + path)), "")
