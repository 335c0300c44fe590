"""Tells the master when the agent must restart to load renewed TLS files for etcd.

The agent reads them only at its start, because it then gives up the privileges to do so.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
lazy from hashlib import sha256

lazy from lowsuper.core.spec.legion import LegionSpec
lazy from lowsuper.legion.etcd.tls import check_tls_files
lazy from lowsuper.linux.paths import pathpolicy

_MAX_FILE_SIZE = 4 * 1024 * 1024  # bytes; a system's whole CA bundle is far smaller


class CertificateFiles:
    """Remembers the contents of the TLS files that the agent has loaded."""

    def __init__(self, log_line: Callable[[str], None]) -> None:
        """Start without any known files."""
        self._log_line = log_line
        self.stamps: dict[str, str] = {}  # by legion
        self._refused: dict[str, str] = {}  # the latest stamps with an unusable file

    def record(self, legions: Iterable[LegionSpec]) -> None:
        """Remember the current files as those of the agent."""
        self.stamps = _stamp_legions(legions)

    def are_renewed(self, legions: Collection[LegionSpec]) -> bool:
        """Return whether a file has changed, and a new agent could load those of every legion."""
        stamps = _stamp_legions(legions)
        if stamps in (self.stamps, self._refused):
            return False
        for legion in legions:
            for problem in check_tls_files(legion, must_open=True):
                self._log_line(f"legion {legion.name}: keeping the old TLS files: {problem.reason}")
                self._refused = stamps
        return stamps != self._refused


def _stamp_legions(legions: Iterable[LegionSpec]) -> dict[str, str]:
    """Return a text that changes with the contents of its files for each legion that has any."""
    stamps = {}
    for legion in legions:
        etcd = legion.etcd
        if etcd is None or not etcd.uses_tls:
            continue
        if paths := [path for path in (etcd.ca, etcd.certificate, etcd.key) if path]:
            stamps[legion.name] = " ".join(map(_stamp_file, paths))
    return stamps


def _stamp_file(path: str) -> str:
    """Return a digest, because deployment tools also rewrite files that have not changed."""
    try:
        fd = pathpolicy.open_path(path, "read", os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            return sha256(os.read(fd, _MAX_FILE_SIZE)).hexdigest()
        finally:
            os.close(fd)
    except OSError:
        return "unreadable"
