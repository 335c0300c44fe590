"""Find listening and connected sockets in a network namespace; see sock_diag(7)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from errno import EADDRNOTAVAIL
from struct import Struct

from lowsuper.core.base.record import Record
from lowsuper.linux.netlink import ACK, DUMP, read_attributes
from lowsuper.linux.primitives import _socket
lazy from lowsuper.linux.netlink import NetlinkClient

_BY_FAMILY = 20  # SOCK_DIAG_BY_FAMILY
_TCP = 6
_UDP = 17

# TCPF_*, which unix sockets have, too.
_CLOSE = 1 << 7
_LISTEN = 1 << 10

_CONNECTED = 1 << 1 | 1 << 3 | 1 << 8  # established, being established, or closed by the other side
_HALF_CLOSED = 1 << 4 | 1 << 5  # FIN_WAIT1 and FIN_WAIT2: this side no longer sends
_PORT = Struct("!H")
_NUMBER = Struct("=I")
_LONG = Struct("=Q")

# struct inet_diag_req_v2: family, protocol, extensions, states, local port; the rest is wildcard.
_INET_REQUEST = Struct("=BBBxI2s46x")
# struct inet_diag_msg: family, local address, interface, UID, inode.
_INET_RESPONSE = Struct("=B3x4x16s16xI8x12xII")
_STATE_OFFSET = 1  # of idiag_state in struct inet_diag_msg
_COOKIE_OFFSET = 44  # of idiag_cookie in struct inet_diag_msg

# INET_DIAG_*.
_CGROUP_ID = 21
_V6_ONLY = 11


# struct unix_diag_req: family, ..., states, inode, show, cookie.
_UNIX_REQUEST = Struct("=BBHIIIII")
_UNIX_RESPONSE = Struct("=BBBxI8x")  # struct unix_diag_msg: family, type, state, inode
_ANY_COOKIE = (0xFFFFFFFF, 0xFFFFFFFF)  # INET_DIAG_NOCOOKIE
_SHOW = 3  # UDIAG_SHOW_NAME | UDIAG_SHOW_VFS
_SHOW_ICONS = 8  # UDIAG_SHOW_ICONS: the connections that have not been accepted

# UNIX_DIAG_*.
_NAME = 0
_VFS = 1
_ICONS = 3

_FILE = Struct("=II")  # struct unix_diag_vfs: inode, device

_LOOPBACK = 1  # index of the loopback interface


class BoundSocket(Record):
    """A listening socket as reported by sock_diag."""

    inode: int  # what /proc/PID/fd shows as socket:[INODE]
    cgroup_id: int = 0  # v2 cgroup in which the socket was created; 0 if unknown
    uid: int = -1  # creator's UID; -1 if unknown


def find_tcp(netlink: NetlinkClient, host: str, port: int) -> tuple[BoundSocket, ...]:
    """Return the listening sockets that would receive a local connection to host:port.

    There can be several with SO_REUSEPORT. As in the kernel, an exact address takes precedence over
    a wildcard, and IPv4 over dual-stack IPv6. `netlink` must be a NETLINK_SOCK_DIAG socket in the
    network namespace to query.

    Raises:
        OSError: The kernel does not support the query.
    """
    is_v4 = ":" not in host
    target = _socket.inet_pton(_socket.AF_INET if is_v4 else _socket.AF_INET6, host)
    mapped = bytes(10) + b"\xff\xff" + target
    ranked: dict[int, list[BoundSocket]] = {}
    for family in (_socket.AF_INET, _socket.AF_INET6) if is_v4 else (_socket.AF_INET6,):
        for address, is_v6_only, bound in list_bound(netlink, family, port):
            if family == _socket.AF_INET:
                rank = {target: 4, bytes(4): 2}.get(address[:4], 0)
            elif is_v4:
                rank = 0 if is_v6_only else {mapped: 3, bytes(16): 1}.get(address, 0)
            else:
                rank = {target: 4, bytes(16): 2}.get(address, 0)
            ranked.setdefault(rank, []).append(bound)
    ranked.pop(0, None)
    return tuple(ranked[max(ranked)]) if ranked else ()


def list_bound(
    netlink: NetlinkClient, family: int, port: int, protocol: str = "tcp"
) -> Iterator[tuple[bytes, bool, BoundSocket]]:
    """Yield the address, the IPV6_V6ONLY option and the socket of each listener on a port."""
    number, states = (_TCP, _LISTEN) if protocol == "tcp" else (_UDP, _CLOSE | _CONNECTED)
    request = _INET_REQUEST.pack(family, number, 0, states, _PORT.pack(port))
    for response in netlink.query(_BY_FAMILY, DUMP, request):
        _, address, interface, uid, inode = _INET_RESPONSE.unpack_from(response)
        if interface not in (0, _LOOPBACK) and not any(address):
            continue  # it accepts only the addresses of that interface
        attributes = read_attributes(response[_INET_RESPONSE.size :])
        cgroup = attributes.get(_CGROUP_ID, bytes(8))
        bound = BoundSocket(inode, _LONG.unpack(cgroup)[0], uid)
        yield address, attributes.get(_V6_ONLY, b"\0") != b"\0", bound


def is_local(sock: _socket.socket, host: str) -> bool:
    """Return whether `host` is a local address, by binding the unused socket `sock` to it."""
    try:
        sock.bind((host, 0))
    except OSError as error:
        return error.errno != EADDRNOTAVAIL
    return True


def find_unix(
    netlink: NetlinkClient, name: bytes, file: tuple[int, int] | None
) -> tuple[BoundSocket, ...]:
    """Return the UNIX sockets, usually one, that listen on an abstract name or a file.

    Args:
        netlink: A NETLINK_SOCK_DIAG socket in the listener's network namespace.
        name: An abstract name including its leading NUL, or b"" for a file.
        file: Device and inode of the socket file, or None for an abstract name.

    Raises:
        OSError: The kernel does not support the query.
    """
    # A datagram socket counts as connected once it has had a client. That list is much longer.
    for states in (_CLOSE | _LISTEN, _CONNECTED):
        request = _UNIX_REQUEST.pack(_socket.AF_UNIX, 0, 0, states, 0, _SHOW, 0, 0)
        if found := _pick_unix(netlink, request, _LISTEN, name, file):
            return found
    return ()


def _pick_unix(
    netlink: NetlinkClient, request: bytes, state: int, name: bytes, file: tuple[int, int] | None
) -> tuple[BoundSocket, ...]:
    """Return the UNIX sockets at an address that match `state` or are datagram sockets."""
    exact: list[BoundSocket] = []
    inode_matches: list[BoundSocket] = []
    for response in netlink.query(_BY_FAMILY, DUMP, request):
        _, kind, socket_state, inode = _UNIX_RESPONSE.unpack_from(response)
        if kind != _socket.SOCK_DGRAM and not 1 << socket_state & state:
            continue
        attributes = read_attributes(response[_UNIX_RESPONSE.size :])
        if file is None:
            if attributes.get(_NAME) == name:
                exact.append(BoundSocket(inode))
        elif _VFS in attributes:
            file_inode, device = _FILE.unpack(attributes[_VFS])
            if file_inode == file[1] & 0xFFFFFFFF:
                # On btrfs and overlayfs, stat(2) can report a different device.
                is_exact = device == _pack_device(file[0])
                (exact if is_exact else inode_matches).append(BoundSocket(inode))
    return tuple(exact or inode_matches)


def has_connections(
    netlink: NetlinkClient, listener: _socket.socket, file: tuple[int, int] | None
) -> bool:
    """Return whether `list_connections` finds any, or raise OSError."""
    return next(list_connections(netlink, listener, file), None) is not None


def list_connections(
    netlink: NetlinkClient, listener: _socket.socket, file: tuple[int, int] | None
) -> Iterator[int]:
    """Yield the inode of each open connection to a listening socket; 0 until it is accepted.

    `netlink` and `file` are as for `find_unix`.

    Raises:
        OSError: The kernel does not support the query.
    """
    sockname = listener.getsockname()
    if listener.family == _socket.AF_UNIX:
        request = _UNIX_REQUEST.pack(_socket.AF_UNIX, 0, 0, _CONNECTED, 0, _SHOW, 0, 0)
        name = sockname if isinstance(sockname, bytes) else sockname.encode()
        yield from (each.inode for each in _pick_unix(netlink, request, _CONNECTED, name, file))
        return
    for response in _list_connected(netlink, listener):
        yield _INET_RESPONSE.unpack_from(response)[4]


def _list_connected(netlink: NetlinkClient, listener: _socket.socket) -> Iterator[bytes]:
    """Yield the response for each open connection to a TCP socket."""
    sockname = listener.getsockname()
    target = _socket.inet_pton(listener.family, sockname[0])
    states = _CONNECTED | _HALF_CLOSED
    request = _INET_REQUEST.pack(listener.family, _TCP, 0, states, _PORT.pack(sockname[1]))
    for response in netlink.query(_BY_FAMILY, DUMP, request):
        _, address, _, _, inode = _INET_RESPONSE.unpack_from(response)
        # After shutdown(2), the server may still be reading. After close(2), there is no inode.
        if 1 << response[_STATE_OFFSET] & _HALF_CLOSED and not inode:
            continue
        if not any(target) or address.startswith(target):
            yield response


def list_backlog(netlink: NetlinkClient, listener: _socket.socket) -> Iterator[int]:
    """Yield a number that identifies each connection that has not been accepted yet.

    The number is 0 for a UNIX connection that the client has closed.

    Raises:
        OSError: The kernel does not support the query.
    """
    if listener.family == _socket.AF_UNIX:
        own_inode = os.fstat(listener.fileno()).st_ino
        request = _UNIX_REQUEST.pack(
            _socket.AF_UNIX, 0, 0, _LISTEN, own_inode, _SHOW_ICONS, *_ANY_COOKIE
        )
        try:
            responses = list(netlink.query(_BY_FAMILY, ACK, request))
        except OSError:  # the response to an exact query is limited to one page
            responses = list(netlink.query(_BY_FAMILY, DUMP, request))
        for response in responses:
            if _UNIX_RESPONSE.unpack_from(response)[3] == own_inode:
                peers = read_attributes(response[_UNIX_RESPONSE.size :]).get(_ICONS, b"")
                yield from (inode for (inode,) in _NUMBER.iter_unpack(peers))
        return
    for response in _list_connected(netlink, listener):
        if not _INET_RESPONSE.unpack_from(response)[4]:  # accept(2) assigns the inode
            yield _LONG.unpack_from(response, _COOKIE_OFFSET)[0]


def _pack_device(device: int) -> int:
    """Convert a device number to the kernel's internal format (MKDEV in linux/kdev_t.h)."""
    return os.major(device) << 20 | os.minor(device)
