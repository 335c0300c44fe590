"""Queries and change notifications for mounts, block devices and network interfaces.

No function here reads from a disk other than the root file system, because that disk may hang.
"""

from __future__ import annotations

import os
from collections.abc import Container
from contextlib import closing
from errno import ELOOP, ENOBUFS, ENODEV, ENOENT
from fcntl import ioctl
from stat import S_ISBLK
from struct import Struct

from lowsuper.linux import proc
from lowsuper.linux.files import suppress_errno
from lowsuper.linux.netlink import NETLINK
from lowsuper.linux.paths.walk import PathWalk
from lowsuper.linux.primitives import _socket

UEVENT = 15  # NETLINK_KOBJECT_UEVENT
IFF_UP = 0x1
IFF_RUNNING = 0x40
BLOCK_DEVICES = "/sys/dev/block"
INTERFACES = "/sys/class/net"
_GROUP = 1  # RTMGRP_LINK, and also the group of the kernel's uevents
NETWORK_GROUPS = 0x551  # RTMGRP_LINK, and the addresses and routes of IPv4 and IPv6

# SIOCGIF*, see netdevice(7).
_GET_FLAGS = 0x8913
_GET_INDEX = 0x8933

_FLAGS = Struct("16sH22x")  # struct ifreq
_INDEX = Struct("16si20x")  # struct ifreq
_MAX_MESSAGES = 256
_ABORTING_TYPES = ("btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "msdos", "ubifs", "vfat")


def subscribe(protocol: int, groups: int = _GROUP) -> int:
    """Return a netlink socket for link changes (ROUTE) or uevents. The caller closes it."""
    sock = _socket.socket(NETLINK, _socket.SOCK_RAW | _socket.SOCK_NONBLOCK, protocol)
    with closing(sock):
        sock.bind((0, groups))
        return sock.detach()


def discard_messages(fd: int) -> None:
    """Discard notifications. The caller rereads the state, so an overflow loses nothing."""
    for _ in range(_MAX_MESSAGES):
        try:
            with suppress_errno(ENOBUFS):
                os.read(fd, 1)
        except BlockingIOError:
            return


def query_link(name: str) -> tuple[int, int]:
    """Return the index and IFF_* flags of an interface, or zeros if it does not exist."""
    request = _INDEX.pack(os.fsencode(name), 0)
    sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    with closing(sock), suppress_errno(ENODEV):
        index = _INDEX.unpack(ioctl(sock, _GET_INDEX, request))[1]
        return index, _FLAGS.unpack(ioctl(sock, _GET_FLAGS, request))[1]
    return 0, 0


def count_carrier_changes(name: str) -> str:
    """Return how often an interface has gained or lost its carrier, or "" if that is unknown."""
    return proc.read_optional(f"{INTERFACES}/{name}/carrier_changes").strip()


def describe_network() -> str:
    """Return a text that changes with the routes, the IPv6 addresses and the carriers."""
    parts = [proc.read_optional(f"/proc/net/{name}") for name in ("route", "if_inet6")]
    for line in proc.read_optional("/proc/net/ipv6_route").splitlines():
        parts += line.split()[:5]  # the later columns count the uses
    for _, name in _socket.if_nameindex():
        parts.append(str(query_link(name)[1] & IFF_RUNNING))
    return " ".join(parts)


def device_number(path: str) -> str:
    """Return MAJOR:MINOR of a block device, or "" if the path is not a block device."""
    try:
        status = os.stat(path)
    except OSError:
        return ""
    if not S_ISBLK(status.st_mode):
        return ""
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def find_node(number: str) -> str:
    """Return the path in /dev that the kernel gives to a block device."""
    name = _attribute(number, "uevent").partition("DEVNAME=")[2].partition("\n")[0]
    return f"/dev/{name}"


def is_write_protected(number: str) -> bool:
    """Return whether a block device refuses writes."""
    return _attribute(number, "ro") == "1"


def list_root_paths() -> list[str]:
    """Return the paths in --roots=RECORD,A,B on the kernel command line, if it has that option."""
    words = proc.read_file("/proc/cmdline").partition("--roots=")[2].split()
    return words[0].split(",") if words else []


def boot_record_path() -> str:
    """Return RECORD from `list_root_paths`, or ""."""
    return next(iter(list_root_paths()), "")


def find_disk(number: str) -> str:
    """Return MAJOR:MINOR of the disk that holds a partition, or "" for any other device."""
    return _attribute(number, "../dev") if _attribute(number, "partition") else ""


def list_aborted_mounts() -> set[str]:
    """Return the mount points of writable mounts in which the kernel has found errors."""
    lines = filter(None, proc.read_file(proc.MOUNTINFO).split("\n"))
    top = {proc.parse_mount(line).mount_point: line for line in lines}
    return {path for path, line in top.items() if _is_aborted(line)}


def _is_aborted(line: str) -> bool:
    """Return whether a line of mountinfo shows a writable mount whose file system has failed.

    mount(8) makes the mount read-only, whereas after an error, the kernel changes only the
    superblock.
    """
    mount = proc.parse_mount(line)
    if mount.fstype not in _ABORTING_TYPES or not line.split(" ")[5].startswith("rw"):
        return False
    if {"ro", "emergency_ro", "shutdown"}.intersection(mount.super_options.split(",")):
        return True
    try:  # in Linux 6.12, the mount options of ext4 do not change
        name = os.path.basename(os.readlink(f"{BLOCK_DEVICES}/{mount.device}"))
        return proc.read_file(f"/sys/fs/ext4/{name}/errors_count").strip() != "0"
    except FileNotFoundError:
        return False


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
    return proc.read_optional(f"{BLOCK_DEVICES}/{number}/{name}").strip()


def resolve_mount_point(path: str, mount_points: Container[str]) -> str:
    """Resolve the symbolic links in an absolute path that are on the root file system."""
    walk = PathWalk(path)
    with suppress_errno(ELOOP, ENOENT):  # udev can remove a link between the two calls
        for current in walk:
            if current != "/" and current in mount_points:
                break
            if os.path.islink(current):
                walk.follow(os.readlink(current))
    return os.path.normpath(walk.join_rest())
