"""Replace log files that were deleted, or rotated by another master, while they were open."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from stat import S_ISREG

from lowsuper.core.base.units import SECOND
from lowsuper.linux.native import lib
from lowsuper.log.losses import OutputLosses
lazy from lowsuper.linux import inotify
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.log.master import MasterLog

DELAY = SECOND // 5  # a new file would make a running `rm -r` fail
MAX_RESCUED_BYTES = 4 << 20
STDERR = "/proc/self/fd/2"


# Lines are dropped while a directory is missing. With `log-mkdir`, the first reopening after a
# dropped line creates it. Only the logger notices by itself that it is back; a relay needs a
# reload.
class Recovery:
    """Calls a function that replaces files, and again when a directory that it lacked appears."""

    def __init__(self, loop: EventLoop, replace: Callable[[], Iterable[str]]) -> None:
        """`replace` returns the directories that are missing."""
        self._loop = loop
        self._replace = replace
        self._watcher = inotify.FileWatcher(loop)
        self._timer = ("deleted logs", id(self))

    def schedule(self) -> None:
        """Replace the files after a short delay."""
        if not self._loop.timer_deadline(self._timer):
            self._loop.set_timer(self._timer, self._loop.now() + DELAY, self._run)

    def _run(self) -> None:
        self._watcher.close()
        for directory in self._replace():
            with suppress(OSError):  # a reload also recovers
                self._watcher.expect(directory, self._run)
            if os.access(directory, os.W_OK):
                self.schedule()

    def close(self) -> None:
        """Stop waiting."""
        self._loop.cancel_timer(self._timer)
        self._watcher.close()


class MasterLogRecovery:
    """Does for the master's log file what the logger does for the files that it writes."""

    _watch_id = 0
    _deleted_at: int | None = None  # the size of the file when it was deleted

    def __init__(
        self,
        loop: EventLoop,
        log: MasterLog,
        watcher: inotify.FileWatcher,
        done: Callable[[], None],
    ) -> None:
        """`done` is called after the file was replaced."""
        self._log = log
        self._watcher = watcher
        self._done = done
        self._recovery = Recovery(loop, self._replace)
        self.losses = OutputLosses(log.put)

    def watch(self) -> None:
        """Watch the file that is now standard error. Its removal or rotation sets attributes."""
        self.close()
        self._deleted_at = None
        for path in list(self.losses.ongoing):
            self.losses.report(path, f"log file {path}: writing resumed; lines were dropped")
        if S_ISREG(os.fstat(2).st_mode):
            with suppress(OSError):  # a reload also recovers
                path = os.readlink(STDERR)
                self._watch_id = self._watcher.add(path, self._check, inotify.IN_ATTRIB)
            self._check()

    def _check(self) -> None:
        status = os.fstat(2)
        # Some FUSE file systems never count links.
        if self._deleted_at is None and not status.st_nlink and self._log.has_moved():
            self._deleted_at = status.st_size
            self._recovery.schedule()
        elif status.st_nlink and lib.lowsuper_log_rotated_at(2) and self._log.has_moved():
            self._log.reopen(rotate=False)
            self._done()

    def _replace(self) -> list[str]:
        path = self._log.path
        rescued = b""
        assert path is not None
        problem = "its directory is missing or not writable"
        missing = [os.path.dirname(path)]
        if os.access(missing[0], os.W_OK):
            self._log.flush()
            with suppress(OSError), open(STDERR, "rb", 0) as old:
                rescued = os.pread(old.fileno(), MAX_RESCUED_BYTES, self._deleted_at or 0)
            try:
                self._log.open(path, rescued[: rescued.rfind(b"\n") + 1])
            except OSError as error:
                problem = str(error)
                missing = []
            else:
                self._done()
                return []
        text = f"log file {path} was deleted: {problem}; dropping lines"
        self.losses.report(path, text, is_ongoing=True)
        return missing

    def close(self) -> None:
        """Stop watching."""
        self._watcher.remove(self._watch_id)
        self._recovery.close()
