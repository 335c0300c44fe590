"""Route a server's replies back to the forwarder, inside a private network namespace.

The forwarder connects from the client's address, so the replies would follow the default route to
pasta. It therefore marks its packets. The kernel copies that mark to the replies, and one rule
delivers all marked packets locally. No other traffic is affected, even if it uses the same port.

That rule must precede those of the members, such as a VPN. It cannot have a fixed low priority:
a rule that names none gets the number below the first rule's, and at 0 their order is reversed.
A member's new rule thus comes first for a moment, in which pasta can reset a busy connection.

A daemon's own rule at priority 0 would still come first.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import closing
from errno import EEXIST, ENOENT
from struct import Struct

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.publish import ADDRESS
from lowsuper.linux.files import closing_fd, kernel_errors, suppress_errno
from lowsuper.linux.netlink import DUMP, NetlinkClient, read_attributes
from lowsuper.linux.primitives import _socket

MARK = 0x6C73
FAMILIES = _socket.AF_INET, _socket.AF_INET6
LOOPBACK_INDEX = 1
RULE_GROUPS = 1 << 7 | 1 << 18  # RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_RULE
_TABLE = 108
_LOCAL_TABLE = 255  # RT_TABLE_LOCAL
_MAIN_PRIORITY = 32766  # of the kernel's rule for the main table
_MAX_RULES = 1000  # to read, so that a member cannot stall the master
_METRIC = 1024  # after the kernel's own route to the address of the interface

_SETTINGS = {
    _socket.AF_INET: (
        "ipv4/tcp_fwmark_accept",  # for accepted connections, also those of IPv6
        "ipv4/fwmark_reflect",  # for the reset from a closed port
        "ipv4/tcp_tw_reuse",  # or a busy proxy would use up the source ports of its one address
    ),
    _socket.AF_INET6: ("ipv6/fwmark_reflect",),
}

# See rtnetlink(7).

# RTM_*.
_NEW_ROUTE = 24
_NEW_RULE = 32
_DELETE_RULE = 33
_GET_RULE = 34

_CREATE_EXCLUSIVE = 0x600  # NLM_F_CREATE | NLM_F_EXCL
_ROUTE = Struct("=BB2xBBBB4x")  # struct rtmsg: family, prefix, table, protocol, scope, type
_RULE = Struct("=B3xB2xB4x")  # struct fib_rule_hdr: family, table, action
_NUMBER = Struct("=I")
_RTPROT_STATIC = 4
_RT_SCOPE_HOST = 254
_RTN_LOCAL = 2
_FR_ACT_TO_TBL = 1
_RTA_DST = 1
_RTA_OIF = 4
_RTA_PRIORITY = 6
_FRA_PRIORITY = 6
_FRA_FWMARK = 10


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
    with kernel_errors("add", "a routing rule"):
        place_rule(family, creates=True)
    _add_local_route(family, _TABLE, b"")
    if family == _socket.AF_INET:
        # Servers must be able to send from this address while pasta and its interface are gone.
        _add_local_route(family, _LOCAL_TABLE, _socket.inet_aton(ADDRESS))


def choose_priority(others: Iterable[int]) -> int:
    """Return the priority of the rule, given those of the other rules. None can precede 0."""
    return min((_MAIN_PRIORITY, *filter(None, others))) - 1


def place_rule(family: int, *, creates: bool) -> None:
    """Move the rule just ahead of the others, or raise OSError. `creates` adds a missing one."""
    with closing(NetlinkClient()) as netlink:
        own, others = _read_priorities(netlink, family)
    if not (own or creates):
        return
    wanted = choose_priority(others)
    with closing(NetlinkClient()) as netlink:  # the first may be in the middle of its list
        # The new rule comes first, so that no reply goes astray in between.
        if wanted not in own:
            netlink.execute(_NEW_RULE, _CREATE_EXCLUSIVE, *_describe_rule(family, wanted))
        for priority in own - {wanted}:
            with suppress_errno(ENOENT):  # a member has deleted it meanwhile
                netlink.execute(_DELETE_RULE, 0, *_describe_rule(family, priority))


def _describe_rule(family: int, priority: int) -> tuple[bytes, dict[int, bytes]]:
    attributes = {_FRA_PRIORITY: _NUMBER.pack(priority), _FRA_FWMARK: _NUMBER.pack(MARK)}
    return _RULE.pack(family, _TABLE, _FR_ACT_TO_TBL), attributes


def _read_priorities(netlink: NetlinkClient, family: int) -> tuple[set[int], set[int]]:
    """Return the priorities of our own rules and of the others, among the first rules."""
    own = set()
    others = set()
    header = _RULE.pack(family, _TABLE, _FR_ACT_TO_TBL)
    rules = netlink.query(_GET_RULE, DUMP, _RULE.pack(family, 0, 0))
    for _, rule in zip(range(_MAX_RULES), rules, strict=False):
        attributes = read_attributes(rule[_RULE.size :])
        (priority,) = _NUMBER.unpack(attributes.get(_FRA_PRIORITY, bytes(_NUMBER.size)))
        if rule.startswith(header) and attributes.get(_FRA_FWMARK) == _NUMBER.pack(MARK):
            own.add(priority)
        else:
            others.add(priority)
    return own, others


def _add_local_route(family: int, table: int, prefix: bytes) -> None:
    route = _ROUTE.pack(family, 8 * len(prefix), table, _RTPROT_STATIC, _RT_SCOPE_HOST, _RTN_LOCAL)
    attributes = {_RTA_OIF: _NUMBER.pack(LOOPBACK_INDEX), _RTA_PRIORITY: _NUMBER.pack(_METRIC)}
    if prefix:
        attributes[_RTA_DST] = prefix
    try:
        with closing(NetlinkClient()) as netlink:
            netlink.execute(_NEW_ROUTE, _CREATE_EXCLUSIVE, route, attributes)
    except OSError as error:
        if error.errno != EEXIST:
            raise KernelError("add", error.errno or 0, "a local route") from None
