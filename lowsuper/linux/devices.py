"""Queries and change notifications for mounts, block devices and network interfaces.

No function here reads from a disk other than the root file system, because that disk may hang.
"""

from __future__ import annotations

import _socket
import os
from errno import ENOBUFS, ENODEV
from fcntl import ioctl
from stat import S_ISBLK
from struct import Struct

from lowsuper.linux import proc
from lowsuper.linux.netlink import NETLINK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container

UEVENT = 15  # NETLINK_KOBJECT_UEVENT
IFF_UP, IFF_RUNNING = 0x1, 0x40
BLOCK_DEVICES = "/sys/dev/block"
_GROUP = 1  # RTMGRP_LINK, and also the group of the kernel's uevents
_GET_FLAGS, _GET_INDEX = 0x8913, 0x8933  # SIOCGIF*, see netdevice(7)
_FLAGS, _INDEX = Struct("16sH22x"), Struct("16si20x")  # struct ifreq
_MAX_MESSAGES = 256
_MAX_SYMLINKS = 40


def subscribe(protocol: int) -> int:
    """Return a netlink socket for link changes (ROUTE) or uevents. The caller closes it."""
    sock = _socket.socket(NETLINK, _socket.SOCK_RAW | _socket.SOCK_NONBLOCK, protocol)
    try:
        sock.bind((0, _GROUP))
        return sock.detach()
    finally:
        sock.close()


def discard_messages(fd: int) -> None:
    """Discard notifications. The caller rereads the state, so an overflow loses nothing."""
    for _ in range(_MAX_MESSAGES):
        try:
            os.read(fd, 1)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != ENOBUFS:
                raise


def query_link(name: str) -> tuple[int, int]:
    """Return the index and IFF_* flags of an interface, or zeros if it does not exist."""
    request = _INDEX.pack(os.fsencode(name), 0)
    sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    try:
        index = _INDEX.unpack(ioctl(sock, _GET_INDEX, request))[1]
        return index, _FLAGS.unpack(ioctl(sock, _GET_FLAGS, request))[1]
    except OSError as error:
        if error.errno != ENODEV:
            raise
        return 0, 0
    finally:
        sock.close()


def device_number(path: str) -> str:
    """Return MAJOR:MINOR of a block device, or "" if the path is not a block device."""
    try:
        status = os.stat(path)
    except OSError:
        return ""
    if not S_ISBLK(status.st_mode):
        return ""
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def list_media() -> dict[str, str] | None:
    """Map MAJOR:MINOR of each non-empty block device to a word that identifies its medium.

    The result is None if sysfs is not mounted.
    """
    if not os.path.isdir(BLOCK_DEVICES):
        return None
    return {
        # A partition has the sequence number of its disk.
        number: f"{number}@{_attribute(number, 'diskseq') or _attribute(number, '../diskseq')}"
        for number in sorted(os.listdir(BLOCK_DEVICES))
        if _attribute(number, "size") not in ("", "0")
    }


def _attribute(number: str, name: str) -> str:
    try:
        return proc.read_file(f"{BLOCK_DEVICES}/{number}/{name}").strip()
    except FileNotFoundError:
        return ""


def resolve_mount_point(path: str, mount_points: Container[str]) -> str:
    """Resolve the symbolic links in an absolute path that are on the root file system."""
    resolved, parts, links = "/", path.split("/"), 0
    while parts and links < _MAX_SYMLINKS:
        parent, resolved = resolved, os.path.normpath(os.path.join(resolved, parts.pop(0)))
        if resolved != "/" and resolved in mount_points:
            break
        if os.path.islink(resolved):
            target = os.path.join(parent, os.readlink(resolved))
            resolved, parts, links = "/", [*target.split("/"), *parts], links + 1
    return os.path.normpath(os.path.join(resolved, *parts))
