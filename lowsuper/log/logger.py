"""Control the logger process, which rotates log files and fills ring buffers (`logger.c`).

Each daemon with such a log has a FIFO, `log-INSTANCE/NAME.fifo` in the state directory, which only
root or the master's user can reach. The daemon opens it read-write, so it never gets a broken pipe.
If the logger dies, output stays in the FIFO until the next logger reads it.

The logger holds a flock on the directory. A master that acquires the lock starts a logger and
passes the lock to it. Otherwise, the master connects to the running logger through a socket in that
directory. Each side checks the other's credentials.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress
from errno import EACCES, EAGAIN, ECONNREFUSED, ECONNRESET, EINVAL, ENOENT, ETIMEDOUT
from fcntl import LOCK_EX, LOCK_NB, flock
from resource import RLIMIT_NOFILE, getrlimit

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.model import is_rotated
from lowsuper.linux import safepath, statedir, unix
from lowsuper.linux.files import unlink_if_exists
from lowsuper.linux.inotify import file_signature
from lowsuper.linux.loop import READ
from lowsuper.linux.native import ffi, lib, move_high
from lowsuper.linux.primitives import _socket
from lowsuper.log.drain import count_unread
from lowsuper.log.streams import (
    MASTER,
    RING_HEADER_BYTES,
    LogStream,
    backup_name,
    logger_specs,
    open_log_directory,
    stream_of,
    stream_of_master,
)
from lowsuper.pidfile import records
from lowsuper.process.killdomain import instance_id
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan
from lowsuper.process.spawn import pack, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.linux.loop import EventLoop
    from lowsuper.log.master import MasterLog
    from lowsuper.process.plan import UserIdentity
    from lowsuper.process.spawn import Spawner


SOCKET = "socket"
TIMER = "logger"
BACKLOG = 8
FDS_PER_DAEMON = 10  # an upper bound
MAX_ATTEMPTS = 100  # 10 ms apart, which gives an exiting logger time to finish
RETRY_DELAY = 0.01
TIMEOUT_MS = 2000  # for a new logger to report that it is ready
SHORT_TIMEOUT_MS = 100  # for a running logger, which may be blocked on disk I/O
SECOND = 1_000_000_000
DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
FIFO_FLAGS = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC
RING_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_MESSAGE_SIZE = ffi.sizeof("struct lowsuper_log_msg")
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
        self._started = 0.0
        self._subscribers: dict[str, list[Callable[[], None]]] = {}
        self._message = ffi.new("struct lowsuper_log_msg *")

    # Interface for the master.

    def configure(self, spec: MasterSpec, identities: Mapping[str, UserIdentity]) -> None:
        """Add and remove logs so that the logger matches the configuration.

        An error in a daemon's log makes its next start fail. Other errors are logged.
        """
        self._spec = spec
        previous = self._streams
        if self._channel is None and self._fifos:
            self._sync_streams()  # the logger died, and an obsolete FIFO may still hold lines
        euid = os.geteuid()
        streams = [
            stream_of(each, identities[daemon.name].uid if daemon.name in identities else euid)
            for daemon in spec.daemons
            for each in logger_specs(daemon)
        ]
        if is_rotated(spec) and self._log.path is not None:
            streams.append(stream_of_master(spec, self._log.path))
        self._streams = {stream.name: stream for stream in streams}
        for name in previous.keys() - self._streams.keys():
            self._drop(name)
        for name, stream in self._streams.items():
            if previous.get(name) != stream:
                self._added.discard(name)
            self.reopen_if_moved(name)
        # A smart daemon may already be running, so no failed start would report its log error.
        smart = {daemon.name for daemon in spec.daemons if daemon.pidfile is not None}
        if self._streams:
            self._sync_streams(report_for=smart)
        else:
            self._hang_up(SHORT_TIMEOUT_MS)

    def reopen_if_moved(self, name: str) -> None:
        """Register a log again if it was moved, deleted or rotated. On failure, keep its file."""
        if name not in self._added:
            return
        stream = self._streams[name]
        if stream.path and _identify(stream.path) != self._files.get(name):
            try:
                self._register(stream)
            except OSError as error:
                self._log_line(f"{name.lstrip('.')}: {error}; continuing with the previous file")

    def _sync_streams(self, report_for: Container[str] = ()) -> bool:
        """Connect to the logger and register every log; return False if a log was not added.

        Errors are logged for the master's log and for the daemons in `report_for`. A connection
        failure schedules its own retry and returns True.
        """
        try:
            is_new = self._connect()
        except OSError as error:
            self._log_line(f"cannot connect to the logger: {error}; retrying in 1 s")
            self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)
            return True
        has_all = True
        for stream in self._streams.values():
            try:
                self._add(stream)
                if stream.name == MASTER and not self._log.uses_logger:
                    # This FIFO also carries the output of daemons without a `log` setting.
                    flags = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
                    self._log.redirect_to_logger(os.open(self.fifo_of(MASTER), flags))
            except OSError as error:
                has_all = False
                if stream.name == MASTER or stream.name in report_for:
                    self._log_line(f"{stream.name.lstrip('.')}: {error}")
        if is_new:
            self._send(lib.LOWSUPER_LOG_SETTLED)
        return has_all

    def _retry(self) -> None:
        """Register the logs again, and schedule another attempt on failure."""
        if not self._sync_streams():
            self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)

    def _drop(self, name: str) -> None:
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
        if name not in self._added:
            self._connect()
            try:
                self._add(self._streams[name])
            except KernelError as error:
                if error.errno != EAGAIN:
                    raise
                # The logger's queue is full, but the FIFO exists, so the daemon can start.
                self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)
        return self.fifo_of(name)

    def reopen(self, *, rotate: bool, name: str | None = None) -> bool:
        """Rotate or reopen the named log file, or all; return whether any file matched."""
        op = lib.LOWSUPER_LOG_ROTATE if rotate else lib.LOWSUPER_LOG_REOPEN
        names = [
            each for each in self._streams if name in (None, each) and not self._streams[each].ring
        ]
        for each in names:
            self._send(op, each)
            # The logger opens the file in the directory that it was given.
            if _identify(os.path.dirname(self._streams[each].path)) != self._parents.get(each):
                self.reopen_if_moved(each)
        return bool(names)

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
                    f"{name.lstrip('.')}: {size} bytes were not logged: no logger is running"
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
        base = self._spec.state_dir or statedir.default_directory(os.geteuid())
        records.open_store(base).close()
        name = f"log-{instance_id(self._spec)}"
        try:
            parent_fd = safepath.open_trusted(base, sticky=True)
        except safepath.UntrustedPathError as error:
            raise KernelError("logger", EACCES, base, str(error)) from error
        try:
            self._started = time.monotonic()
            channel = self._find_or_start(name, parent_fd)
        finally:
            os.close(parent_fd)
        self._directory = f"{base.rstrip('/')}/{name}"
        self._channel = channel
        self._loop.watch(channel.fileno(), READ, self._on_message)
        return True

    def _find_or_start(self, name: str, parent_fd: int) -> _socket.socket:
        for _ in range(MAX_ATTEMPTS):
            dir_fd = _open_directory(name, parent_fd)
            # Use a separate open file description for the lock, which the logger inherits.
            lock_fd = _open_directory(name, parent_fd)
            try:
                channel = self._try_connect(name, (dir_fd, lock_fd, parent_fd))
            except OSError:
                os.close(dir_fd)
                raise
            finally:
                os.close(lock_fd)
            if channel is not None:
                self._dir_fd = move_high(dir_fd)
                return channel
            os.close(dir_fd)
            time.sleep(RETRY_DELAY)  # the previous logger is exiting
        raise KernelError("logger", ETIMEDOUT, name)

    def _try_connect(self, name: str, fds: tuple[int, int, int]) -> _socket.socket | None:
        """Start or connect to the logger; return None if the previous one is still exiting."""
        dir_fd, lock_fd, _ = fds
        timeout = TIMEOUT_MS
        try:
            flock(lock_fd, LOCK_EX | LOCK_NB)
        except BlockingIOError:
            timeout = SHORT_TIMEOUT_MS
            channel = _connect_existing(dir_fd)
        else:
            dir_stat, lock_stat = os.fstat(dir_fd), os.fstat(lock_fd)
            if not dir_stat.st_nlink or not os.path.samestat(dir_stat, lock_stat):
                return None  # the previous logger removed the directory as it exited
            channel = self._start(name, fds)
        if channel is None:
            return None
        if not wait_readable(channel.fileno(), timeout):
            if timeout == SHORT_TIMEOUT_MS:
                self._log_line(
                    "the logger is not responding, possibly due to disk I/O; logs may be delayed"
                )
                return channel  # commands stay queued until the logger recovers
            channel.close()
            raise KernelError("logger", ETIMEDOUT, name, "the logger may be blocked on disk I/O")
        message = self._message
        size = lib.lowsuper_receive(channel.fileno(), message, _MESSAGE_SIZE, _passed_fd)
        if size != _MESSAGE_SIZE or message.op != lib.LOWSUPER_LOG_READY:
            channel.close()
            return None
        return channel

    def _start(self, name: str, fds: tuple[int, int, int]) -> _socket.socket:
        dir_fd, lock_fd, parent_fd = fds
        unlink_if_exists(SOCKET, dir_fd)  # left behind by a killed logger
        listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET | _socket.SOCK_NONBLOCK)
        try:
            # Bind through /proc, because the real path may exceed the sun_path limit.
            listener.bind(f"/proc/self/fd/{dir_fd}/{SOCKET}")
            listener.listen(BACKLOG)
            plan = SpawnPlan(
                name="logger",
                role=EXEC,
                programs=(os.fsencode(name), SOCKET.encode()),
                argv=(),
                envp=(),
                fds=tuple(FdSource(0, fd) for fd in (lock_fd, parent_fd, listener.fileno())),
            )
            child = self._spawner.start_role(lib.LOWSUPER_ROLE_LOGGER, pack(plan), name)
        finally:
            listener.close()
        os.close(child.error_fd)
        os.close(child.pidfd)  # end of file on the channel reports the logger's exit
        return _socket.socket(fileno=child.channel_fd)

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
        identity = None
        try:
            fds.append(self._open_fifo(stream))
            message = ffi.new("struct lowsuper_log_msg *")
            message.op = lib.LOWSUPER_LOG_ADD
            message.name, message.uid = stream.name.encode(), stream.writer
            message.max_bytes, message.max_age_ns = stream.max_bytes, stream.max_age
            message.naming, message.backups = stream.naming, stream.backups
            if stream.ring:
                message.ring_bytes = stream.ring
                fds.append(self._open_ring(stream))
            else:
                directory_fd, file, shared = open_log_directory(stream)
                fds.append(directory_fd)
                message.file, message.shared = file, shared
                message.backup = backup_name(stream)
                identity = _identify(stream.path)
            self._hold_fifo(stream)
            self._send_packet(bytes(ffi.buffer(message)), fds)
        finally:
            for fd in fds:
                os.close(fd)
        self._added.add(stream.name)
        self._files[stream.name] = identity
        self._parents[stream.name] = identity and _identify(os.path.dirname(stream.path))

    def _hold_fifo(self, stream: LogStream) -> None:
        """Keep a FIFO open, so that its contents survive when both daemon and logger are gone.

        If descriptors are scarce, they are left for the daemons.
        """
        assert self._spec is not None
        if stream.name in self._fifos:
            os.close(self._fifos.pop(stream.name))  # the FIFO may have been created again
        if FDS_PER_DAEMON * len(self._spec.daemons) <= getrlimit(RLIMIT_NOFILE)[0]:
            self._fifos[stream.name] = move_high(self._open_fifo(stream))

    def _open_fifo(self, stream: LogStream) -> int:
        name = f"{stream.name}.fifo"
        try:
            if not os.path.lexists(f"/proc/self/fd/{self._dir_fd}/{name}"):
                os.mkfifo(name, 0o600, dir_fd=self._dir_fd)
            fd = os.open(name, FIFO_FLAGS, dir_fd=self._dir_fd)
        except OSError as error:
            raise KernelError("log", error.errno or 0, f"{self._directory}/{name}") from error
        if not stat.S_ISFIFO(os.fstat(fd).st_mode):
            os.close(fd)
            raise KernelError(
                "log", EINVAL, f"{self._directory}/{name}", "the file is not a FIFO; remove it"
            )
        if os.geteuid() == 0:
            with suppress(PermissionError):  # the master may lack CAP_CHOWN
                os.fchmod(fd, 0o660)  # or CAP_DAC_OVERRIDE later; the directory is private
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
            advice = "the logger may be blocked on disk I/O" if error.errno == EAGAIN else ""
            raise KernelError("logger", error.errno or 0, "", advice) from error

    def _on_message(self) -> None:
        if not self._receive():
            self._on_logger_exit()

    def _receive(self) -> bool:
        """Handle the queued messages; return False if the logger has closed the connection."""
        while self._channel is not None:
            message = self._message
            size = lib.lowsuper_receive(self._channel.fileno(), message, _MESSAGE_SIZE, _passed_fd)
            if size == -EAGAIN:
                break
            if size in (0, -ECONNRESET):
                return False
            if size != _MESSAGE_SIZE:
                raise KernelError("recvmsg", -size if size < 0 else EINVAL, "logger")
            self._handle_message(
                message.op, ffi.string(message.name).decode(), message.err, message.value
            )
        return True

    def _handle_message(self, op: int, name: str, err: int, value: int) -> None:
        subject = "log file" if name == MASTER else f"{name}: log"
        stream = self._streams.get(name)
        path = stream.path if stream is not None else ""
        match op:
            case lib.LOWSUPER_LOG_LOST if err and value:
                self._log_line(f"{subject} {path}: {value} lines were lost: {os.strerror(err)}")
            case lib.LOWSUPER_LOG_LOST if err:
                if name not in self._dropping:  # report repeated failures only once
                    self._dropping.add(name)
                    self._log_line(f"{subject} {path}: {os.strerror(err)}; dropping lines")
            case lib.LOWSUPER_LOG_LOST:
                if value or name in self._dropping:
                    self._log_line(f"{subject} {path}: writing resumed; lines dropped: {value}")
                self._dropping.discard(name)
            case lib.LOWSUPER_LOG_FAILED:
                self._log_line(f"{subject} {path}: rotation failed: {os.strerror(err)}")
            case lib.LOWSUPER_LOG_FULL:
                self._log_line("cannot add a log: the logger has reached its capacity")
            case lib.LOWSUPER_LOG_NEW_DATA:
                for callback in tuple(self._subscribers.get(name, ())):
                    callback()

    def _on_logger_exit(self) -> None:
        self._disconnect()
        self._added.clear()
        self._log_line(
            "up to 64 KiB of daemon output may be lost if the logger died while writing it"
        )
        for name in sorted(self._dropping):
            self._log_line(
                f"{name.lstrip('.')}: the logger died before reporting "
                "how many lines it had dropped"
            )
        self._dropping.clear()
        if time.monotonic() < self._started + 1:
            self._log_line("the logger exited; restarting it in 1 s")
            self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)
            return
        self._log_line("the logger exited; restarting it")
        if not self._sync_streams(self._streams):
            self._loop.set_timer(TIMER, self._loop.now() + SECOND, self._retry)


def prepare_state_directory(spec: MasterSpec, identity: UserIdentity) -> None:
    """Create the state directory for the user that the master is about to switch to.

    Raises:
        KernelError: The directory cannot be created.
    """
    base = spec.state_dir or statedir.default_directory(identity.uid)
    statedir.prepare_for(base, identity.uid, identity.gid)


def _identify(path: str) -> object:
    signature = file_signature(path)
    return signature and signature[:2]


def _open_directory(name: str, parent_fd: int) -> int:
    """Open the FIFO directory, creating it if necessary. The caller closes it.

    Raises:
        KernelError: The directory cannot be opened or is accessible to other users.
    """
    try:
        try:
            return safepath.make_directory(name, parent_fd, 0o700)
        except FileExistsError:
            fd = os.open(name, DIRECTORY_FLAGS, dir_fd=parent_fd)
    except OSError as error:
        raise KernelError("logger", error.errno or 0, name) from error
    status = os.fstat(fd)
    if status.st_uid != os.geteuid() or status.st_mode & 0o077:
        os.close(fd)
        raise KernelError(
            "logger", EACCES, name, "other users can access this directory; remove it"
        )
    return fd


def _connect_existing(dir_fd: int) -> _socket.socket | None:
    """Connect to the running logger; return None if it is exiting."""
    channel = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET | _socket.SOCK_NONBLOCK)
    try:
        channel.connect(f"/proc/self/fd/{dir_fd}/{SOCKET}")
        _, peer_uid, _ = unix.peer_credentials(channel)
    except OSError as error:
        channel.close()
        if error.errno in (ECONNREFUSED, ENOENT):
            return None
        raise
    if peer_uid not in (0, os.geteuid()):
        channel.close()
        raise KernelError("logger", EACCES, SOCKET, "the logger is running as another user")
    return channel
