"""Start the logger process, or connect to the one that is running.

The logger holds a flock on its directory. A master that acquires the lock starts a logger and
passes the lock to it. Otherwise, the master connects to the running logger through a socket in that
directory. Each side checks the other's credentials.
"""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, closing
from errno import EACCES, ECONNREFUSED, ENOENT, ETIMEDOUT
from fcntl import LOCK_EX, LOCK_NB, flock

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import safepath, statedir, unix
from lowsuper.linux.files import unlink_if_exists
from lowsuper.linux.native import ffi, lib, move_high
from lowsuper.linux.primitives import _socket
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan
from lowsuper.process.spawn import pack, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.process.spawn import Spawner

SOCKET = "socket"
BACKLOG = 8
RETRY_DELAY = 0.01
TIMEOUT_MS = 2000  # for a new logger to report that it is ready
SHORT_TIMEOUT_MS = 100  # for a running logger, which may be blocked on disk I/O
MESSAGE_SIZE = ffi.sizeof("struct lowsuper_log_msg")


def connect(spawner: Spawner, directory: str, attempts: int) -> tuple[int, _socket.socket, int]:
    """Return the open directory, the channel, and the value of READY or -1 if that is late.

    Raises:
        OSError: The logger cannot be reached or started.
    """
    base, name = os.path.split(directory)
    for _ in range(attempts):
        with ExitStack() as stack:
            stack.callback(os.close, parent_fd := statedir.open_directory(base)[1])
            stack.callback(os.close, dir_fd := _open_directory(name, parent_fd))
            # Use a separate open file description for the lock, which the logger inherits.
            stack.callback(os.close, lock_fd := _open_directory(name, parent_fd))
            if connection := _try_connect(spawner, name, (dir_fd, lock_fd, parent_fd)):
                return move_high(os.dup(dir_fd)), *connection
        time.sleep(RETRY_DELAY)  # the previous logger is exiting
    raise KernelError("logger", ETIMEDOUT, name)


def _try_connect(
    spawner: Spawner, name: str, fds: tuple[int, int, int]
) -> tuple[_socket.socket, int] | None:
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
        channel = _start(spawner, name, fds)
    if channel is None:
        return None
    if not wait_readable(channel.fileno(), timeout):
        if timeout == SHORT_TIMEOUT_MS:
            return channel, -1  # commands stay queued until the logger recovers
        channel.close()
        raise KernelError("logger", ETIMEDOUT, name, "the logger may be blocked on disk I/O")
    message = ffi.new("struct lowsuper_log_msg *")
    size = lib.lowsuper_receive(channel.fileno(), message, MESSAGE_SIZE, ffi.new("int32_t *"))
    if size != MESSAGE_SIZE or message.op != lib.LOWSUPER_LOG_READY:
        channel.close()
        return None
    return channel, message.value


def _start(spawner: Spawner, name: str, fds: tuple[int, int, int]) -> _socket.socket:
    dir_fd, lock_fd, parent_fd = fds
    unlink_if_exists(SOCKET, dir_fd)  # left behind by a killed logger
    listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET | _socket.SOCK_NONBLOCK)
    with closing(listener):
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
        child = spawner.start_role(lib.LOWSUPER_ROLE_LOGGER, pack(plan), name)
    os.close(child.error_fd)
    os.close(child.pidfd)  # end of file on the channel reports the logger's exit
    return _socket.socket(fileno=child.channel_fd)


def _open_directory(name: str, parent_fd: int) -> int:
    """Open the FIFO directory, creating it if necessary. The caller closes it.

    Raises:
        KernelError: The directory cannot be opened or is accessible to other users.
    """
    try:
        try:
            return safepath.make_directory(name, parent_fd, 0o700)
        except FileExistsError:
            fd = os.open(name, statedir.DIRECTORY, dir_fd=parent_fd)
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
