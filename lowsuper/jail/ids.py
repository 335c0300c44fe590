"""Allocate an exclusive range of host UIDs and GIDs for a jail's user namespace.

The kernel does not track such ranges, so each jail locks the corresponding bytes of one host-wide
file; see "Open file description locks" in fcntl(2). The lock is released when the outer process
exits.
"""

from __future__ import annotations

import fcntl
import os
from errno import EACCES, EAGAIN, EBUSY
from struct import pack
from zlib import crc32

from lowsuper.core.errors import KernelError
from lowsuper.core.jail import ANY_IDS
from lowsuper.jail import users
from lowsuper.jail.chroot import Joined
from lowsuper.linux import mount, safepath

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from lowsuper.core.jail import Jail

    Ids = tuple[int, int]  # first ID and count

DIRECTORY, NAME = "/run/lowsuper", "ids"
FIRST, END = 0x2400_0000, 0x7000_0000
"""Bounds for automatic ID allocation.

useradd(8) and subuid(5) stay below this range. Higher IDs break old programs or are reserved by
systemd.
"""
_SUBORDINATE = ("/etc/subuid", "/etc/subgid")
_ACCOUNTS = ("/etc/passwd", "/etc/group")


def list_choices(key: str, count: int) -> Iterator[Ids]:
    """Yield candidate ranges of `count` IDs, in an order that depends only on `key`."""
    places = (END - FIRST) // count
    start = crc32(key.encode("utf-8", "surrogateescape")) % places if places else 0
    for place in range(places):
        yield FIRST + (start + place) % places * count, count


def overlaps(one: Ids, other: Ids) -> bool:
    """Return whether two ID ranges overlap."""
    return one[0] < other[0] + other[1] and other[0] < one[0] + one[1]


def _read(paths: Iterable[str], first: int, count: int) -> Iterator[Ids]:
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


def prepare(jail: Jail, name: str) -> tuple[Jail, Joined, int]:
    """Allocate IDs and create a user namespace for the jail of instance `name`.

    Return the jail with its ID range filled in, the namespace and the lock descriptor. The caller
    closes the last two.

    Raises:
        KernelError: The IDs are unavailable or the namespace cannot be created.
    """
    assert jail.users is not None
    ids, ids_fd = take(jail.users, f"{name}:{jail.root}")
    try:
        return jail.replace(users=ids), Joined(mount.NEWUSER, users.make_namespace(ids)), ids_fd
    except BaseException:
        os.close(ids_fd)
        raise


def describe_ids(jail: Jail) -> str:
    """Return a log line that describes a jail's UID mapping."""
    assert jail.users is not None
    base, count = jail.users
    return f"jail UIDs 0 to {count - 1} map to host UIDs {base} to {base + count - 1}"


def take(wanted: Ids, key: str) -> tuple[Ids, int]:
    """Reserve an ID range; return it and the lock descriptor, which the caller closes.

    `requested` has the format of `Jail.users`. For `key`, see `candidate_ranges`.

    Raises:
        KernelError: The range is in use, or no free range exists.
    """
    fd = _open_locks()
    try:
        if wanted[0] == ANY_IDS:
            return _choose(fd, wanted[1], key), fd
        refuse_users(wanted)
        _lock_own(fd, wanted)
    except BaseException:
        os.close(fd)
        raise
    return wanted, fd


def _choose(fd: int, count: int, key: str) -> Ids:
    """Lock and return an unused ID range."""
    taken = [*_read(_ACCOUNTS, 2, 0), *_read(_SUBORDINATE, 1, 2)]
    for ids in list_choices(key, count):
        if not any(overlaps(ids, other) for other in taken) and _lock(fd, ids):
            return ids
    raise KernelError("namespace-user", EBUSY, "", "no free ID range; specify BASE:COUNT")


def _lock_own(fd: int, ids: Ids) -> None:
    if not _lock(fd, ids):
        raise _refuse(ids, "the ID range overlaps that of another jail; choose a different range")


def refuse_users(ids: Ids) -> None:
    """Raise KernelError if the ID range includes a host user or group."""
    own = next((each[0] for each in _read(_ACCOUNTS, 2, 0) if overlaps(ids, each)), None)
    if own is not None:
        advice = f"ID {own} belongs to a host user or group; choose another base, such as {FIRST}"
        raise _refuse(ids, advice)


def _refuse(ids: Ids, advice: str) -> KernelError:
    return KernelError("namespace-user", EBUSY, "{}:{}".format(*ids), advice)


def _open_locks() -> int:
    """Open the host-wide ID lock file; the caller closes the descriptor."""
    path = f"{DIRECTORY}/{NAME}"
    try:
        directory_fd = safepath.open_trusted(DIRECTORY, sticky=True, make=True)
        try:
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            return os.open(NAME, flags, 0o600, dir_fd=directory_fd)
        finally:
            os.close(directory_fd)
    except OSError as error:
        raise KernelError("open", error.errno or 0, path) from None
    except safepath.UntrustedError as error:
        raise KernelError("open", EACCES, path, str(error)) from None


def _lock(fd: int, ids: Ids) -> bool:
    """Lock an ID range; return False if any part of it is already locked."""
    request = pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, *ids, 0)  # struct flock
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, request)
    except OSError as error:
        if error.errno in (EAGAIN, EACCES):
            return False
        raise KernelError("fcntl", error.errno or 0, f"{DIRECTORY}/{NAME}") from None
    return True
