"""Configures the host's interfaces, addresses and routes through rtnetlink(7).

A full netlink library would take longer to import than the rest of startup, and would use too much
memory for an appliance.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from errno import EADDRNOTAVAIL, EEXIST, EHOSTUNREACH, ENETUNREACH, ENODEV, ESRCH
from struct import Struct
from time import monotonic
lazy from ipaddress import ip_network

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.files import suppress_errno
from lowsuper.linux.netlink import DUMP, NETLINK, ROUTE, NetlinkClient, read_attributes
lazy from lowsuper.core.spec.values import NetworkLink

_LINK = Struct("=BxHiII")  # struct ifinfomsg: family, type, index, flags, change
_ADDRESS = Struct("=BBBBi")  # struct ifaddrmsg: family, prefix, flags, scope, index
_ROUTE = Struct("=BBBBBBBBI")  # struct rtmsg
_NUMBER = Struct("=I")


# NLM_F_*.
CREATE = 0x400
EXCLUSIVE = 0x200
REPLACE = 0x100


# RTM_*.
SET_LINK = 19
ADD_ADDRESS = 20
DELETE_ADDRESS = 21
GET_ADDRESS = 22

ADD_ROUTE = 24
DELETE_ROUTE = 25
LINK_GROUP = 1  # RTMGRP_LINK
IFLA_ADDRESS = 1
IFLA_MTU = 4
IFA_ADDRESS = 1
IFA_LOCAL = 2
IFA_BROADCAST = 4
IFA_FLAGS = 8
RTA_DST = 1
RTA_OIF = 4
RTA_GATEWAY = 5
RTA_PRIORITY = 6

# RT_SCOPE_*.
SCOPE_GLOBAL = 0
SCOPE_LINK = 253
SCOPE_ANY = 255

DEFAULT = "0.0.0.0/0"  # also stands for the IPv6 default route
ON_LINK = 4  # RTNH_F_ONLINK
MAIN = 254
BOOT = 3
UNICAST = 1
UP = 1
NODAD = 2
IPV6_METRIC = 1024  # the kernel's default; that of IPv4 is 0
TIMEOUT = 5.0
"""Seconds to wait for an interface to appear while its driver probes the hardware."""


def pack_address(text: str) -> tuple[int, bytes]:
    """Return the address family and binary form of an IP address."""
    family = socket.AF_INET6 if ":" in text else socket.AF_INET
    return family, socket.inet_pton(family, text)


def find_index(name: str, timeout: float = TIMEOUT) -> int:
    """Return an interface's index, waiting up to `timeout` seconds for it to appear.

    Raises:
        KernelError: The interface did not appear (ENODEV).
    """
    monitor = socket.socket(NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, ROUTE)
    with closing(monitor):
        monitor.bind((0, LINK_GROUP))
        deadline = monotonic() + timeout
        while True:
            try:
                return socket.if_nametoindex(name)
            except OSError:
                remaining = deadline - monotonic()
            if remaining <= 0 or not select.select([monitor], [], [], remaining)[0]:
                advice = "check that its driver module is loaded"
                raise KernelError("find", ENODEV, name, advice)
            monitor.recv(1 << 16)


def _gateway_metric(name: str, gateway: str, links: Sequence[NetworkLink]) -> int:
    """Return a separate metric for each static gateway. The last of a family gets the default."""
    is_ipv6 = ":" in gateway
    gateways = [(x.name, text) for x in links for text in x.gateways if (":" in text) == is_ipv6]
    first_metric = IPV6_METRIC if is_ipv6 else 0
    return first_metric + gateways[::-1].index((name, gateway))


def _add_settings(
    netlink: NetlinkClient, index: int, link: NetworkLink, links: Sequence[NetworkLink], mode: int
) -> None:
    """Add a link's addresses and gateways, and then raise KernelError for the first failure.

    The others may keep the machine within reach, as when IPv6 is disabled.
    """
    errors = []
    for text in link.addresses:
        try:
            add_address(netlink, index, text)
        except OSError as error:
            errors.append(KernelError(f"add the address {text}", error.errno or 0))
    for text in link.gateways:
        metric = _gateway_metric(link.name, text, links)
        try:
            with suppress(FileExistsError):  # EXCLUSIVE has kept another route
                add_route(netlink, index, DEFAULT, text, metric, mode=mode)
        except OSError as error:
            errors.append(KernelError(f"add the gateway {text}", error.errno or 0))
    if errors:
        raise errors[0]


def configure(link: NetworkLink, links: Sequence[NetworkLink]) -> None:
    """Bring up an interface and add its addresses and default routes, keeping existing addresses.

    Args:
        links: All link keys, including this one.

    Raises:
        KernelError: The interface does not exist or the kernel rejected a change.
    """
    index = find_index(link.name, 0)
    attributes = {} if link.mtu is None else {IFLA_MTU: _NUMBER.pack(link.mtu)}
    if link.mac is not None:
        attributes[IFLA_ADDRESS] = bytes.fromhex(link.mac.replace(":", ""))
    with closing(NetlinkClient()) as netlink:
        try:
            netlink.execute(SET_LINK, 0, _LINK.pack(0, 0, index, UP, UP), attributes)
        except OSError as error:
            raise KernelError(f"bring up {link.name}", error.errno or 0) from None
        _add_settings(netlink, index, link, links, REPLACE)


def restore(link: NetworkLink, links: Sequence[NetworkLink]) -> None:
    """Add the IPv6 addresses and default routes that the kernel drops when an interface goes down.

    Another default route stays. So does an interface whose IPv4 address an operator has removed.

    Raises:
        OSError: The kernel rejected a change.
    """
    index = find_index(link.name, 0)
    with closing(NetlinkClient()) as netlink:
        if {each for each in link.addresses if ":" not in each} <= _list_addresses(netlink, index):
            _add_settings(netlink, index, link, links, EXCLUSIVE)


def _list_addresses(netlink: NetlinkClient, index: int) -> set[str]:
    """Return the IPv4 addresses of an interface in CIDR notation."""
    found = set()
    for message in netlink.query(GET_ADDRESS, DUMP, _ADDRESS.pack(socket.AF_INET, 0, 0, 0, 0)):
        family, length, _, _, address_index = _ADDRESS.unpack_from(message)
        if family == socket.AF_INET and address_index == index:
            packed = read_attributes(message[_ADDRESS.size :])[IFA_LOCAL]
            found.add(f"{socket.inet_ntop(family, packed)}/{length}")
    return found


def find_broadcast(text: str) -> str:
    """Return the broadcast address for an address in CIDR notation, or "" if it has none.

    The kernel does not derive it, so programs that ask for it would get 0.0.0.0.
    """
    network = ip_network(text, strict=False)
    if network.version == 6 or network.prefixlen >= 31:
        return ""
    return str(network.broadcast_address)


def add_address(netlink: NetlinkClient, index: int, text: str) -> None:
    """Add an address in CIDR notation to an interface, unless it is already present."""
    address, _, length = text.partition("/")
    family, packed = pack_address(address)
    attributes = {IFA_LOCAL: packed, IFA_ADDRESS: packed}
    if family == socket.AF_INET6:
        attributes[IFA_FLAGS] = _NUMBER.pack(NODAD)  # usable immediately
    if broadcast := find_broadcast(text):
        attributes[IFA_BROADCAST] = socket.inet_aton(broadcast)
    body = _ADDRESS.pack(family, int(length), 0, 0, index)
    with suppress_errno(EEXIST):
        netlink.execute(ADD_ADDRESS, CREATE | REPLACE, body, attributes)


def set_mtu(netlink: NetlinkClient, index: int, mtu: int) -> None:
    """Set the MTU of an interface."""
    body = _LINK.pack(0, 0, index, 0, 0)
    netlink.execute(SET_LINK, 0, body, {IFLA_MTU: _NUMBER.pack(mtu)})


def _describe_route(index: int, destination: str, metric: int) -> tuple[int, dict[int, bytes]]:
    """Return the prefix length and the attributes that identify a route."""
    address, _, length = destination.partition("/")
    attributes = {RTA_OIF: _NUMBER.pack(index)}
    if int(length):
        # The kernel rejects host bits, which a DHCP client must clear (RFC 3442).
        packed = pack_address(address)[1]
        host_bits = 8 * len(packed) - int(length)
        network = int.from_bytes(packed) >> host_bits << host_bits
        attributes[RTA_DST] = network.to_bytes(len(packed))
    if metric:
        attributes[RTA_PRIORITY] = _NUMBER.pack(metric)
    return int(length), attributes


def add_route(
    netlink: NetlinkClient,
    index: int,
    destination: str,
    gateway: str,
    metric: int = 0,
    *,
    mode: int = REPLACE,
) -> None:
    """Add a route to a destination in CIDR notation; REPLACE replaces one of the same metric.

    A gateway outside the interface's subnets, as with a /32 address, is treated as on-link. With a
    gateway of all zeros, the destination itself is on the link.
    """
    family, packed = pack_address(gateway)
    length, attributes = _describe_route(index, destination, metric)
    scope = SCOPE_GLOBAL if any(packed) else SCOPE_LINK
    if any(packed):
        attributes[RTA_GATEWAY] = packed
    for flags in (0, ON_LINK):
        body = _ROUTE.pack(family, length, 0, 0, MAIN, BOOT, scope, UNICAST, flags)
        try:
            netlink.execute(ADD_ROUTE, CREATE | mode, body, attributes)
        except OSError as error:
            if flags or error.errno not in (ENETUNREACH, EHOSTUNREACH):
                raise
        else:
            return


def remove_route(netlink: NetlinkClient, index: int, destination: str, metric: int) -> None:
    """Remove an IPv4 route if it exists."""
    length, attributes = _describe_route(index, destination, metric)
    body = _ROUTE.pack(socket.AF_INET, length, 0, 0, MAIN, BOOT, SCOPE_ANY, UNICAST, 0)
    with suppress_errno(ESRCH):
        netlink.execute(DELETE_ROUTE, 0, body, attributes)


def remove_address(netlink: NetlinkClient, index: int, text: str) -> None:
    """Remove an IPv4 address in CIDR notation from an interface, if it is present."""
    address, _, length = text.partition("/")
    family, packed = pack_address(address)
    attributes = {IFA_LOCAL: packed, IFA_ADDRESS: packed}
    body = _ADDRESS.pack(family, int(length), 0, 0, index)
    with suppress_errno(EADDRNOTAVAIL):
        netlink.execute(DELETE_ADDRESS, 0, body, attributes)
