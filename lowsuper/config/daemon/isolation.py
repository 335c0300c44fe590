"""Parsers for a daemon's resource limits, capabilities, namespaces and mounts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from lowsuper.config.values import parse_path_list, require_mount_source
from lowsuper.core.base.capabilities import CAPABILITIES, parse_capability
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.base.units import SECOND, parse_duration, parse_int, parse_size
from lowsuper.core.spec.model import PROTECTION_KEYS
from lowsuper.core.spec.values import BindMount, ResourceLimit
lazy from lowsuper.core.spec.model import DaemonSpec

NAMESPACES = ("pid", "mount", "net", "uts", "ipc", "cgroup")
MAX_HOSTNAME_LENGTH = 64
NETNS_DIRECTORY = "/run/netns"
"""The directory of named network namespaces; see ip-netns(8)."""
UNLIMITED = ("unlimited", "infinity")
_MAX_VALUE = (1 << 63) - 1


def _parse_count(text: str) -> int:
    return parse_int(text)


def _parse_bytes(text: str) -> int:
    size = parse_size(text)
    if size > _MAX_VALUE:
        raise ValueError(f"must be at most {_MAX_VALUE}")
    return size


def _parse_seconds(text: str) -> int:
    """Parse a duration for RLIMIT_CPU, rounded up to whole seconds."""
    return -(-parse_duration(text) // SECOND)


def _parse_microseconds(text: str) -> int:
    """Parse a duration for RLIMIT_RTTIME, in microseconds.

    A unit is required because lowsuper and setrlimit(2) have different default units.
    """
    if text.strip().isdigit() and int(text):
        raise ValueError("must include a unit, as in 500ms")
    return parse_duration(text) // 1_000


def _parse_nice(text: str) -> int:
    """Parse an RLIMIT_NICE value, which is 20 minus the lowest permitted nice value."""
    if text.strip()[:1] in ("+", "-"):
        return 20 - parse_int(text, -20, 19)
    return parse_int(text, 0, 40)


def _parse_priority(text: str) -> int:
    return parse_int(text, 0, 99)


RESOURCES: dict[str, Callable[[str], int]] = {
    "as": _parse_bytes,
    "core": _parse_bytes,
    "cpu": _parse_seconds,
    "data": _parse_bytes,
    "fsize": _parse_bytes,
    "memlock": _parse_bytes,
    "msgqueue": _parse_bytes,
    "nice": _parse_nice,
    "nofile": _parse_count,
    "nproc": _parse_count,
    "rtprio": _parse_priority,
    "rttime": _parse_microseconds,
    "sigpending": _parse_count,
    "stack": _parse_bytes,
}


def parse_limit(resource: str, text: str) -> tuple[ResourceLimit]:
    """Parse `SOFT[:HARD]` for a resource in `RESOURCES`; a single value sets both limits."""
    parts = text.split(":")
    if len(parts) > 2:
        raise ValueError("expected SOFT or SOFT:HARD")
    values = [
        -1 if part.strip().lower() in UNLIMITED else RESOURCES[resource](part) for part in parts
    ]
    soft, hard = values[0], values[-1]
    if hard >= 0 and not 0 <= soft <= hard:
        raise ValueError("soft limit must not exceed the hard limit")
    return (ResourceLimit(resource, soft, hard),)


def split_list(text: str) -> list[str]:
    """Split a list separated by commas, semicolons or whitespace."""
    return text.replace(",", " ").replace(";", " ").split()


def parse_caps(text: str) -> tuple[int, ...]:
    """Convert a list of capability names to numbers; `none` means no capabilities."""
    words = split_list(text)
    if not words:
        raise ValueError("must not be empty; use none to drop all capabilities")
    if len(words) == 1 and words[0].lower() == "none":
        return ()
    return tuple(map(parse_capability, words))


def parse_master_caps(text: str) -> tuple[int, ...]:
    """Parse the master's capability list, which may also contain numbers as in uWSGI."""
    words = [
        CAPABILITIES[int(word)] if word.isdecimal() and int(word) < len(CAPABILITIES) else word
        for word in split_list(text)
    ]
    return parse_caps(" ".join(words))


