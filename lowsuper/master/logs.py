"""Routes the output of the master and its daemons, and gives clients access to it."""

from __future__ import annotations

import os
from contextlib import suppress
from resource import RLIMIT_NOFILE, getrlimit
from stat import S_ISREG

from lowsuper.core.spec.model import has_processed_output, is_rotated
from lowsuper.linux import inotify
from lowsuper.log import streams
from lowsuper.log.drain import DrainTimeout
from lowsuper.log.tee import TeeClient, captured_daemons, muted_daemons
from lowsuper.process.plan import LOG_FD

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.saved_state import SavedTee
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.linux.loop import EventLoop
    from lowsuper.log.logger import LoggerClient
    from lowsuper.log.relay import OutputRelays
    from lowsuper.log.tail import LogFollower, RingBufferSource
    from lowsuper.master.relays import LogRelays
    from lowsuper.master.runtime import ProcessRuntime
    from lowsuper.master.users import DaemonUsers
    from lowsuper.process.plan import SpawnPlan


class LogManager:
    """Manages the master's log and the optional logger and tee processes."""

    # Created on first use.
    logger: LoggerClient | None = None  # writes the logs that daemons cannot write directly
    tee: TeeClient | None = None  # forwards and buffers the output of daemons without `log`
    relays: LogRelays | None = None
    _is_jailed = False  # in a jail with a separate root
    _spec: MasterSpec | None = None
    _late_stop_requests = 0  # received during `wait_for_syslog`

    def __init__(
        self,
        runtime: ProcessRuntime,
        users: DaemonUsers,
        find_probe_relays: Callable[[], OutputRelays | None],
    ) -> None:
        self._find_probe_relays = find_probe_relays
        self._runtime, self._log, self._users = runtime, runtime.log, users
        self._drain: DrainTimeout | None = None

    def resume(self, tee: SavedTee | None) -> None:
        """Take over the tee process of the previous program."""
        if tee is not None:
            self._create_tee(tee)

    def configure(self, spec: MasterSpec) -> None:
        """Apply the log settings, starting the tee and the logger if they are needed."""
        self._is_jailed = spec.jail is not None and spec.jail.has_separate_root
        self._spec = spec
        self._configure_tee(spec)
        self._reopen_relayed()
        if self.logger is None:
            options = (spec.log_maxsize, spec.log_max_age, spec.log_backups, spec.log_backupname)
            if options == (None,) * 4 and all(
                daemon.log is None and daemon.log_stderr is None for daemon in spec.daemons
            ):
                return  # fast path: there may be thousands of daemons
            if not streams.needs_logger(spec):
                return
            from lowsuper.log.logger import LoggerClient

            runtime = self._runtime
            self.logger = LoggerClient(runtime.loop, runtime.spawner, self._log, self._log.put)
        for daemon in spec.daemons:
            if daemon.pidfile is not None and is_rotated(daemon):  # it may be running already
                with suppress(OSError):  # the logger reports the missing directory
                    self.make_directories(daemon)
        self.logger.configure(spec, self._users.identities)

    def _configure_tee(self, spec: MasterSpec) -> None:
        fd_limit = getrlimit(RLIMIT_NOFILE)[0]
        buffered, muted = captured_daemons(spec, fd_limit), muted_daemons(spec, fd_limit)
        if self.tee is None and (buffered or muted):
            self._create_tee()
        if self.tee is not None:
            self.tee.configure(buffered, muted=muted, prefix_names=spec.log_prefix)

    def _create_tee(self, saved: SavedTee | None = None) -> None:
        self.tee = TeeClient(self._runtime, saved)
        self._log.on_redirect = self.tee.update_outputs

    def flush(self) -> None:
        """Flush the master's log, placing exit messages after the daemon's last output."""
        exited, self._log.exited_daemons = self._log.exited_daemons, []
        if self.tee is not None:
            self.tee.send_pending()
            if exited or (self._log.has_new and self.tee.needs_sync):
                self._log.has_new = False
                self.tee.sync(self._log.flush, exited)
            if self.tee.is_syncing:
                return
        self._log.flush()

    def get_relays(self) -> LogRelays:
        """Return the log relays, importing and creating them on first use."""
        if self.relays is None:
            from lowsuper.master.relays import LogRelays

            self.relays = LogRelays(self._runtime.loop, self._runtime.spawner, self._log.put)
        return self.relays

    def select_relayed(self, spec: DaemonSpec, plan: SpawnPlan) -> list[int]:
        """Return the descriptors that need a relay, to be processed or to be reopened."""
        if plan.has_tty:
            return []
        targets = []
        if has_processed_output(spec):
            targets = [*self.get_relays().select_processed(spec)]
        elif not (spec.log or spec.log_stderr or [x for x in plan.fds if x.fd in (1, 2)]):
            return []  # the pipes of the tee
        if targets == [1, 2]:
            return targets
        targets += self._select_master_file(plan)
        is_restricted = plan.uid or os.geteuid() or self._is_jailed or spec.root is not None
        if not (is_restricted or has_processed_output(spec) or (spec.log and spec.log.piped)):
            return targets
        from lowsuper.log.reopen import select_streams

        return [*{*targets, *select_streams(spec, plan, is_jailed=self._is_jailed)}]

    def _select_master_file(self, plan: SpawnPlan) -> list[int]:
        """Return the streams that lead to the master's log file, which `>/dev/stderr` truncates."""
        targets = []
        for source in plan.fds:
            if source.fd in (1, 2):
                is_same = S_ISREG(os.fstat(source.fd).st_mode)
            else:
                path = plan.log if source.fd == LOG_FD else source.path
                is_same = bool(path) and os.fsdecode(path or b"") == self._log.path
            if is_same and source.target in (1, 2):
                targets.append(source.target)
        return targets

    def add_relays(self, spec: DaemonSpec, plan: SpawnPlan, opened: list[int]) -> SpawnPlan:
        """Return a plan with the necessary relays. The caller closes the additions to `opened`."""
        targets = self.select_relayed(spec, plan)
        return self.get_relays().add(spec, plan, targets, opened) if targets else plan

    def make_directories(self, spec: DaemonSpec) -> None:
        """Apply `log-mkdir` to a daemon's log files, or raise KernelError."""
        if self._spec is not None and self._spec.log_mkdir and (spec.log or spec.log_stderr):
            from lowsuper.log.directories import create_for_daemon

            create_for_daemon(self._spec, spec, self._users.find)

    def reopen_moved(self, spec: DaemonSpec) -> None:
        """Before a start, reopen the daemon's rotated logs if they were moved or deleted."""
        self.make_directories(spec)
        if self.logger is not None:
            for each in streams.logger_specs(spec):
                self.logger.reopen_if_moved(each.name)

    def flush_relays(self, name: str) -> None:
        """Wait briefly for the relayed output of a daemon that has exited."""
        if self.relays is not None:
            self.relays.flush(name)

    def find_rings(self, spec: DaemonSpec) -> RingBufferSource | None:
        """Return the process that buffers a daemon's recent output: tee, logger or None."""
        return self.tee if spec.log is None or self.logger is None else self.logger

    def reopen(self, *, rotate: bool) -> None:
        """Reopen or rotate the master's log file and the files of the logger and the relays."""
        has_relayed = self._reopen_relayed()
        has_rotated = self.logger is not None and self.logger.reopen(rotate=rotate)
        if has_rotated and (self._log.uses_logger or self._log.path is None):
            return
        if self._log.path is not None or rotate or not has_relayed:
            self._log.reopen(rotate)

    def _reopen_relayed(self) -> bool:
        """Reopen the moved files of all relays, and return whether any relay has a file."""
        groups = (self.relays, self._find_probe_relays())
        results = [each.reopen() for each in groups if each is not None]
        return any(results)

    def tail(self, spec: DaemonSpec, lines: int) -> bytes:
        """Return the last lines of a daemon's output.

        Raises:
            LowsuperError: The output is unavailable.
        """
        from lowsuper.log.tail import tail

        return tail(spec, lines, self.find_rings(spec), self._users.uid_of(spec))

    def follow(
        self, spec: DaemonSpec, wake: Callable[[], None], worker_loop: EventLoop | None = None
    ) -> LogFollower:
        """Return a reader for a daemon's future output: see `log.tail`.

        Args:
            wake: Called when new output is available.
            worker_loop: The event loop of a worker process. Default: the master's loop.

        Raises:
            LowsuperError: The output is unavailable.
        """
        from lowsuper.log.tail import LogFollower

        loop, watcher = self._runtime.loop, self._runtime.watcher
        if worker_loop is not None:
            loop, watcher = worker_loop, inotify.FileWatcher(worker_loop)
        uid, rings = self._users.uid_of(spec), self.find_rings(spec)
        return LogFollower(spec, wake, loop=loop, watcher=watcher, rings=rings, uid=uid)

    def wait_for_syslog(self, stop_requests: int) -> None:
        """Let the relays of the exited daemons send their queued lines; see `stop_tee`."""
        if self.relays is not None:
            self._late_stop_requests = self.relays.wait_for_syslog(stop_requests) - stop_requests

    def stop_tee(self, stop_requests: int) -> None:
        """Write the remaining output of the exited daemons, and stop the tee.

        Args:
            stop_requests: The number received so far. A second request ends the wait for a slow
                reader.
        """
        self._drain = DrainTimeout(stop_requests + self._late_stop_requests)
        if self.tee is not None:
            self._log.on_redirect = None
            self.tee.close(self._drain)
            self.tee = None

    def close(self) -> None:
        """Write the last lines, and disconnect from the logger."""
        if self.logger is not None:
            self._log.flush()
            self.logger.close()
        self._log.drain(self._drain)
