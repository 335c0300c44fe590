"""Which file systems an `fsck` key names. `lowsuper check` and the boot both ask here."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from lowsuper.core.spec.fstab import FstabMount
from lowsuper.core.spec.hook import Mount
lazy from lowsuper.core.spec.values import Command

AnyMount = Mount | FstabMount

ROOT = "/"
TAGS = ("UUID=", "LABEL=", "PARTUUID=", "PARTLABEL=")

_READ_ONLY = 0x1  # MS_RDONLY
_BIND_OR_MOVE = 0x3000  # MS_BIND | MS_MOVE
_WILDCARDS = frozenset("*?[$`")
_STREAMS = (
    *("/dev/console", "/dev/fd/", "/dev/kmsg", "/dev/log", "/dev/null", "/dev/pts/"),
    *("/dev/random", "/dev/shm/", "/dev/std", "/dev/tty", "/dev/urandom", "/dev/zero"),  # noqa: S108
)


def is_device_name(name: str) -> bool:
    """Return whether a name is a label, a UUID or a path in /dev that may lead to a disk."""
    return name.startswith(("/dev/", *TAGS)) and not name.startswith(_STREAMS)


def is_bind(mount: AnyMount) -> bool:
    """Return whether a mount only shows, or moves, a part of another one."""
    if isinstance(mount, Mount):
        return bool(mount.flags & _BIND_OR_MOVE)
    return not {"bind", "rbind", "move"}.isdisjoint(mount.data.split(","))


def is_read_only(mount: AnyMount) -> bool:
    """Return whether a mount is configured as read-only."""
    if isinstance(mount, FstabMount):
        modes = [each for each in mount.data.split(",") if each in ("ro", "rw")]
        return modes[-1:] == ["ro"]
    return bool(mount.flags & _READ_ONLY)


def is_remote(mount: AnyMount) -> bool:
    """Return whether a mount's source is on the network, as HOST:PATH or //HOST/SHARE is."""
    if has_disk(mount):
        return False
    is_marked = "_netdev" in mount.data.split(",")
    return is_marked or ":" in mount.source or mount.source.startswith("//")


def has_disk(mount: AnyMount) -> bool:
    """Return whether a mount's source is a device or an image file."""
    if is_bind(mount):
        return False
    if is_device_name(mount.source):
        return True
    is_path = mount.source.startswith("/") and not mount.source.startswith("//")
    return is_path and mount.fstype.partition(".")[0] not in ("fuse", "none", "overlay", "tmpfs")


def map_names(mounts: Iterable[AnyMount]) -> dict[str, str]:
    """Map the mount point and the source of each disk to its source, or to ROOT for the root."""
    sources = {ROOT: ROOT, "/dev/root": ROOT}
    for mount in mounts:
        if mount.target == ROOT:
            if mount.source.startswith(TAGS):  # a path could be the other root of an A/B system
                sources[mount.source] = ROOT
        elif has_disk(mount):
            source = sources.setdefault(mount.source, mount.source)
            sources.setdefault(mount.target, source)
    return sources


def list_named(command: Command, sources: Mapping[str, str]) -> list[str]:
    """Return the sources of the file systems that a command names; see `map_names`.

    The result is empty if a pattern or a variable stands for a device, since that may be any.
    """
    named = []
    for word in _list_words(command, sources):
        if word in sources:
            named.append(sources[word])
        elif is_device_name(word):
            if _WILDCARDS.intersection(word):
                return []
            name = convert_link(word)
            named.append(sources.get(name, name))
    return list(dict.fromkeys(named))


def convert_link(path: str) -> str:
    """Return the label or UUID that a link of udev stands for, since udev may not have run yet."""
    directory, _, name = path.rpartition("/")
    for tag in TAGS:
        if directory == f"/dev/disk/by-{tag[:-1].lower()}" and "\\" not in name:
            return tag + name
    return path


def _list_words(command: Command, known: Mapping[str, str]) -> Iterator[str]:
    """Yield the words of a command, including those of a shell script in an argument."""
    for argument in command.argv:
        is_one_word = argument in known or argument.startswith(TAGS)
        for word in [argument] if is_one_word else argument.split():
            bare = word.replace('"', "").replace("'", "").strip(";()&|")
            yield bare.rstrip("/") or bare
