"""Tell whether all new lines of a log file can be attributed to one run of one daemon."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress

from lowsuper.core.spec.model import is_rotated, master_log_of
from lowsuper.linux.paths.safepath import canonical_path, locate_file
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


# A program that opens its log itself to write the line for a `log:` probe needs an unshared file,
# without rotation, `overlap` or `keep_children`.
class LogWriters:
    """Counts the configured writers of each log file, once for each configuration."""

    def __init__(self, get_config: Callable[[], MasterSpec]) -> None:
        self._get_config = get_config
        self._counted: MasterSpec | None = None
        self._counts: dict[str, int] = {}

    def is_shared(self, daemon: DaemonSpec) -> bool:
        """Return whether a daemon's `log` is a file that another daemon or the master writes."""
        if daemon.log is None or daemon.log.kind != "file":
            return False
        path = _resolve(daemon.log.path)
        return self._count_writers(path) > 1 or _is_master_output(path)

    def is_alone(self, daemon: DaemonSpec) -> bool:
        """Return whether a daemon's `log` is a file that only its current run writes."""
        if daemon.log is None or daemon.log.kind != "file":
            return False
        # Lines of an earlier run can still arrive, from its processes or through the logger.
        if daemon.overlap or daemon.keep_children or is_rotated(daemon):
            return False
        return not self.is_shared(daemon)

    def needs_capture(self, daemon: DaemonSpec) -> bool:
        """Return whether a `log:` probe gets a daemon's lines from a relay.

        A log can lose the line, and does not tell who wrote it. But `log_direct` forbids a pipe,
        and a smart daemon should depend on no relay unless it must.
        """
        return not daemon.log_direct and (daemon.pidfile is None or self.is_shared(daemon))

    def _count_writers(self, path: str) -> int:
        config = self._get_config()
        if config is not self._counted:
            self._counted = config
            self._counts = {}
            for each in _list_logs(config):
                self._counts[each] = self._counts.get(each, 0) + 1
        return self._counts.get(path, 0)


def _list_logs(config: MasterSpec) -> Iterator[str]:
    """Yield each log file once for each of its writers."""
    if path := master_log_of(config):
        yield _resolve(path)
    for daemon in config.daemons:
        logs = filter(None, (daemon.log, daemon.log_stderr))
        yield from {_resolve(log.path) for log in logs if log.kind == "file"}


def _resolve(path: str) -> str:
    return canonical_path(locate_file(path))


def _is_master_output(path: str) -> bool:
    """Return whether the master's standard output or error leads to a file."""
    for fd in (1, 2):
        with suppress(OSError):
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                return True
    return False
