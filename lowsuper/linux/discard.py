"""Read and close UNIX sockets to which other users can send descriptors.

Releasing a descriptor can take as long as its sender likes. The last close of a socket waits for
SO_LINGER, that of a pipe waits for a splice(2) in progress, and every close of a FUSE file waits
for the server. The kernel releases passed descriptors in the process that closes them, reads their
message without room for them, or closes the socket in which they are queued.

The master therefore only peeks at a message that carries descriptors. A short-lived child receives
it and exits; see `lowsuper_discard`. To be closed, a socket is sent in such a message itself.
"""

# Many slow descriptors still delay notifications and senders to `syslog-socket`, such as su(1).
# Watchdogs do not expire meanwhile.

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from errno import EBUSY
from select import POLLIN
from struct import Struct

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.files import close_all
from lowsuper.linux.native import lib, poll_fd
from lowsuper.linux.primitives import _socket
from lowsuper.linux.unix import pack_fds

MAX_CHILDREN = 64  # that are blocked while they exit
EXIT_TIMEOUT_MS = 100
EMPTY = 0
PLAIN = 1
WITH_FDS = 2
SCM_MAX_FD = 253

# From linux/socket.h; Linux 6.5.
SO_PASSPIDFD = 76
SCM_PIDFD = 4


_UCRED = Struct("iII")
_FD = Struct("i")
_UCRED_SPACE = _socket.CMSG_SPACE(_UCRED.size)
_PEEK = _socket.MSG_PEEK | _socket.MSG_DONTWAIT

_children: list[int] = []
_unclosed: list[int] = []  # waiting for a child


def receive(connection: _socket.socket, size: int) -> bytes:
    """Read from a stream socket without blocking, and discard any descriptors.

    Raises:
        OSError: As for recv(2), or the descriptors cannot be discarded.
    """
    if connection.family != _socket.AF_UNIX:
        return connection.recv(size)
    data, has_fds = _peek(connection, size)
    if has_fds:
        _discard_message(connection.fileno(), len(data))
    elif data:
        connection.recv(len(data))  # no more, because descriptors may have arrived since
    return data


def receive_datagram(
    sock: _socket.socket, size: int, handle: Callable[[int, int, int, bytes], None]
) -> int:
    """Handle one datagram of a socket with SO_PASSCRED; return EMPTY, PLAIN or WITH_FDS.

    `handle` receives the sender's PID and UID, a borrowed pidfd or -1, and up to `size` bytes.
    Descriptors are closed after it has returned, which acknowledges BARRIER=1.

    Raises:
        KernelError: The descriptors cannot be discarded now. The datagram stays queued.
    """
    # The kernel would use the room for the pidfd to pass the sender's descriptors instead.
    _pass_pidfd(sock, enabled=False)
    try:
        data, ancillary, flags, _ = sock.recvmsg(size, _UCRED_SPACE, _PEEK)
    except BlockingIOError:
        return EMPTY
    has_fds = flags & _socket.MSG_CTRUNC
    if not has_fds:
        _pass_pidfd(sock, enabled=True)
        space = _UCRED_SPACE + _socket.CMSG_SPACE(_FD.size)
        data, ancillary, _, _ = sock.recvmsg(size, space, _socket.MSG_DONTWAIT)
    items = {kind: value for _, kind, value in ancillary}
    pid, uid, _ = _UCRED.unpack(items[_socket.SCM_CREDENTIALS])
    pidfd = _FD.unpack(items[SCM_PIDFD])[0] if SCM_PIDFD in items else -1
    try:
        handle(pid, uid, pidfd, data)
    finally:
        if pidfd >= 0:
            os.close(pidfd)
        if has_fds:
            _discard_message(sock.fileno(), 1)
    return WITH_FDS if has_fds else PLAIN


def close_connection(connection: _socket.socket) -> None:
    """Close a stream connection that no other process uses."""
    if connection.family == _socket.AF_UNIX and connection.fileno() >= 0:
        try:
            connection.shutdown(_socket.SHUT_RD)  # nothing can arrive after the check
            size = lib.lowsuper_unread_bytes(connection.fileno())
            data, has_fds = _peek(connection, size) if size > 0 else (b"", False)
            is_harmless = not has_fds and len(data) >= size
        except OSError:
            is_harmless = False
        if not is_harmless:
            with suppress(OSError):
                connection.shutdown(_socket.SHUT_WR)
            close_shared(connection.detach())
    connection.close()


def close_shared(fd: int) -> None:
    """Close a socket without affecting other processes that use it."""
    _unclosed.append(fd)
    _close_unclosed(MAX_CHILDREN)


def close_bound(fd: int) -> None:
    """Close a listening or datagram socket, and wait briefly until its address is free."""
    _unclosed.append(fd)
    flush()


def flush() -> None:
    """Close the sockets that are waiting for a child, which execve(2) would do in this process."""
    if pid := _close_unclosed(None):
        pidfd = lib.lowsuper_pidfd_open(pid)
        if pidfd >= 0:
            poll_fd(pidfd, POLLIN, EXIT_TIMEOUT_MS)
            os.close(pidfd)
        with suppress(ChildProcessError):  # SIGCHLD is ignored
            os.waitpid(pid, os.WNOHANG)


def _close_unclosed(limit: int | None) -> int:
    """Pass the unclosed sockets to a child; return its PID, or 0 if they have to wait."""
    if not _unclosed:
        return 0
    try:
        # Our descriptors must be closed before the child's. While no child is available, the
        # nested messages occupy one descriptor, and the kernel limits what each user has in flight.
        _enclose()
        while len(_unclosed) > 1:
            _enclose()
        pid = _discard_message(_unclosed[0], 1, limit)
    except OSError:
        return 0
    os.close(_unclosed.pop())
    return pid


def _enclose() -> None:
    """Replace unclosed sockets with one socket in which they are queued."""
    fds = _unclosed[:SCM_MAX_FD]
    sender, receiver = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    with closing(receiver), closing(sender):
        sender.sendmsg([b"\0"], pack_fds(fds))
        _unclosed[: len(fds)] = [receiver.detach()]
    close_all(fds)


def _discard_message(fd: int, size: int, limit: int | None = MAX_CHILDREN) -> int:
    """Remove a datagram, or `size` bytes of a stream; return the PID of the exiting child."""
    if limit is not None and len(_children) >= limit:
        _children[:] = filter(_is_exiting, _children)
        if len(_children) >= limit:
            advice = f"{limit} lowsuper-close processes are blocked by other users' descriptors"
            raise KernelError("close", EBUSY, "", advice)
    pid = lib.lowsuper_discard(fd, size)
    if pid < 0:
        raise KernelError("clone", -pid, "lowsuper-close")
    _children.append(pid)
    return pid


def _is_exiting(pid: int) -> bool:
    try:
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    except ChildProcessError:
        return False


def _peek(connection: _socket.socket, size: int) -> tuple[bytes, bool]:
    """Return the next bytes of a stream, and whether descriptors accompany them."""
    # Otherwise a peek skips an out-of-band byte, and a read releases its descriptors.
    connection.setsockopt(_socket.SOL_SOCKET, _socket.SO_OOBINLINE, 1)
    data, _, flags, _ = connection.recvmsg(size, 0, _PEEK)
    return data, bool(flags & _socket.MSG_CTRUNC)


def _pass_pidfd(sock: _socket.socket, *, enabled: bool) -> None:
    with suppress(OSError):
        sock.setsockopt(_socket.SOL_SOCKET, SO_PASSPIDFD, enabled)
