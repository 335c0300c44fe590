"""Allocate an exclusive range of host UIDs and GIDs for a jail's user namespace.

The kernel does not track such ranges, so each jail locks the corresponding bytes of one host-wide
file; see "Open file description locks" in fcntl(2). The lock is released when the outer process
exits.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Iterator
from errno import EACCES, EAGAIN, EBUSY
from struct import pack
from zlib import crc32

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.jail import AUTO_ID_RANGE
from lowsuper.jail import users
from lowsuper.jail.chroot import NamespaceFd
from lowsuper.linux import mount
from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths import safepath
lazy from lowsuper.core.spec.jail import JailSpec

type IdRange = tuple[int, int]  # first ID and count

DIRECTORY = "/run/lowsuper"
NAME = "ids"
FIRST = 0x2400_0000
END = 0x7000_0000
"""Bounds for automatic ID allocation.

useradd(8) and subuid(5) stay below this range. Higher IDs break old programs or are reserved by
systemd.
"""
_SUBORDINATE = ("/etc/subuid", "/etc/subgid")
_ACCOUNTS = ("/etc/passwd", "/etc/group")


def candidate_ranges(key: str, count: int) -> Iterator[IdRange]:
    """Yield candidate ranges of `count` IDs, in an order that depends only on `key`."""
    slots = (END - FIRST) // count
    start = crc32(key.encode("utf-8", "surrogateescape")) % slots if slots else 0
    for slot in range(slots):
        yield FIRST + (start + slot) % slots * count, count


def overlaps(one: IdRange, other: IdRange) -> bool:
    """Return whether two ID ranges overlap."""
    return one[0] < other[0] + other[1] and other[0] < one[0] + one[1]


def _read_ranges(paths: Iterable[str], first: int, count: int) -> Iterator[IdRange]:
    """Yield the ID ranges listed in colon-separated files such as /etc/subuid.

    `first` and `count` are field indexes; a `count` of 0 means one ID per line. Directory services
    are not consulted, so sites that use them must configure BASE explicitly.
    """
    for path in paths:
        try:
            with open(path, "rb") as file:
                lines = file.read().splitlines()
        except OSError:
            continue  # the file is optional
        for line in lines:
            fields = line.split(b":")
            numbers = fields[first : first + 1] + (fields[count : count + 1] if count else [b"1"])
            if len(numbers) == 2 and all(number.isdigit() for number in numbers):
                yield int(numbers[0]), int(numbers[1])


def prepare(jail: JailSpec, name: str) -> tuple[JailSpec, NamespaceFd, int]:
    """Allocate IDs and create a user namespace for the jail of instance `name`.

    Return the jail with its ID range filled in, the namespace and the lock descriptor. The caller
    closes the last two.

    Raises:
        KernelError: The IDs are unavailable or the namespace cannot be created.
    """
    assert jail.users is not None
    ids, ids_fd = reserve(jail.users, _key(jail, name))
    try:
        return (
            jail.replace(users=ids),
            NamespaceFd(mount.NEWUSER, users.create_namespace(ids)),
            ids_fd,
        )
    except BaseException:
        os.close(ids_fd)
        raise


def _key(jail: JailSpec, name: str) -> str:
    """Return what an automatic range is derived from. Users' files depend on this format."""
    return f"{name}:{jail.image or jail.root}"


def check_owners(running: JailSpec, new: JailSpec) -> None:
    """Raise KernelError if a new automatic range would lock a jail out of a writable mount."""
    ids = running.users
    if not (ids and new.users and new.users[0] == AUTO_ID_RANGE):
        return
    for each in new.keeps if _key(running, "") != _key(new, "") else ():
        if each.mapped or each.read_only or not os.path.exists(each.source):
            continue
        if overlaps(ids, (os.stat(each.source).st_uid, 1)):
            advice = (
                f"this range owns {each.source}, and another root or image would get other IDs; "
                f"set namespace-user = {ids[0]}"
            )
            raise _range_error(ids, advice)


def describe_ids(jail: JailSpec) -> str:
    """Return a log line that describes a jail's UID mapping."""
    assert jail.users is not None
    base, count = jail.users
    return f"jail UIDs 0 to {count - 1} map to host UIDs {base} to {base + count - 1}"


def reserve(requested: IdRange, key: str) -> tuple[IdRange, int]:
    """Reserve an ID range; return it and the lock descriptor, which the caller closes.

    `requested` has the format of `JailSpec.users`. For `key`, see `candidate_ranges`.

    Raises:
        KernelError: The range is in use, or no free range exists.
    """
    fd = _open_locks()
    try:
        if requested[0] == AUTO_ID_RANGE:
            return _choose(fd, requested[1], key), fd
        check_no_host_accounts(requested)
        _lock_or_raise(fd, requested)
    except BaseException:
        os.close(fd)
        raise
    return requested, fd


def _choose(fd: int, count: int, key: str) -> IdRange:
    """Lock and return an unused ID range."""
    taken = [*_read_ranges(_ACCOUNTS, 2, 0), *_read_ranges(_SUBORDINATE, 1, 2)]
    for ids in candidate_ranges(key, count):
        if not any(overlaps(ids, other) for other in taken) and _lock(fd, ids):
            return ids
    raise KernelError(
        "namespace-user", EBUSY, "", "no free ID range; specify a range as BASE:COUNT"
    )


def _lock_or_raise(fd: int, ids: IdRange) -> None:
    if not _lock(fd, ids):
        raise _range_error(
            ids, "the ID range overlaps that of another jail; choose a different range"
        )


def check_no_host_accounts(ids: IdRange) -> None:
    """Raise KernelError if the ID range includes a host user or group."""
    conflict = next(
        (each[0] for each in _read_ranges(_ACCOUNTS, 2, 0) if overlaps(ids, each)), None
    )
    if conflict is not None:
        advice = (
            f"ID {conflict} belongs to a host user or group; choose another base, such as {FIRST}"
        )
        raise _range_error(ids, advice)


def _range_error(ids: IdRange, advice: str) -> KernelError:
    return KernelError("namespace-user", EBUSY, "{}:{}".format(*ids), advice)


def _open_locks() -> int:
    """Open the host-wide ID lock file; the caller closes the descriptor."""
    path = f"{DIRECTORY}/{NAME}"
    try:
        with closing_fd(safepath.open_trusted(DIRECTORY, sticky=True, create=True)) as directory_fd:
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            return os.open(NAME, flags, 0o600, dir_fd=directory_fd)
    except OSError as error:
        raise KernelError("open", error.errno or 0, path) from None
    except safepath.UntrustedPathError as error:
        raise KernelError("open", EACCES, path, str(error)) from None


def _lock(fd: int, ids: IdRange) -> bool:
    """Lock an ID range; return False if any part of it is already locked."""
    request = pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, *ids, 0)  # struct flock
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, request)
    except OSError as error:
        if error.errno in (EAGAIN, EACCES):
            return False
        raise KernelError("fcntl", error.errno or 0, f"{DIRECTORY}/{NAME}") from None
    return True
