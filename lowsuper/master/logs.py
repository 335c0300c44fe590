"""Routes the output of the master and its daemons, and gives clients access to it."""

from __future__ import annotations

from lowsuper.linux.inotify import Watcher
from lowsuper.log.tee import Tee, find_kept

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from lowsuper.core.handover import SavedTee
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.linux.loop import Loop
    from lowsuper.log.drain import Drain
    from lowsuper.log.master import Log
    from lowsuper.log.process import Logger
    from lowsuper.log.tail import Follower, Rings
    from lowsuper.master.runtime import Runtime
    from lowsuper.process.plan import Identity


class Logs:
    """Manages the master's log and the optional logger and tee processes."""

    def __init__(
        self,
        runtime: Runtime,
        log: Log,
        uid_of: Callable[[DaemonSpec], int],
        *,
        is_jailed: bool = False,
    ) -> None:
        """Store the dependencies. The logger and the tee are started on demand.

        Args:
            uid_of: Returns the UID that a daemon runs as.
            is_jailed: Never start a tee, so that only the master and daemons run in the jail.
        """
        self._is_jailed = is_jailed
        self._drain: Drain | None = None
        self._runtime, self._log, self._uid_of = runtime, log, uid_of
        self.logger: Logger | None = None  # writes the logs that daemons cannot write directly
        self.tee: Tee | None = None  # forwards and buffers the output of daemons without `log`

    def resume(self, tee: SavedTee | None) -> None:
        """Take over the tee process of the previous program."""
        if tee is not None:
            self._make_tee(tee)

    def use(self, spec: MasterSpec, identities: Mapping[str, Identity]) -> None:
        """Apply the log settings, starting the tee and the logger if they are needed."""
        self._use_tee(spec)
        if self.logger is None:
            options = (spec.log_maxsize, spec.log_max_age, spec.log_backups, spec.log_backupname)
            if options == (None,) * 4 and all(daemon.log is None for daemon in spec.daemons):
                return  # the common case; avoids the import
            from lowsuper.log.streams import has_managed

            if not has_managed(spec):
                return
            from lowsuper.log.process import Logger

            runtime = self._runtime
            self.logger = Logger(runtime.loop, runtime.spawner, self._log, self._log.put)
        self.logger.use(spec, identities)

    def _use_tee(self, spec: MasterSpec) -> None:
        from resource import RLIMIT_NOFILE, getrlimit

        kept = [] if self._is_jailed else find_kept(spec, getrlimit(RLIMIT_NOFILE)[0])
        if self.tee is None and kept:
            self._make_tee()
        if self.tee is not None:
            self.tee.use(kept, has_names=spec.log_prefix)

    def _make_tee(self, known: SavedTee | None = None) -> None:
        runtime = self._runtime
        self.tee = Tee(runtime.loop, runtime.spawner, self._log.put, runtime.null_fd, known)
        self._log.moved = self.tee.renew_outputs

    def end_turn(self) -> None:
        """Flush the master's log, placing exit messages after the daemon's last output."""
        ended, self._log.ended = self._log.ended, []
        if self.tee is not None:
            self.tee.end_turn()
            if ended or (self._log.has_new and self.tee.goes_first):
                self._log.has_new = False
                self.tee.precede(self._log.flush, ended)
            if self.tee.is_awaited:
                return
        self._log.flush()

    def find_rings(self, spec: DaemonSpec) -> Rings | None:
        """Return the process that buffers a daemon's recent output: tee, logger or None."""
        return self.tee if spec.log is None else self.logger

    def reopen(self, *, rotate: bool) -> None:
        """Reopen or rotate the master's log file and the logger's files."""
        if (
            self.logger is not None
            and self.logger.act(rotate=rotate)
            and (self._log.is_poured or self._log.path is None)
        ):
            return
        self._log.reopen(rotate)

    def tail(self, spec: DaemonSpec, lines: int) -> bytes:
        """Return the last lines of a daemon's output.

        Raises:
            LowsuperError: The output is unavailable.
        """
        from lowsuper.log.tail import tail

        return tail(spec, lines, self.find_rings(spec), self._uid_of(spec))

    def follow(
        self, spec: DaemonSpec, wake: Callable[[], None], alone: Loop | None = None
    ) -> Follower:
        """Return a reader for a daemon's future output: see `log.tail`.

        Args:
            wake: Called when new output is available.
            worker_loop: The event loop of a worker process. Default: the master's loop.

        Raises:
            LowsuperError: The output is unavailable.
        """
        from lowsuper.log.tail import Follower

        loop, watcher = self._runtime.loop, self._runtime.watcher
        if alone is not None:
            loop, watcher = alone, Watcher(alone)
        uid, rings = self._uid_of(spec), self.find_rings(spec)
        return Follower(spec, wake, loop=loop, watcher=watcher, rings=rings, uid=uid)

    def end_tee(self, stop_requests: int) -> None:
        """Write the remaining output of the exited daemons, and stop the tee.

        Args:
            stop_requests: The number received so far. A second request ends the wait for a slow
                reader.
        """
        from lowsuper.log.drain import Drain

        self._drain = Drain(stop_requests)
        if self.tee is not None:
            self._log.moved = None
            self.tee.close(self._drain)
            self.tee = None

    def close(self) -> None:
        """Write the last lines, and disconnect from the logger."""
        if self.logger is not None:
            self._log.flush()
            self.logger.close()
        self._log.drain(self._drain)
