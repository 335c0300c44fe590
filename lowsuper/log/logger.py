"""Control the logger process, which writes log files and ring buffers (`logger.c`).

Each stream has a FIFO, `log-INSTANCE/NAME.fifo` in the state directory, which only root or the
master's user can reach. The daemon opens it read-write, so it never gets a broken pipe. If the
logger dies, output stays in the FIFO until the next logger reads it.

The configuration determines the daemon FIFOs. `log.run_fifos` adds and drops the run FIFOs.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress
from errno import EAGAIN, ECONNRESET, EINVAL, ENOENT, ENOSPC, EREMOTE
from resource import RLIMIT_NOFILE, getrlimit
from select import POLLOUT, poll

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.model import is_rotated
from lowsuper.linux import inotify, statedir, unix
from lowsuper.linux.files import closing_fd
from lowsuper.linux.local_files import LocalFiles
from lowsuper.linux.loop import READ
from lowsuper.linux.native import ffi, lib, move_high
from lowsuper.linux.primitives import _socket
from lowsuper.linux.safepath import locate_file
from lowsuper.log.drain import EXIT_TIMEOUT_MS, STALL_SECONDS, count_unread
from lowsuper.log.logger_process import MESSAGE_SIZE, SHORT_TIMEOUT_MS, TIMEOUT_MS, connect
from lowsuper.log.losses import OutputLosses
from lowsuper.log.streams import (
    FIFO_FLAGS,
    MASTER,
    RING_HEADER_BYTES,
    RUN_SEPARATOR,
    WRITER_FLAGS,
    LogStream,
    backup_name,
    logger_directory,
    logger_specs,
    open_log_directory,
    open_unrotated,
    run_stream_of,
    stderr_spec,
    stream_of,
    stream_of_master,
)
from lowsuper.process.spawn import wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.linux.loop import EventLoop
    from lowsuper.log.master import MasterLog
    from lowsuper.process.plan import UserIdentity
    from lowsuper.process.spawn import Spawner


TIMER, RECOVERY_TIMER = "logger", "deleted logs"
FDS_PER_DAEMON = 10  # an upper bound
MAX_ATTEMPTS = 100  # 10 ms apart, which gives an exiting logger time to finish
OPTIONAL_ATTEMPTS = 10  # likewise, if relays can do the work
RUN_SHARE = 7 / 8  # of the logger's capacity; the rest is for logs that no relay can write
SECOND = 1_000_000_000
RECOVERY_DELAY = SECOND // 5  # a new file would make a running `rm -r` fail
RING_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_passed_fd = ffi.new("int32_t *")


class LoggerClient:
    """Starts or connects to the logger process and sends it commands."""

    def __init__(
        self, loop: EventLoop, spawner: Spawner, log: MasterLog, log_line: Callable[[str], None]
    ) -> None:
        """Create a disconnected client. `log` is the master's log, which may also be rotated."""
        self._loop, self._spawner, self._log, self._log_line = loop, spawner, log, log_line
        self._spec: MasterSpec | None = None
        self._channel: _socket.socket | None = None
        self._directory = ""
        self._dir_fd = -1
        self._streams: dict[str, LogStream] = {}
        self._added: set[str] = set()
        self._files: dict[str, object] = {}  # the identity of each log file when it was added
        self._parents: dict[str, object] = {}  # likewise, of its directory
        self._dropping: set[str] = set()
        self._fifos: dict[str, int] = {}  # read ends: see `_hold_fifo`
        self._started = self._stalled_until = self._unavailable_until = 0.0
        self._identities: Mapping[str, UserIdentity] = {}
        self._capacity = 0  # 0 for the logger of an earlier release, which has no run FIFOs
        self._has_spare_fds = False
        self._may_hang = False  # a rotated log is on a file system that can hang
        self._local = LocalFiles()
        self._watcher: inotify.FileWatcher | None = None  # awaits deleted log directories
        self.runs: dict[str, list[str]] = {}  # the run FIFOs of each log, oldest first
        self.losses = OutputLosses(log_line)
        self._subscribers: dict[str, list[Callable[[], None]]] = {}
        self._message = ffi.new("struct lowsuper_log_msg *")

    # Interface for the master.

    def configure(self, spec: MasterSpec, identities: Mapping[str, UserIdentity]) -> None:
        """Add and remove logs so that the logger matches the configuration.

        An error in a daemon's log makes its next start fail. Other errors are logged.
        """
        self._spec, self._identities = spec, identities
        self._has_spare_fds = FDS_PER_DAEMON * len(spec.daemons) <= getrlimit(RLIMIT_NOFILE)[0]
        previous = self._streams
        self.replace_if_deleted()
        if self._channel is None and self._fifos:
            self._sync_streams()  # the logger died, and an obsolete FIFO may still hold lines
        self._streams = {stream.name: stream for stream in self._list_streams(spec)}
        for name in previous.keys() - self._streams.keys():
            self.drop(name)
        for name, stream in self._streams.items():
            if previous.get(name) != stream:
                self._added.discard(name)
            self.reopen_if_moved(name)
        # A smart daemon may already be running, so no failed start would report its log error.
        smart = {daemon.name for daemon in spec.daemons if daemon.pidfile is not None}
        if self._streams or (self._channel is None and os.path.isdir(logger_directory(spec))):
            self._sync_streams(report_for=smart)
        if not self._streams:
            self._hang_up(SHORT_TIMEOUT_MS)

    def _list_streams(self, spec: MasterSpec) -> list[LogStream]:
        """Return the configured streams and the run FIFOs, and note whether a log can hang."""
        streams = [
            stream_of(each, self._uid_of(daemon))
            for daemon in spec.daemons
            for each in logger_specs(daemon)
        ]
        if is_rotated(spec) and self._log.path is not None:
            streams.append(stream_of_master(spec, self._log.path))
        self._may_hang = any(self._is_remote(each.path) for each in streams if each.path)
        logs = self._list_log_files() if self.runs else {}
        for log, names in self.runs.items():
            streams += (_with_rotation(self._streams[name], logs.get(log)) for name in names)
        return streams

    def _uid_of(self, daemon: DaemonSpec) -> int:
        identity = self._identities.get(daemon.name)
        return os.geteuid() if identity is None else identity.uid

    def _list_log_files(self) -> dict[str, LogStream]:
        """Return the settings that the configuration gives to new run FIFOs."""
        assert self._spec is not None
        return {
            each.name: run_stream_of(each, self._uid_of(daemon), locate_file(each.log.path))
            for daemon in self._spec.daemons
            for each in (daemon, stderr_spec(daemon))
            if each.log is not None and each.log.kind == "file"
        }

    def _is_remote(self, path: str) -> bool:
        try:
            self._local.stat(path)
        except OSError as error:
            return error.errno == EREMOTE
        return False

    def has_moved(self, name: str) -> bool:
        """Return whether a registered log file was moved, deleted or rotated."""
        path = self._streams[name].path if name in self._added else ""
        return bool(path) and _identify(path) != self._files.get(name, ())

    def reopen_if_moved(self, name: str) -> None:
        """Register a log again if it has moved. On failure, keep its file."""
        if self.has_moved(name):
            try:
                self._register(self._streams[name])
            except OSError as error:
                problem = f"cannot reopen {error}; continuing with the previous file"
                self._log_line(f"{_label(name)}: {problem}")

    def _schedule_recovery(self) -> None:
        if not self._loop.timer_deadline(RECOVERY_TIMER):
            self._loop.set_timer(RECOVERY_TIMER, self._loop.now() + RECOVERY_DELAY, self._recover)

    def _recover(self) -> None:
        """Create the deleted log files again, and watch for the directories that are missing."""
        watcher = self._watcher = self._watcher or inotify.FileWatcher(self._loop)
        watcher.close()
        missing = set()
        for name in [*filter(self.has_moved, self._streams)]:
            self._files.pop(name, None)  # a new file may get the same inode number
            if not os.access(directory := os.path.dirname(self._streams[name].path), os.W_OK):
                missing.add(directory)
            else:
                self.reopen_if_moved(name)
        for directory in missing:
            with suppress(OSError):  # a restart or a reload also recovers
                watcher.expect(directory, self._recover)
            if os.access(directory, os.W_OK):
                self._schedule_recovery()

    def replace_if_deleted(self) -> None:
        """Change to a new logger if the directory is gone. The old one exits after its writers."""
        if self._channel is None or os.access(self._directory, os.F_OK):
            return
        for name in [each for each in self._streams if RUN_SEPARATOR in each]:
            if name in self._fifos:
                self._send(lib.LOWSUPER_LOG_RELEASE, name)
            else:
                self.drop(name)
        self._hang_up(TIMEOUT_MS)
        self._log.uses_logger = False
        self._retry()

    def _sync_streams(self, report_for: Container[str] = ()) -> bool:
        """Connect to the logger and register every log; return False if a log was not added.

        Errors are logged for the master's log and for the daemons in `report_for`. A connection
        failure schedules its own retry and returns True.
        """
        try:
            is_new = self._connect()
        except OSError as error:
            if self._streams:
                self._log_line(f"cannot connect to the logger: {error}; retrying in 1 s")
                self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)
            return True
        has_all = True
        existing = {x[: -len(".fifo")] for x in os.listdir(self._dir_fd) if x.endswith(".fifo")}
        if is_new:
            self._adopt_runs(existing)
        for stream in [
            x for x in self._streams.values() if not x.is_fallback or x.name in existing
        ]:
            try:
                self._add(stream)
                if stream.name == MASTER and not self._log.uses_logger:
                    # This FIFO also carries the output of daemons without a `log` setting.
                    self._log.redirect_to_logger(os.open(self.fifo_of(MASTER), WRITER_FLAGS))
            except OSError as error:
                has_all = False
                if stream.name == MASTER or _label(stream.name) in report_for:
                    self._log_line(f"{_label(stream.name)}: {error}")
                if RUN_SEPARATOR in stream.name:  # no failed start will cause another attempt
                    self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)
        if is_new:
            self._send(lib.LOWSUPER_LOG_SETTLED)
        return has_all

    def _adopt_runs(self, names: set[str]) -> None:
        """Direct the run FIFOs of an earlier master to the logs that their daemons have now."""
        unknown = [each for each in names - self._streams.keys() if RUN_SEPARATOR in each]
        logs = self._list_log_files() if unknown else {}
        for name in unknown:
            if (log := logs.get(_label(name))) is not None:
                self._streams[name] = log.replace(name=name)
                self.runs.setdefault(log.name, []).append(name)
                with suppress(OSError):  # the caller tries again, and reports the error
                    self._add(self._streams[name])
                    self._enable_hangup(name)

    def _retry(self) -> None:
        """Register the logs again, and schedule another attempt on failure."""
        if not self._sync_streams():
            self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)

    def add_run(self, stream: LogStream) -> None:
        """Create a run FIFO, or raise OSError if a relay must write the log instead."""
        status = self._local.stat(stream.path)
        is_special = status is not None and not stat.S_ISREG(status.st_mode)
        if is_special or (self._may_hang and not stream.is_rotated):
            raise KernelError("logger", EREMOTE, stream.path)
        if self._channel is None and time.monotonic() >= self._unavailable_until:
            self._retry()
            if self._channel is None:
                self._unavailable_until = time.monotonic() + STALL_SECONDS
        if self._channel is None or self._is_full(_label(stream.name)):
            raise KernelError("logger", ENOSPC, stream.path)
        self._streams[stream.name] = stream
        self.runs.setdefault(_label(stream.name), []).append(stream.name)
        try:
            self._register(stream)
        except OSError:
            self.drop(stream.name)
            os.unlink(self.fifo_of(stream.name))
            raise

    def _is_full(self, log: str) -> bool:
        # The first run FIFO of a rotated log takes the place that is reserved for its fallback.
        is_reserved = log in self._streams and log not in self.runs
        excess = len(self._streams) - self._capacity * (1 if is_reserved else RUN_SHARE)
        return excess >= 0 and excess >= len(self.runs.keys() & self._streams.keys() - self._added)

    def serves(self, stream: LogStream) -> bool:
        """Return whether a stream is registered with these settings, and its FIFO has a name."""
        is_same = stream.name in self._added and self._streams[stream.name] == stream
        return is_same and os.access(self.fifo_of(stream.name), os.F_OK)

    def inspect_fifo(self, name: str, inspect: Callable[[int], bool]) -> bool:
        """Call `inspect` with a read end that reports POLLHUP if the FIFO has no writer."""
        if name in self._fifos:
            return inspect(self._fifos[name])
        with closing_fd(os.open(self.fifo_of(name), FIFO_FLAGS)) as fd:
            self._enable_hangup(name)
            return inspect(fd)

    def _enable_hangup(self, name: str) -> None:
        """Linux reports POLLHUP only to those readers of a FIFO that have seen a writer."""
        os.close(os.open(self.fifo_of(name), WRITER_FLAGS))

    def expect_writer(self, name: str) -> None:
        """Suppress POLLHUP for a FIFO until another writer has opened and closed it."""
        fd = move_high(os.open(self.fifo_of(name), FIFO_FLAGS))
        if name in self._fifos:
            os.close(self._fifos[name])
        self._fifos[name] = fd

    def drop(self, name: str) -> None:
        """Let the logger remove a stream after its last writer."""
        if self._streams.pop(name, None) is not None and RUN_SEPARATOR in name:
            self.runs[log := _label(name)].remove(name)
            if not self.runs[log]:
                del self.runs[log]
        self._added.discard(name)
        self._dropping.discard(name)
        self._files.pop(name, None)
        self._parents.pop(name, None)
        if name == MASTER and self._log.path is not None:
            self._log.open(self._log.path)
        self._send(lib.LOWSUPER_LOG_DROP, name)
        if name in self._fifos:
            os.close(self._fifos.pop(name))

    def fifo_of(self, name: str) -> str:
        """Return the path of a daemon's FIFO, which exists once its log is registered."""
        return f"{self._directory}/{name}.fifo"

    def open_ring(self, name: str) -> tuple[int, int]:
        """Return a descriptor and offset for a daemon's ring buffer. The caller closes it.

        Raises:
            OSError: The buffer cannot be opened; FileNotFoundError if it was not created yet.
        """
        path = f"{self._directory}/{name}.ring"
        return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), 0

    def has(self, name: str) -> bool:
        """Return whether the logger handles this daemon's output."""
        return name in self._streams

    def ensure_fifo(self, name: str) -> str:
        """Register a daemon's log if necessary and return the path of its FIFO.

        Raises:
            KernelError: The log cannot be opened.
        """
        self.reopen_if_moved(name)
        if not self.serves(self._streams[name]):
            self._added.discard(name)
            self._connect()
            try:
                self._add(self._streams[name])
            except KernelError as error:
                if error.errno != EAGAIN:
                    raise
                # The logger's queue is full, but the FIFO exists, so the daemon can start.
                self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)
        return self.fifo_of(name)

    def reopen(self, *, rotate: bool) -> bool:
        """Rotate or reopen the rotated logs; return whether there are any."""
        op = lib.LOWSUPER_LOG_ROTATE if rotate else lib.LOWSUPER_LOG_REOPEN
        streams = [each for each in self._streams.values() if each.path and each.is_rotated]
        rotated = set()
        for each in streams:
            if rotate and each.is_fallback and each.name not in self.runs:
                with suppress(OSError):
                    self._add(each)
            if each.name in self._added and not (rotate and each.path in rotated):
                self._send(op, each.name)
                rotated.add(each.path)  # the other streams of this file follow
            # The logger opens the file in the directory that it was given.
            if _identify(os.path.dirname(each.path)) != self._parents.get(each.name):
                self.reopen_if_moved(each.name)
        return bool(streams)

    def reopen_unrotated(self) -> None:
        """Reopen the other log files if they have moved."""
        for each in self._streams.values():
            if not each.is_rotated:
                self.reopen_if_moved(each.name)

    def subscribe(self, name: str, callback: Callable[[], None]) -> None:
        """Register a callback for new output; `request_notification` arms it."""
        self._subscribers.setdefault(name, []).append(callback)

    def unsubscribe(self, name: str, callback: Callable[[], None]) -> None:
        """Remove a callback that `subscribe` registered."""
        self._subscribers[name].remove(callback)

    def request_notification(self, name: str, total: int) -> None:
        """Notify subscribers once when the daemon's total output exceeds `total` bytes."""
        self._send(lib.LOWSUPER_LOG_FOLLOW, name, value=total)

    def close(self) -> None:
        """Let the logger write pending lines, and disconnect. It exits after its last writer."""
        has_died = self._channel is None
        self._hang_up(TIMEOUT_MS)
        if (has_died and self._streams) or any(map(count_unread, self._fifos.values())):
            self._sync_streams()  # the logger may have died
            if self._channel is None:
                self._report_unread()
            self._hang_up(SHORT_TIMEOUT_MS)
        self._loop.cancel_timer(TIMER)
        self._loop.cancel_timer(RECOVERY_TIMER)
        self._local.close()
        if self._watcher is not None:
            self._watcher.close()
        while self._fifos:
            os.close(self._fifos.popitem()[1])

    def _hang_up(self, timeout_ms: int) -> None:
        """Disconnect after the logger has emptied the FIFOs and reported its losses."""
        if self._channel is not None:
            self._channel.shutdown(_socket.SHUT_WR)
            while wait_readable(self._channel.fileno(), timeout_ms) and self._receive():
                pass
        self._disconnect()
        self._added.clear()

    def _report_unread(self) -> None:
        for name, fd in self._fifos.items():
            if size := count_unread(fd):
                self._log_line(
                    f"{_label(name)}: {size} bytes were not logged: no logger is running"
                )

    # Connection to the logger.

    def _connect(self) -> bool:
        """Connect to the logger, starting it if necessary; return False if already connected.

        Raises:
            OSError: The logger cannot be reached or started.
        """
        if self._channel is not None:
            return False
        assert self._spec is not None
        self._started, self._directory = time.monotonic(), logger_directory(self._spec)
        is_needed = self._streams or any(each.pidfile for each in self._spec.daemons)
        attempts = MAX_ATTEMPTS if is_needed else OPTIONAL_ATTEMPTS
        self._dir_fd, channel, self._capacity = connect(self._spawner, self._directory, attempts)
        if self._capacity < 0:
            self._log_line(
                "the logger is not responding, possibly due to disk I/O; logs may be delayed"
            )
        self._channel = channel
        self._loop.watch(channel.fileno(), READ, self._on_message)
        return True

    def _disconnect(self) -> None:
        if self._channel is not None:
            self._loop.unwatch(self._channel.fileno())
            self._channel.close()
            self._channel = None
            os.close(self._dir_fd)
            self._dir_fd = -1

    # Messages.

    def _add(self, stream: LogStream) -> None:
        """Register a log with the logger unless it is already registered.

        Raises:
            KernelError: The log cannot be opened or sent to the logger.
        """
        if stream.name not in self._added:
            self._register(stream)

    def _register(self, stream: LogStream) -> None:
        fds: list[int] = []
        identity: object = None
        try:
            fifo_fd = self._hold_fifo(stream, fds)
            message = ffi.new("struct lowsuper_log_msg *")
            message.op = lib.LOWSUPER_LOG_ADD
            message.name, message.uid = stream.name.encode(), stream.writer
            message.max_bytes, message.max_age_ns = stream.max_bytes, stream.max_age
            message.naming, message.backups = stream.naming, stream.backups
            message.value = lib.LOWSUPER_LOG_STAMPS * stream.has_stamps
            if stream.ring:
                message.ring_bytes = stream.ring
                fds.append(self._open_ring(stream))
            elif not stream.is_rotated:
                message.value |= lib.LOWSUPER_LOG_UNROTATED
                fds.append(open_unrotated(stream))
                status = os.fstat(fds[-1])
                if not stat.S_ISREG(status.st_mode):
                    raise KernelError("log", EINVAL, stream.path, "restart the daemon")
                identity = status.st_dev, status.st_ino
            else:
                directory_fd, file, shared = open_log_directory(stream)
                fds.append(directory_fd)
                message.file, message.shared = file, shared
                message.backup = backup_name(stream)
                identity = _identify(stream.path)
            self._send_packet(bytes(ffi.buffer(message)), [fifo_fd, fds[-1]])
        finally:
            for fd in fds:
                os.close(fd)
        self._added.add(stream.name)
        self._files[stream.name] = identity
        if stream.path and stream.is_rotated:
            self._parents[stream.name] = _identify(os.path.dirname(stream.path))

    def _hold_fifo(self, stream: LogStream, opened: list[int]) -> int:
        """Return a read end for the logger. The caller closes the additions to `opened`.

        Unless descriptors are scarce, the master also keeps one, so that the FIFO's contents
        survive when both daemon and logger are gone.
        """
        name, is_run = stream.name, RUN_SEPARATOR in stream.name
        if name in self._fifos and not is_run:
            # The FIFO may have been created again. If not, closing it now would discard its data.
            opened.append(self._fifos.pop(name))
        if name not in self._fifos and self._has_spare_fds:
            self._fifos[name] = move_high(self._open_fifo(stream))
        if name in self._fifos and is_run:
            return self._fifos[name]
        opened.append(self._open_fifo(stream))  # the logger of an earlier release cannot share it
        return opened[-1]

    def _open_fifo(self, stream: LogStream) -> int:
        name = f"{stream.name}.fifo"
        try:
            with suppress(FileExistsError):
                os.mkfifo(name, 0o600, dir_fd=self._dir_fd)
            fd = os.open(name, FIFO_FLAGS, dir_fd=self._dir_fd)
        except OSError as error:
            raise KernelError("log", error.errno or 0, f"{self._directory}/{name}") from error
        status = os.fstat(fd)
        if not stat.S_ISFIFO(status.st_mode):
            os.close(fd)
            raise KernelError(
                "log", EINVAL, f"{self._directory}/{name}", "the file is not a FIFO; remove it"
            )
        if status.st_uid != stream.uid:
            with suppress(PermissionError):  # the master may lack CAP_CHOWN
                # It may also lack CAP_DAC_OVERRIDE later. The directory is private.
                os.fchmod(fd, stat.S_IMODE(status.st_mode) | 0o660)
                os.fchown(fd, stream.uid, -1)  # allow the daemon's user to open /dev/stdout
        return fd

    def _open_ring(self, stream: LogStream) -> int:
        """Open or create a ring buffer file with all its space allocated.

        A failed allocation in the mapped file would later kill the logger with SIGBUS.
        """
        name, size = f"{stream.name}.ring", RING_HEADER_BYTES + stream.ring
        try:
            try:
                fd = os.open(name, RING_FLAGS, dir_fd=self._dir_fd)
                if os.fstat(fd).st_size == size:
                    return fd
                os.close(fd)
                os.unlink(name, dir_fd=self._dir_fd)
            except FileNotFoundError:
                pass
            fd = os.open(name, RING_FLAGS | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self._dir_fd)
            try:
                os.posix_fallocate(fd, 0, size)
            except OSError:
                os.close(fd)
                os.unlink(name, dir_fd=self._dir_fd)
                raise
        except OSError as error:
            raise KernelError("log", error.errno or 0, f"{self._directory}/{name}") from error
        return fd

    def _send(self, op: int, name: str = "", *, value: int = 0) -> None:
        if self._channel is None:
            return
        message = ffi.new("struct lowsuper_log_msg *")
        message.op, message.name, message.value = op, name.encode(), value
        try:
            self._send_packet(bytes(ffi.buffer(message)), [])
        except KernelError as error:
            self._log_line(str(error))

    def _send_packet(self, data: bytes, fds: list[int]) -> None:
        if self._channel is None:
            raise KernelError("logger", ENOENT, "")
        ancillary = unix.pack_fds(fds)
        try:
            self._channel.sendmsg([data], ancillary, _socket.MSG_DONTWAIT | _socket.MSG_NOSIGNAL)
        except OSError as error:
            if error.errno == EAGAIN and time.monotonic() >= self._stalled_until:
                poller = poll()
                poller.register(self._channel, POLLOUT)
                if not poller.poll(EXIT_TIMEOUT_MS):
                    self._stalled_until = time.monotonic() + STALL_SECONDS
                self._send_packet(data, fds)
                return
            advice = "the logger may be blocked on disk I/O" if error.errno == EAGAIN else ""
            raise KernelError("logger", error.errno or 0, "", advice) from error

    def _on_message(self) -> None:
        if not self._receive():
            self._on_logger_exit()

    def _receive(self) -> bool:
        """Handle the queued messages; return False if the logger has closed the connection."""
        while self._channel is not None:
            message = self._message
            size = lib.lowsuper_receive(self._channel.fileno(), message, MESSAGE_SIZE, _passed_fd)
            if size == -EAGAIN:
                break
            if size in (0, -ECONNRESET):
                return False
            if size != MESSAGE_SIZE:
                raise KernelError("recvmsg", -size if size < 0 else EINVAL, "logger")
            self._handle_message(
                message.op, ffi.string(message.name).decode(), message.err, message.value
            )
        return True

    def _handle_message(self, op: int, name: str, err: int, value: int) -> None:
        subject = "log file" if name == MASTER else f"{_label(name)}: log"
        if name in self._streams:
            subject += f" {self._streams[name].path}"
        if op == lib.LOWSUPER_LOG_DELETED or err == ENOENT:
            self._schedule_recovery()
        match op:
            case lib.LOWSUPER_LOG_READY:
                self._capacity = value
            case lib.LOWSUPER_LOG_LOST:
                self._report_loss(name, subject, err, value)
            case lib.LOWSUPER_LOG_FAILED:
                self._log_line(f"{subject}: rotation failed: {os.strerror(err)}")
            case lib.LOWSUPER_LOG_FULL:
                self._log_line("cannot add a log: the logger has reached its capacity")
            case lib.LOWSUPER_LOG_NEW_DATA:
                for callback in tuple(self._subscribers.get(name, ())):
                    callback()

    def _report_loss(self, name: str, subject: str, err: int, lines: int) -> None:
        log, reason = _label(name), os.strerror(err)
        if err and lines:
            self.losses.report(log, f"{subject}: {lines} lines were lost: {reason}")
        elif err and name in self._streams:
            if name not in self._dropping:  # report repeated failures only once
                self._dropping.add(name)
                self.losses.report(log, f"{subject}: {reason}; dropping lines", is_ongoing=True)
        else:
            if lines or name in self._dropping:
                self.losses.report(log, f"{subject}: writing resumed; lines dropped: {lines}")
            if not lines:
                self.losses.forget(log)
            self._dropping.discard(name)

    def _on_logger_exit(self) -> None:
        self._disconnect()
        self._added.clear()
        effect = "repeated" if self._capacity else "lost"
        self._log_line(f"daemon output may be {effect} if the logger died while writing it")
        for log in sorted(map(_label, self._dropping)):
            problem = "the logger died before reporting how many lines it had dropped"
            self.losses.report(log, f"{log}: {problem}")
        self._dropping.clear()
        if time.monotonic() < self._started + 1:
            self._log_line("the logger exited; restarting it in 1 s")
            self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)
            return
        self._log_line("the logger exited; restarting it")
        if not self._sync_streams({*self._streams, *self.runs}):
            self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)


def prepare_state_directory(spec: MasterSpec, identity: UserIdentity) -> None:
    """Create the state directory for the user that the master is about to switch to.

    Raises:
        KernelError: The directory cannot be created.
    """
    base = spec.state_dir or statedir.default_directory(identity.uid)
    statedir.prepare_for(base, identity.uid, identity.gid)


def _label(name: str) -> str:
    """Return the name of the log to which a stream belongs."""
    return name.partition(RUN_SEPARATOR)[0].lstrip(".")


def _with_rotation(stream: LogStream, log: LogStream | None) -> LogStream:
    """Apply the rotation settings of a new configuration to a run FIFO of the same file."""
    if log is None or log.path != stream.path:
        return stream
    return log.replace(name=stream.name, uid=stream.uid, has_stamps=stream.has_stamps)


def _identify(path: str) -> object:
    signature = inotify.file_signature(path)
    return signature and signature[:2]
