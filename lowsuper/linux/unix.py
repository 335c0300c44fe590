"""Message framing, descriptor passing and peer credentials for UNIX sockets; see unix(7)."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct

from lowsuper.linux.primitives import _socket

_FD = Struct("i")
_UCRED = Struct("iII")


def encode_fields(fields: Iterable[str]) -> bytes:
    """Encode strings as one NUL-separated message."""
    return "\0".join(fields).encode("utf-8", "surrogateescape")


def decode_fields(message: bytes) -> list[str]:
    """Decode a NUL-separated message."""
    return message.decode("utf-8", "surrogateescape").split("\0")


def pack_fds(fds: Iterable[int]) -> list[tuple[int, int, bytes]]:
    """Return the ancillary data that passes descriptors with sendmsg(2)."""
    data = b"".join(map(_FD.pack, fds))
    return [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, data)] if data else []


def unpack_fds(ancillary: Iterable[tuple[int, int, bytes]]) -> list[int]:
    """Return the descriptors in the ancillary data of recvmsg(2); the caller closes them."""
    return [
        fd
        for level, kind, data in ancillary
        if (level, kind) == (_socket.SOL_SOCKET, _socket.SCM_RIGHTS)
        for (fd,) in _FD.iter_unpack(data[: len(data) - len(data) % _FD.size])
    ]


def peer_credentials(connection: _socket.socket) -> tuple[int, int, int]:
    """Return the PID, UID and GID that the peer had when it called connect(2) or listen(2).

    The PID is 0 if the peer is not visible in this PID namespace.
    """
    pid, uid, gid = _UCRED.unpack(
        connection.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, _UCRED.size)
    )
    return pid, uid, gid
