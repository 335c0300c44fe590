"""Keep the exit status of a smart daemon's start command until the pidfile is valid.

A reload, a re-exec and a change of master all end the run that tracks the command, but a failed
start must still be recognized afterwards. The daemon's record therefore holds the command's
identity and, once it has exited, its status.
"""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.core.events import PidfileChanged
from lowsuper.linux import process_identity
from lowsuper.linux.loop import HANGUP, READ
from lowsuper.linux.pidfd import exit_status, may_report_status
from lowsuper.pidfile.domain import open_exact_process
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.spec.identity import ProcessId
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.pidfile.registry import PidfileRegistry, SmartDaemonEntry


class LauncherWatch:
    """Waits for the exit status of a start command that no run tracks."""

    def __init__(
        self, loop: EventLoop, identity: ProcessId, pidfd: int, on_exit: Callable[[], None]
    ) -> None:
        """Take ownership of `pidfd`."""
        self._loop = loop
        self.identity = identity
        self._pidfd = pidfd
        self.on_exit = on_exit
        self.status: int | None = None
        loop.watch(pidfd, READ, self._on_exited)

    def _on_exited(self) -> None:
        if exit_status(self._pidfd) is None and may_report_status(self._pidfd):
            self._loop.unwatch(self._pidfd)
            self._loop.watch(self._pidfd, HANGUP, self._finish)  # until its parent reaps it
        else:
            self._finish()

    def _finish(self) -> None:
        self.status = exit_status(self._pidfd)
        self.close()
        self.on_exit()

    def close(self) -> None:
        """Stop waiting."""
        self._pidfd = self._loop.close_fd(self._pidfd)


class LauncherTracker:
    """Records the start commands of the smart daemons that have no valid pidfile yet."""

    def __init__(
        self, loop: EventLoop, registry: PidfileRegistry, post: Callable[[str, DaemonEvent], None]
    ) -> None:
        """Create a tracker that watches no command."""
        self._loop = loop
        self._registry = registry
        self._post = post
        self._watches: dict[str, LauncherWatch] = {}  # by pidfile

    def update(self, entry: SmartDaemonEntry, *, is_released: bool = False) -> int | None:
        """Bring a daemon's record up to date; return the command's wait status if it is known.

        Args:
            entry: A daemon whose kill domain is not empty.
            is_released: The caller is about to release the daemon's run.

        Raises:
            OSError: No descriptor is available.
        """
        record = entry.record
        run = entry.daemon_run
        if record is None or run is None or record.main is not None:
            return None
        if record.launcher_status is not None:
            return record.launcher_status
        launcher = record.launcher
        status = run.launcher_status
        if launcher is None and (process := process_identity.find_process(run.launched_pid)):
            launcher = process.id
        if status is None and launcher is not None and (is_released or not run.launched_pid):
            status = self._watch(entry, launcher)
        updated = record.replace(launcher=launcher, launcher_status=status)
        if updated != record:
            self._registry.save(entry, updated)
        return status

    def _watch(self, entry: SmartDaemonEntry, launcher: ProcessId) -> int | None:
        """Have the pidfile checked when the command exits; return its status if it already has."""
        name = entry.spec.name

        def on_exit() -> None:
            self._post(name, PidfileChanged())

        watch = self._watches.get(entry.path)
        if watch is not None and watch.identity == launcher:
            watch.on_exit = on_exit  # a reload may have renamed the daemon
            return watch.status
        self.forget(entry.path)
        pidfd = open_exact_process(launcher)
        if pidfd >= 0:
            self._watches[entry.path] = LauncherWatch(self._loop, launcher, pidfd, on_exit)
        return None

    def forget(self, pidfile: str) -> None:
        """Stop watching the start command that belongs to a pidfile."""
        watch = self._watches.pop(pidfile, None)
        if watch is not None:
            watch.close()

    def close(self) -> None:
        """Stop watching all commands."""
        for pidfile in tuple(self._watches):
            self.forget(pidfile)
