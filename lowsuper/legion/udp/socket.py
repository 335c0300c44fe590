"""UDP sockets for sending and receiving legion packets.

A multicast socket binds to the group address rather than the wildcard address, so it receives no
unicast traffic. As in uWSGI, other programs on the host may share the address.
"""

from __future__ import annotations

import fcntl
import socket
import struct
from contextlib import suppress
from errno import EADDRNOTAVAIL, EAGAIN, EINTR, EINVAL, ENOBUFS, ENODEV, EPERM
lazy from typing import Any

from lowsuper.core.base import bpf
from lowsuper.core.base.errors import KernelError
from lowsuper.linux import native
from lowsuper.linux.files import kernel_errors
lazy from lowsuper.core.spec.legion import LegionSpec
lazy from lowsuper.core.spec.values import Endpoint

type Address = tuple[Any, ...]

DATAGRAM_MAX = 65535
BUFFER_SIZE = 1 << 20
"""Receive buffer size in bytes; large so that a flood is less likely to displace valid packets."""

MAX_IFINDEX = 1 << 16

_SIOCGIFINDEX = 0x8933
_SO_RCVBUFFORCE = 33
_IP_MULTICAST_ALL = 49
_IPV6_MULTICAST_ALL = 29
_UDP_HEADER = 8


def is_ipv6(endpoint: Endpoint) -> bool:
    """Return whether an endpoint uses IPv6."""
    return endpoint.kind == "udp6"


def _zone_of(endpoint: Endpoint) -> str:
    return endpoint.host.partition("%")[2]


def is_tied_to_link(legion: LegionSpec) -> bool:
    """Return whether bind(2) may tie a legion's socket to the present index of an interface."""
    return legion.address is not None and bool(_zone_of(legion.address))


def socket_address(endpoint: Endpoint) -> Address:
    """Convert an endpoint to an address tuple for the `socket` module.

    Raises:
        KernelError: The address is invalid, or the interface named after `%` does not exist.
    """
    if not is_ipv6(endpoint):
        host = endpoint.host or "0.0.0.0"
        _validate_host(socket.AF_INET, host, endpoint)
        return (host, endpoint.port)
    host, _, link = endpoint.host.partition("%")
    _validate_host(socket.AF_INET6, host or "::", endpoint)
    return (host or "::", endpoint.port, 0, _interface_index(link, endpoint) if link else 0)


def _validate_host(family: int, host: str, endpoint: Endpoint) -> None:
    try:
        socket.inet_pton(family, host)
    except OSError:
        raise KernelError("inet_pton", EINVAL, endpoint.text) from None


def _interface_index(name: str, endpoint: Endpoint) -> int:
    if name.isdigit():
        return int(name)
    try:
        return socket.if_nametoindex(name)
    except OSError:
        raise KernelError("if_nametoindex", ENODEV, endpoint.text) from None


def build_packet_filter(first_bytes: tuple[int, ...]) -> bytes:
    """Return a classic BPF filter that accepts only datagrams with one of the given first bytes."""
    code = [(bpf.LOAD_BYTE, 0, 0, _UDP_HEADER)]
    for number, byte in enumerate(first_bytes):
        code.append((bpf.EQUAL, len(first_bytes) - number, 0, byte))
    code += [(bpf.RETURN, 0, 0, 0), (bpf.RETURN, 0, 0, 0xFFFFFFFF)]
    return bpf.assemble(code)


