"""Give skopeo(1) the files of an image so that no other user or container can redirect them."""

from __future__ import annotations

import os
import resource
import stat
from collections.abc import Iterator
lazy from contextlib import ExitStack

from lowsuper.config.daemon.images import split_file_reference
from lowsuper.core.base.errors import KernelError
from lowsuper.image.cache import ImageError
lazy from lowsuper.linux.paths import pathpolicy

_LAYOUT_DEPTH = 3  # blobs/ALGORITHM/DIGEST


def pin_source(reference: str, scratch: str, exposed: bytes, stack: ExitStack) -> str:
    """Return a reference whose files have passed the path policy. It is valid while `stack` is."""
    transport, path, tag = split_file_reference(reference)
    if not path:
        return reference
    try:
        file = stack.enter_context(pathpolicy.pin("open", path, "read", exposed=exposed))
        if not stat.S_ISDIR(os.fstat(file.fd).st_mode):
            pinned = path if file.is_fixed else share_fd(file.fd)
        elif file.is_fixed and all(_is_fixed(f"{path}/{x}", exposed) for x in _list_layout(path)):
            pinned = path
        else:
            pinned = _mirror(path, f"{scratch}/source", exposed, stack)
    except KernelError as error:
        raise ImageError(str(error)) from None
    return f"{transport}:{pinned}{tag}"


def share_fd(fd: int) -> str:
    """Return a path with which a child can open one of our descriptors."""
    return f"/proc/{os.readlink('/proc/self')}/fd/{fd}"


def _list_layout(directory: str, depth: int = _LAYOUT_DEPTH) -> Iterator[str]:
    """Yield the relative path of each entry that skopeo can open in an image directory."""
    for name in os.listdir(directory):
        path = f"{directory}/{name}"
        if not os.path.isdir(path):
            yield name
        elif depth > 1 and (name == "blobs" or depth < _LAYOUT_DEPTH):
            yield from (f"{name}/{each}" for each in _list_layout(path, depth - 1))


def _is_fixed(path: str, exposed: bytes) -> bool:
    try:
        with pathpolicy.ResolvedPath(path, "read", exposed=exposed) as file:
            return file.is_fixed
    except OSError:
        return False


def _mirror(directory: str, mirror: str, exposed: bytes, stack: ExitStack) -> str:
    """Recreate an image directory as links to open descriptors, and return the new directory."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    os.mkdir(mirror)
    for name in _list_layout(directory):
        if os.path.exists(path := f"{directory}/{name}"):
            file = stack.enter_context(pathpolicy.pin("open", path, "read", exposed=exposed))
            if stat.S_ISREG(os.fstat(file.fd).st_mode):
                os.makedirs(os.path.dirname(f"{mirror}/{name}"), exist_ok=True)
                os.symlink(share_fd(file.fd), f"{mirror}/{name}")
    return mirror
