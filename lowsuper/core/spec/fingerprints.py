"""Compare the variables of a master and a client without sending their values."""

from __future__ import annotations

from collections.abc import Mapping
from zlib import crc32

UNSET = -1  # equals no fingerprint

# These differ between any two sessions, or lowsuper sets them for each daemon.
_INCIDENTAL = ("PATH", "HOME", "USER", "LOGNAME", "PWD", "LANG", "LANGUAGE", "_")
_INCIDENTAL_PREFIXES = ("LC_", "LOWSUPER_", "LISTEN_PID", "LISTEN_FD", "NOTIFY_SOCKET")


def fingerprint(value: str) -> int:
    """Return a checksum of a value. It allows testing a guess, so it is a secret too."""
    return crc32(value.encode("utf-8", "surrogateescape"))


def find_ignored(used: Mapping[str, int | None], environ: Mapping[str, str]) -> list[str]:
    """Return the `used` variables for which a client has a value that the master may lack."""
    return sorted(
        name
        for name in used.keys() & environ.keys()
        if name not in _INCIDENTAL and not name.startswith(_INCIDENTAL_PREFIXES)
        if fingerprint(environ[name]) != used[name]
    )
