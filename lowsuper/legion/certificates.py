"""Tells the master when the agent must restart to load renewed TLS files for etcd.

The agent reads them only at its start, because it then gives up the privileges to do so.
"""

from __future__ import annotations

import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from lowsuper.core.spec.legion import LegionSpec


class CertificateFiles:
    """Remembers the versions of the legions' TLS files."""

    def __init__(self, log_line: Callable[[str], None]) -> None:
        """Start without any known versions."""
        self._log_line = log_line
        self.stamps: dict[str, str] = {}  # by legion; missing after an upgrade from 1.8.0

    def record(self, legions: Iterable[LegionSpec]) -> None:
        """Remember the files that a new agent is about to load."""
        self.stamps = {each.name: stamp for each in legions if (stamp := _stamp_legion(each))}

    def take_renewal(self, legion: LegionSpec) -> bool:
        """Return whether a legion's files have changed since the last call, and are usable."""
        stamp = _stamp_legion(legion)
        if not stamp or stamp == self.stamps.get(legion.name):
            return False
        self.stamps[legion.name] = stamp
        from lowsuper.legion.etcd.tls import check_tls_files  # loads OpenSSL

        problems = check_tls_files(legion, must_open=True)
        for problem in problems:
            self._log_line(f"legion {legion.name}: keeping the old TLS files: {problem.reason}")
        return not problems


def _stamp_legion(legion: LegionSpec) -> str:
    """Return a text that changes with each of a legion's TLS files, or "" if it has none."""
    etcd = legion.etcd
    if etcd is None or not etcd.uses_tls:
        return ""
    return " ".join(_stamp_file(path) for path in (etcd.ca, etcd.certificate, etcd.key) if path)


def _stamp_file(path: str) -> str:
    try:
        status = os.stat(path)
    except OSError:
        return "missing"
    return f"{status.st_ino}:{status.st_size}:{status.st_ctime_ns}"