class LegionSocket:
    """The UDP sockets of one legion, created before sandboxing and bound afterwards."""

    def __init__(self, legion: LegionSpec, first_bytes: tuple[int, ...]) -> None:
        """Create the sockets; the kernel drops datagrams that start with none of `first_bytes`.

        Raises:
            KernelError: An address is invalid or a socket cannot be created.
        """
        assert legion.address is not None, "a UDP legion must have an address"
        self._legion = legion
        self._endpoint = legion.address
        # Resolve interface names now, because the sandbox prevents it later.
        self._address = socket_address(self._endpoint)
        self._link = legion.link or _zone_of(self._endpoint)
        self._addresses = {node: socket_address(node) for node in legion.nodes}
        families = {is_ipv6(node) for node in legion.nodes} | {is_ipv6(self._endpoint)}
        self._sockets = {family: _create_socket(family) for family in sorted(families)}
        self._main = self._sockets[is_ipv6(self._endpoint)]
        self._is_bound = False
        self._filter = build_packet_filter(first_bytes)
        self._set_up()

    def _set_up(self) -> None:
        for family, sock in self._sockets.items():
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            hops = min(255, max(0, self._legion.multicast_ttl))
            if family:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, hops)
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 1)
            else:
                sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, hops)
                sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
            if sock is not self._main:
                # Send-only socket: drop all input.
                native.attach_filter(sock.fileno(), bpf.assemble([(bpf.RETURN, 0, 0, 0)]))
        if self._legion.multicast:
            self._main.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            self._main.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER_SIZE)
        except PermissionError:
            self._main.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_SIZE)
        native.attach_filter(self._main.fileno(), self._filter)

    def follow_links(self) -> bool:
        """Update the link-local addresses whose interface has been created again.

        Returns:
            Whether the receiving socket is a new one. A bound socket keeps its interface, so it
            is replaced, and `rejoin` binds the next.
        """
        for node, address in self._addresses.items():
            self._addresses[node] = self._update_zone(node, address)
        address = self._update_zone(self._endpoint, self._address)
        if address == self._address:
            return False
        self._address = address
        self._main.close()  # first, because the sandbox permits no further descriptor
        self._main = self._sockets[True] = _create_socket(ipv6=True)
        self._is_bound = False
        self._set_up()
        return True

    def _update_zone(self, endpoint: Endpoint, address: Address) -> Address:
        if zone := _zone_of(endpoint):
            with suppress(OSError):  # the interface is missing at present
                return (*address[:3], self._find_index(zone))
        return address

    def open(self) -> None:
        """Bind the socket and join the multicast group, if any. Safe to retry.

        Raises:
            KernelError: Binding or joining failed.
        """
        endpoint = self._endpoint
        main = self._main
        address = self._address
        if not self._is_bound:
            with kernel_errors("bind", endpoint.text):
                main.bind(address)
            self._is_bound = True
        if not self._legion.multicast:
            return
        try:
            self._join()
        except OSError as error:
            advice = "check that there is a route to the multicast group"
            raise KernelError("join", error.errno or 0, endpoint.text, advice) from None

    def _join(self) -> None:
        """Join the multicast group on the configured interface, or the one chosen by routing."""
        main = self._main
        link = self._find_index(self._link)
        if is_ipv6(self._endpoint):
            main.setsockopt(socket.IPPROTO_IPV6, _IPV6_MULTICAST_ALL, 0)
            if link:
                main.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, link)
            main.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, self._membership(link))
        else:
            main.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)
            if link:
                mreqn = struct.pack("=8xi", link)  # struct ip_mreqn
                main.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, mreqn)
            main.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, self._membership(link))

    def _leave(self, link: int) -> None:
        if is_ipv6(self._endpoint):
            level = socket.IPPROTO_IPV6
            option = socket.IPV6_LEAVE_GROUP
        else:
            level = socket.IPPROTO_IP
            option = socket.IP_DROP_MEMBERSHIP
        with suppress(OSError):  # not a member on that interface
            self._main.setsockopt(level, option, self._membership(link))

    def _membership(self, link: int) -> bytes:
        """Pack a struct ip_mreqn or ipv6_mreq; interface index 0 lets the kernel choose."""
        host = self._address[0]
        if is_ipv6(self._endpoint):
            return socket.inet_pton(socket.AF_INET6, host) + struct.pack("=i", link)
        return socket.inet_pton(socket.AF_INET, host) + struct.pack("=4xi", link)

    def _find_index(self, link: str) -> int:
        """Return the current index of an interface, or 0 if `link` is empty."""
        if not link or link.isdigit():
            return int(link or 0)
        # if_nametoindex() creates a socket, which the sandbox forbids. See netdevice(7).
        ifreq = struct.pack("16s24x", link.encode())
        return int(struct.unpack_from("=i", fcntl.ioctl(self._main, _SIOCGIFINDEX, ifreq), 16)[0])

    def rejoin(self, *, leave_first: bool = False) -> None:
        """Bind a replaced socket, and join the multicast group again, whose link may be new.

        Args:
            leave_first: Drop the membership first, because a re-created interface can reuse the old
                index.
        """
        if not self._is_bound:
            with suppress(KernelError):  # the address may not exist yet; the next packet retries
                self.open()
        if not self._legion.multicast:
            return
        try:
            if leave_first:
                self._leave(self._find_index(self._link))
            self._join()
        except OSError as error:
            if error.errno == ENOBUFS:
                # Memberships on deleted interfaces count towards igmp_max_memberships, and their
                # indexes are unknown.
                for link in range(1, MAX_IFINDEX):
                    self._leave(link)
            # Other errors mean already joined or no route; the next packet retries.

    def fileno(self) -> int:
        """Return the descriptor of the receiving socket."""
        return self._main.fileno()

    def receive(self) -> tuple[bytes, str] | None:
        """Return the next datagram and its sender's address, or None if none is queued.

        Raises:
            OSError: The network reported an error for a datagram sent earlier.
        """
        try:
            data, address = self._main.recvfrom(DATAGRAM_MAX)
        except OSError as error:
            if error.errno in (EAGAIN, EINTR):
                return None
            raise
        return data, format_address(address)

    def send(self, endpoint: Endpoint, datagram: bytes) -> int:
        """Send a datagram without blocking; return 0 on success or the errno."""
        if not self._is_bound:
            return EADDRNOTAVAIL  # sending would bind the socket to a random port
        try:
            self._sockets[is_ipv6(endpoint)].sendto(datagram, self._addresses[endpoint])
        except OSError as error:
            return ENOBUFS if error.errno == EAGAIN else error.errno or EPERM
        return 0

    def close(self) -> None:
        """Close the sockets."""
        for sock in self._sockets.values():
            sock.close()


def format_address(address: Address) -> str:
    """Format a socket address as HOST:PORT."""
    host = f"[{address[0]}]" if len(address) > 2 else address[0]
    return f"{host}:{address[1]}"


def _create_socket(ipv6: bool) -> socket.socket:
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    try:
        return socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET, kind, socket.IPPROTO_UDP)
    except OSError as error:
        family = "IPv6" if ipv6 else "IPv4"
        raise KernelError("socket", error.errno or 0, f"for {family}") from None
