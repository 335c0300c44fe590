"""Detect a firewall in a private network that may take forwarded clients for local ones."""

from __future__ import annotations

from contextlib import closing
from struct import Struct

from lowsuper.linux.netlink import DUMP, NETLINK, NetlinkClient
from lowsuper.linux.primitives import _socket
from lowsuper.network import change_watch
from lowsuper.network.return_path import MARK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

WARNING = (
    "the firewall inside sees the clients of published TCP ports on lo, and may admit them all; "
    "add /pasta to the ports, or see NOTES in lowsuper-jail(5)"
)

_NETFILTER = 12  # NETLINK_NETFILTER
_NFTABLES_GROUP = 1 << 6  # NFNLGRP_NFTABLES
_GET_RULE = 0xA07  # NFNL_SUBSYS_NFTABLES, NFT_MSG_GETRULE
_ALL_FAMILIES = bytes(4)  # struct nfgenmsg
_MAX_RULES = 20_000  # so that a member cannot stall the master

# The type of an attribute and the start of its value. The mark alone would match the text "ssl".
_ATTRIBUTE = Struct("=HI")
_NFTABLES_MARK = _ATTRIBUTE.pack(1, MARK)  # NFTA_DATA_VALUE
_IPTABLES_MARK = _ATTRIBUTE.pack(3, MARK)  # NFTA_MATCH_INFO


def subscribe() -> int:
    """Return a socket that reports changes to nftables in the current namespace."""
    return change_watch.subscribe(_NETFILTER, _NFTABLES_GROUP)


def needs_warning() -> bool:
    """Return whether the current namespace has a firewall that overlooks the forwarder.

    Raises:
        OSError: The kernel has no nftables.
    """
    with closing(NetlinkClient(_socket.socket(NETLINK, _socket.SOCK_RAW, _NETFILTER))) as netlink:
        return overlooks_mark(netlink.query(_GET_RULE, DUMP, _ALL_FAMILIES))


def overlooks_mark(rules: Iterable[bytes]) -> bool:
    """Return whether there are rules, and none of them names the forwarder's mark."""
    count = 0
    for count, rule in enumerate(rules, 1):
        if _NFTABLES_MARK in rule or _IPTABLES_MARK in rule:
            return False
        if count == _MAX_RULES:
            break
    return count > 0
