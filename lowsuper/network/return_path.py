"""Route a server's replies back to the forwarder, inside a private network namespace.

The forwarder connects from the client's address, so the replies would follow the default route to
pasta. It therefore marks its packets. The kernel copies that mark to the replies, and one rule
delivers all marked packets locally. No other traffic is affected, even if it uses the same port.
"""

from __future__ import annotations

import os
from contextlib import closing
from errno import EEXIST
from struct import Struct

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.publish import ADDRESS
from lowsuper.linux.files import closing_fd, kernel_errors
from lowsuper.linux.netlink import NetlinkClient
from lowsuper.linux.primitives import _socket

MARK = 0x6C73
_TABLE = 108
_LOCAL_TABLE = 255  # RT_TABLE_LOCAL
_RULE_PRIORITY = 1  # before the rules that a daemon, such as a VPN, may add
_METRIC = 1024  # after the kernel's own route to the address of the interface
_LOOPBACK_INDEX = 1

_SETTINGS = {
    _socket.AF_INET: (
        "ipv4/tcp_fwmark_accept",  # for accepted connections, also those of IPv6
        "ipv4/fwmark_reflect",  # for the reset from a closed port
        "ipv4/tcp_tw_reuse",  # or a busy proxy would use up the source ports of its one address
    ),
    _socket.AF_INET6: ("ipv6/fwmark_reflect",),
}

# See rtnetlink(7).
_NEW_ROUTE, _NEW_RULE = 24, 32  # RTM_*
_CREATE_EXCLUSIVE = 0x600  # NLM_F_CREATE | NLM_F_EXCL
_ROUTE = Struct("=BB2xBBBB4x")  # struct rtmsg: family, prefix, table, protocol, scope, type
_RULE = Struct("=B3xB2xB4x")  # struct fib_rule_hdr: family, table, action
_NUMBER = Struct("=I")
_RTPROT_STATIC = 4
_RT_SCOPE_HOST = 254
_RTN_LOCAL = 2
_FR_ACT_TO_TBL = 1
_RTA_DST, _RTA_OIF, _RTA_PRIORITY = 1, 4, 6
_FRA_PRIORITY, _FRA_FWMARK = 6, 10


def create(family: int) -> None:
    """Prepare the current network namespace for an address family. IPv6 also needs IPv4.

    Raises:
        KernelError: The kernel lacks a feature, or this process a privilege.
    """
    with kernel_errors("create", "a transparent socket"), closing(_socket.socket(family)) as sock:
        sock.setsockopt(_socket.IPPROTO_IP, _socket.IP_TRANSPARENT, 1)
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_MARK, MARK)
    for name in _SETTINGS[family]:
        path = f"/proc/sys/net/{name}"
        with kernel_errors("write", path), closing_fd(os.open(path, os.O_WRONLY)) as fd:
            os.write(fd, b"1")
    # The rule comes first: a kernel without rules would put the route into its only table.
    selector = {_FRA_PRIORITY: _NUMBER.pack(_RULE_PRIORITY), _FRA_FWMARK: _NUMBER.pack(MARK)}
    _add("a routing rule", _NEW_RULE, _RULE.pack(family, _TABLE, _FR_ACT_TO_TBL), selector)
    _add_local_route(family, _TABLE, b"")
    if family == _socket.AF_INET:
        # Servers must be able to send from this address while pasta and its interface are gone.
        _add_local_route(family, _LOCAL_TABLE, _socket.inet_aton(ADDRESS))


def _add_local_route(family: int, table: int, prefix: bytes) -> None:
    route = _ROUTE.pack(family, 8 * len(prefix), table, _RTPROT_STATIC, _RT_SCOPE_HOST, _RTN_LOCAL)
    attributes = {_RTA_OIF: _NUMBER.pack(_LOOPBACK_INDEX), _RTA_PRIORITY: _NUMBER.pack(_METRIC)}
    if prefix:
        attributes[_RTA_DST] = prefix
    _add("a local route", _NEW_ROUTE, route, attributes)


def _add(subject: str, kind: int, body: bytes, attributes: dict[int, bytes]) -> None:
    try:
        with closing(NetlinkClient()) as netlink:
            netlink.execute(kind, _CREATE_EXCLUSIVE, body, attributes)
    except OSError as error:
        if error.errno != EEXIST:
            raise KernelError("add", error.errno or 0, subject) from None