def find_missing_caps(
    daemon: DaemonSpec, kept: Sequence[int]
) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield (key, capabilities) for each daemon key that needs capabilities not in `kept`."""
    required = {
        "uid": (daemon.user, ("setuid", "setgid", "kill")),
        "gid": (daemon.group, ("setgid",)),
        "ns_pid": (daemon.ns_pid or None, ("sys_admin",)),
        "namespaces": (daemon.namespaces or None, ("sys_admin",)),
        "netns": (daemon.netns, ("sys_admin",)),
        "network": (daemon.network, ("sys_admin", "net_admin", "setuid", "setgid")),
        "root": (daemon.root, ("sys_admin", "sys_chroot")),
        "mounts": (daemon.mounts or None, ("sys_admin",)),
        **{key: (getattr(daemon, key) or None, ("sys_admin",)) for key in PROTECTION_KEYS},
        "caps": (
            daemon.caps,
            ("setpcap", *(CAPABILITIES[cap] for cap in daemon.caps or ())),
        ),
    }
    for key, (value, names) in required.items():
        missing = tuple(name for name in names if CAPABILITIES.index(name) not in kept)
        if value is not None and missing:
            yield key, missing


def parse_namespaces(text: str) -> tuple[str, ...]:
    """Parse a non-empty list of namespace types."""
    words = split_list(text.lower())
    if not words:
        raise ValueError("must not be empty")
    for word in words:
        if word not in NAMESPACES:
            suggestion = nearest_name(word, NAMESPACES)
            hint = (
                f"; did you mean {suggestion}?"
                if suggestion
                else f"; expected one of {', '.join(NAMESPACES)}"
            )
            raise ValueError(f"unknown namespace {word}{hint}")
    return tuple(words)


def parse_hostname(text: str) -> str:
    """Validate and return a hostname; see sethostname(2)."""
    if not text or len(text.encode("utf-8", "surrogateescape")) > MAX_HOSTNAME_LENGTH:
        raise ValueError(f"must be 1 to {MAX_HOSTNAME_LENGTH} bytes long")
    for char in text:
        if not (char.isascii() and char.isalnum()) and char not in "-._":
            raise ValueError(
                f"invalid character {char!r}; a hostname may contain only letters, digits, -, "
                "_ and ."
            )
    return text


def parse_netns(text: str) -> str:
    """Return the path of a network namespace given by path or by its `ip netns` name."""
    if text.startswith("/") and "\0" not in text:
        return text
    if not text or "/" in text or "\0" in text or text in (".", ".."):
        raise ValueError("must be a network namespace name or an absolute path")
    return f"{NETNS_DIRECTORY}/{text}"


def parse_absolute_path(text: str) -> str:
    """Validate and return an absolute path."""
    if not text.startswith("/") or "\0" in text:
        raise ValueError("must be an absolute path")
    return text


def parse_mounts(text: str) -> tuple[BindMount, ...]:
    """Parse a semicolon-separated list of bind mounts of the form `SOURCE:TARGET[:OPTIONS]`."""
    return tuple(map(_parse_mount, parse_path_list(text)))


def _parse_mount(text: str) -> BindMount:
    # The target is absolute, so an earlier colon belongs to the source, as in /srv/10:30:/data.
    source, separator, rest = text.partition(":/")
    parts = [source, *f"/{rest}".split(":")] if separator else text.split(":")
    options = set(parts[2].split(",")) if len(parts) == 3 else set()
    if len(parts) not in (2, 3) or options - {"copy"} not in (set(), {"ro"}, {"rw"}):
        forms = "SOURCE:TARGET[:ro|:rw]; with an image, also :copy or :ro,copy"
        raise ValueError(f"invalid mount {text}; expected {forms}")
    require_mount_source(parts[0])
    for path in parts[:2]:
        if not path.startswith("/"):
            raise ValueError(f"{path or text} is not an absolute path")
    return BindMount(parts[0], parts[1], "ro" in options, is_volume="copy" in options)
