"""The master's side of one stream of the logger: its FIFO and its log."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import ExitStack, suppress
from errno import EINVAL

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.files import closing_fd
from lowsuper.linux.native import ffi, lib, move_high
from lowsuper.log.streams import FIFO_FLAGS, RUN_SEPARATOR, UNBREAKABLE_FLAGS, WRITER_FLAGS
lazy from lowsuper.linux import inotify
lazy from lowsuper.log import streams
lazy from lowsuper.log.logger_process import LoggerConnection

RING_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class LoggerStream:
    """A stream that is configured, or lent to a run. It may not have reached the logger yet."""

    is_added = False  # the connected logger has these settings
    is_dropping = False  # the logger cannot write the log
    file: object = ()  # the identity of the log when it was added
    parent: object = None  # likewise, of its directory, if the log is rotated
    read_fd = -1  # without a logger, this keeps the FIFO's contents, and its writers from SIGPIPE

    def __init__(self, settings: streams.LogStream, connection: LoggerConnection) -> None:
        self.settings = settings
        self.name = settings.name
        self._connection = connection
        self.is_run = RUN_SEPARATOR in settings.name

    @property
    def fifo(self) -> str:
        """The path of the FIFO, which exists once the stream is registered."""
        return f"{self._connection.directory}/{self.name}.fifo"

    def writer_flags(self, *, survives: bool) -> int:
        """Return the flags for open(2) by a process. One that `survives` outlives `read_fd`."""
        # A pipe is write-only unless it could lose its last reader, which would cause SIGPIPE.
        return UNBREAKABLE_FLAGS if survives or self.read_fd < 0 else WRITER_FLAGS

    def has_moved(self) -> bool:
        """Return whether a registered log file was moved, deleted or rotated."""
        path = self.settings.path
        return self.is_added and bool(path) and identify(path) != self.file

    def serves(self, settings: streams.LogStream) -> bool:
        """Return whether the stream is registered with these settings, and its FIFO has a name."""
        return self.is_added and self.settings == settings and os.access(self.fifo, os.F_OK)

    def register(self, *, may_hold: bool) -> None:
        """Send the FIFO and the log to the logger, or raise OSError; see also `read_fd`."""
        settings = self.settings
        identity = None
        message = ffi.new("struct lowsuper_log_msg *")
        message.op, message.ring_bytes = lib.LOWSUPER_LOG_ADD, settings.ring
        message.name, message.uid = self.name.encode(), settings.writer
        message.max_bytes, message.max_age_ns = settings.max_bytes, settings.max_age
        message.naming, message.backups = settings.naming, settings.backups
        if settings.has_stamps:
            message.value = lib.LOWSUPER_LOG_STAMPS
        is_held = self.read_fd >= 0
        if (is_held and not self.is_run) or (may_hold and not is_held):
            self._hold(self._open_fifo())  # a daemon FIFO may have been deleted
        with ExitStack() as stack:
            fifo_fd = self.read_fd
            if fifo_fd < 0 or not self.is_run:  # the logger of an earlier release cannot share it
                stack.callback(os.close, fifo_fd := self._open_fifo())
            if settings.ring:
                stack.callback(os.close, log_fd := self._open_ring())
            elif settings.is_rotated:
                log_fd, message.file, message.shared = streams.open_log_directory(settings)
                stack.callback(os.close, log_fd)
                message.backup, identity = streams.backup_name(settings), identify(settings.path)
            else:
                message.value |= lib.LOWSUPER_LOG_UNROTATED
                stack.callback(os.close, log_fd := streams.open_unrotated(settings))
                status = os.fstat(log_fd)
                if not stat.S_ISREG(status.st_mode):
                    raise KernelError("log", EINVAL, settings.path, "restart the daemon")
                identity = status.st_dev, status.st_ino
            self._connection.send_packet(bytes(ffi.buffer(message)), [fifo_fd, log_fd])
        self.is_added = True
        self.file = identity
        if settings.path and settings.is_rotated:
            self.parent = identify(os.path.dirname(settings.path))

    def _open_fifo(self) -> int:
        name = f"{self.name}.fifo"
        dir_fd = self._connection.dir_fd
        try:
            with suppress(FileExistsError):
                os.mkfifo(name, 0o600, dir_fd=dir_fd)
            fd = os.open(name, FIFO_FLAGS, dir_fd=dir_fd)
        except OSError as error:
            raise KernelError("log", error.errno or 0, self.fifo) from error
        status = os.fstat(fd)
        if not stat.S_ISFIFO(status.st_mode):
            os.close(fd)
            raise KernelError("log", EINVAL, self.fifo, "the file is not a FIFO; remove it")
        if status.st_uid != self.settings.uid:
            with suppress(OSError):  # the master may lack CAP_CHOWN, or a mapping of the user
                # It may also lack CAP_DAC_OVERRIDE later. The directory is private.
                os.fchmod(fd, stat.S_IMODE(status.st_mode) | 0o660)
                os.fchown(fd, self.settings.uid, -1)  # allow the daemon's user to open /dev/stdout
        return fd

    def _open_ring(self) -> int:
        """Open or create a ring buffer file with all its space allocated.

        A failed allocation in the mapped file would later kill the logger with SIGBUS.
        """
        name = f"{self.name}.ring"
        dir_fd = self._connection.dir_fd
        size = streams.RING_HEADER_BYTES + self.settings.ring
        try:
            with suppress(FileNotFoundError):
                fd = os.open(name, RING_FLAGS, dir_fd=dir_fd)
                if os.fstat(fd).st_size == size:
                    return fd
                os.close(fd)
                os.unlink(name, dir_fd=dir_fd)
            fd = os.open(name, RING_FLAGS | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=dir_fd)
            try:
                os.posix_fallocate(fd, 0, size)
            except OSError:
                os.close(fd)
                os.unlink(name, dir_fd=dir_fd)
                raise
        except OSError as error:
            path = f"{self._connection.directory}/{name}"
            raise KernelError("log", error.errno or 0, path) from error
        return fd

    def inspect_fifo(self, inspect: Callable[[int], bool]) -> bool:
        """Call `inspect` with a read end that reports POLLHUP if the FIFO has no writer."""
        if self.read_fd >= 0:
            return inspect(self.read_fd)
        with closing_fd(os.open(self.fifo, FIFO_FLAGS)) as fd:
            self.enable_hangup()
            return inspect(fd)

    def enable_hangup(self) -> None:
        """Linux reports POLLHUP only to those readers of a FIFO that have seen a writer."""
        os.close(os.open(self.fifo, UNBREAKABLE_FLAGS))

    def expect_writer(self) -> None:
        """Suppress POLLHUP for the FIFO until another writer has opened and closed it."""
        self._hold(os.open(self.fifo, FIFO_FLAGS))

    def _hold(self, fd: int) -> None:
        self.close()
        self.read_fd = move_high(fd)

    def close(self) -> None:
        """Close the master's read end."""
        if self.read_fd >= 0:
            os.close(self.read_fd)
            self.read_fd = -1


def identify(path: str) -> object:
    """Return the device and inode of a file, or None if it is missing."""
    signature = inotify.file_signature(path)
    return signature and signature[:2]
