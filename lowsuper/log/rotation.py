"""Give each log file one rotation, however many daemons write to it. This module is pure.

A writer without the rotation would stay behind in a backup, and one with lower limits would delete
the backups of the others. So all writers get the limits that keep the most.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from lowsuper.linux.native import lib
lazy from lowsuper.log.streams import LogStream

# From the naming that keeps the fewest backups to the one that keeps all.
_NAMINGS = (lib.LOWSUPER_LOG_FIXED, lib.LOWSUPER_LOG_NUMBERED, lib.LOWSUPER_LOG_TIME)


# Another master's `log_direct` daemon, or a smart daemon without its master, does not notice a
# rotation, and keeps writing to the backup.
class FileRotations:
    """The rotation of each file for which any writer has set one."""

    def __init__(self, streams: Iterable[LogStream], resolve: Callable[[str], str]) -> None:
        """`resolve` returns the same name for all paths that lead to one file."""
        self._resolve = resolve
        self._by_file: dict[str, LogStream] = {}
        for stream in streams:
            if stream.path and stream.is_rotated:
                file = resolve(stream.path)
                earlier = self._by_file.get(file)
                self._by_file[file] = stream if earlier is None else _merge(earlier, stream)

    def __bool__(self) -> bool:
        """Return whether any file is rotated."""
        return bool(self._by_file)

    def apply(self, stream: LogStream) -> LogStream:
        """Return a stream's settings with the rotation of its file, if that has one."""
        rotation = self._find(stream.path)
        if rotation is None:
            return stream
        return stream.replace(
            is_rotated=True,
            max_bytes=rotation.max_bytes,
            max_age=rotation.max_age,
            naming=rotation.naming,
            backups=rotation.backups,
            backup=rotation.backup,
        )

    def _find(self, path: str) -> LogStream | None:
        if not (path and self._by_file):
            return None
        return self._by_file.get(self._resolve(path))


def _merge(first: LogStream, second: LogStream) -> LogStream:
    keeper = max(first, second, key=lambda each: _NAMINGS.index(each.naming))
    return keeper.replace(
        max_bytes=max(first.max_bytes, second.max_bytes),
        max_age=max(first.max_age, second.max_age),
        backups=max(first.backups, second.backups),
    )
