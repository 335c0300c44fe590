"""Fill a new volume with the files that an image has at its mount point."""

from __future__ import annotations

import fcntl
import os
import stat
from errno import ENOENT, ENOTDIR

from lowsuper.core.base.errors import suppress
from lowsuper.image.cache import ImageCache, ImageError, run_utility
from lowsuper.image.sources import share_fd
from lowsuper.linux import pathpolicy
from lowsuper.linux.native import openat2
from lowsuper.linux.safepath import make_directory
from lowsuper.linux.statedir import close_all

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.values import BindMount

_STAGING = ".lowsuper-copy"  # in the volume, so that an interrupted copy is recognized
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_IN_ROOT = 0x10 | 0x02  # RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS


def fill_volume(volume: BindMount, root: str, exposed: bytes) -> None:
    """Create a volume if it is missing, and fill it if it is empty and belongs to root.

    `exposed` is a result of `pathpolicy.pack_exposed`.

    Raises:
        ImageError, OSError: The volume cannot be created or filled.
    """
    is_missing = not os.path.lexists(volume.source)
    fds = [_open_volume(volume.source, exposed)]
    try:
        if not (_is_new(fds[0]) or _STAGING in os.listdir(fds[0])):
            return
        # Another master may be filling it. Any user could hold a lock on the volume itself.
        fds.append(os.open(f"{ImageCache.containing(root)[0].directory}/roots", _DIRECTORY))
        fcntl.flock(fds[1], fcntl.LOCK_EX)
        if not _is_new(fds[0]):
            return
        fds.append(os.open(root, _DIRECTORY))
        try:
            fds.append(openat2(fds[2], f".{volume.target}", _DIRECTORY, resolve=_IN_ROOT))
        except OSError as error:
            if error.errno in (ENOENT, ENOTDIR):
                return
            raise
        status, has_files = os.fstat(fds[3]), bool(os.listdir(fds[3]))
        if has_files:
            _copy_files(fds[3], fds[0])
        # An empty volume can stay root's. A reload must not undo what its daemon has set up since.
        if has_files or is_missing or status.st_uid or status.st_gid:
            os.fchmod(fds[0], stat.S_IMODE(status.st_mode))
            os.fchown(fds[0], status.st_uid, status.st_gid)
    finally:
        close_all(fds)


def _is_new(fd: int) -> bool:
    return os.fstat(fd).st_uid == 0 and {*os.listdir(fd)} <= {_STAGING, "lost+found"}


def _open_volume(path: str, exposed: bytes) -> int:
    """Open a volume, creating it if necessary. A new parent hides set-user-ID files from users."""
    path = os.path.normpath(path)
    for each, mode in ((os.path.dirname(path), 0o700), (path, 0o755)):
        if not os.path.lexists(each):
            with (
                pathpolicy.ResolvedPath(each, "entry", parents=True, exposed=exposed) as entry,
                suppress(FileExistsError),
            ):
                os.close(make_directory(entry.name, entry.dir_fd, mode))
    return pathpolicy.open_path(path, "own", _DIRECTORY, exposed=exposed)


def _copy_files(image_fd: int, volume_fd: int) -> None:
    run_utility("rm", "-rf", f"{share_fd(volume_fd)}/{_STAGING}")
    staging_fd = make_directory(_STAGING, volume_fd, 0o700)
    try:
        if os.fstat(staging_fd).st_uid != 0 or os.listdir(staging_fd):
            raise ImageError(f"another user has replaced {_STAGING}")
        source, files = f"{share_fd(image_fd)}/.", f"{share_fd(staging_fd)}/files"
        if not (
            run_utility("cp", "-a", source, files)
            # Unlike the overlay, a volume is not mounted with nodev.
            and run_utility("find", files, "(", "-type", "b", "-o", "-type", "c", ")", "-delete")
            and run_utility("sync", "-f", files)
        ):
            raise ImageError("copying the image's files failed; check the free space")
        for name in os.listdir(files):
            os.rename(f"{files}/{name}", name, dst_dir_fd=volume_fd)
        os.rmdir(files)
        os.rmdir(_STAGING, dir_fd=volume_fd)
    finally:
        os.close(staging_fd)
