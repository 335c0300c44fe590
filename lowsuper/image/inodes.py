"""Hide from containers the hard links with which images share their files.

Programs such as gzip, cron and logrotate refuse a file that has several links. An image therefore
has an overlay layer above its root, with a private inode for each shared file. A regular file there
is a hole with the metacopy attribute, for which the kernel reads the data from the root. See
"Metadata only copy up" in the kernel's Documentation/filesystems/overlayfs.rst.
"""

from __future__ import annotations

import os
import stat
from errno import EOPNOTSUPP, EPERM

from lowsuper.linux.mount import METACOPY_XATTR


def create_layer(layer: str) -> bool:
    """Create an empty layer, and return whether this process and file system can fill it."""
    os.mkdir(layer)
    try:
        os.setxattr(layer, METACOPY_XATTR, b"")  # see `process.container.find_inode_layer`
    except OSError as error:
        if error.errno not in (EOPNOTSUPP, EPERM):
            raise
        return False
    return True


def fill_layer(layer: str, root: str) -> None:
    """Add the directories and the shared files of a root. Its own hard links are preserved."""
    directories = [(root, layer, os.stat(root))]
    copies: dict[int, str] = {}  # by inode number in the root
    for source_directory, target_directory, _ in directories:
        for name in os.listdir(source_directory):
            source = f"{source_directory}/{name}"
            target = f"{target_directory}/{name}"
            status = os.lstat(source)
            if stat.S_ISDIR(status.st_mode):
                os.mkdir(target)
                directories.append((source, target, status))
            elif status.st_ino in copies:
                os.link(copies[status.st_ino], target, follow_symlinks=False)
            elif status.st_nlink > 1:
                _create_inode(source, target, status)
                _copy_attributes(source, target, status)
                copies[status.st_ino] = target
    for each in directories:  # last: a new entry changes the time, and inherits a default ACL
        _copy_attributes(*each)


def _create_inode(source: str, target: str, status: os.stat_result) -> None:
    if stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(source), target)
    else:
        os.mknod(target, stat.S_IFMT(status.st_mode), status.st_rdev)
    if stat.S_ISREG(status.st_mode):
        os.truncate(target, status.st_size)
        os.setxattr(target, METACOPY_XATTR, b"")


def _copy_attributes(source: str, target: str, status: os.stat_result) -> None:
    os.lchown(target, status.st_uid, status.st_gid)  # first: it clears set-ID bits and capabilities
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(target, stat.S_IMODE(status.st_mode))
    for name in os.listxattr(source, follow_symlinks=False):
        if not name.startswith("trusted.overlay."):  # an image must not control the overlay
            value = os.getxattr(source, name, follow_symlinks=False)
            os.setxattr(target, name, value, follow_symlinks=False)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
