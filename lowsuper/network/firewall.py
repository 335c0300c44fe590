"""Detect a firewall in a private network that may take forwarded clients for local ones."""

from __future__ import annotations

from contextlib import closing
from itertools import islice
from struct import Struct

from lowsuper.core.base.record import Record
from lowsuper.linux.netlink import DUMP, NETLINK, NetlinkClient, read_attributes
from lowsuper.linux.primitives import _socket
from lowsuper.network import change_watch
from lowsuper.network.return_path import MARK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    ChainKey = tuple[int, bytes, bytes]  # family, table, name

WARNING = (
    "the firewall inside sees the clients of published TCP ports on lo, and may admit them all; "
    "add /pasta to the ports, or see FIREWALLS in lowsuper-image(5)"
)

_NETFILTER = 12  # NETLINK_NETFILTER
_NFTABLES_GROUP = 1 << 6  # NFNLGRP_NFTABLES
_GET_RULE = 0xA07  # NFNL_SUBSYS_NFTABLES, NFT_MSG_GETRULE
_GET_CHAIN = 0xA04  # NFT_MSG_GETCHAIN
_TABLE = 1  # NFTA_RULE_TABLE, NFTA_CHAIN_TABLE
_RULE_CHAIN = 2  # NFTA_RULE_CHAIN
_CHAIN_NAME = 3  # NFTA_CHAIN_NAME
_CHAIN_HOOK = 4  # NFTA_CHAIN_HOOK
_HOOK_NUMBER = 1  # NFTA_HOOK_HOOKNUM
_BOTH_FAMILIES = 1  # NFPROTO_INET; the numbers of IPv4 and IPv6 are their address families
_INPUT = 1  # NF_INET_LOCAL_IN
_INCOMING = (0, _INPUT, None)  # with NF_INET_PRE_ROUTING, and any chain that INPUT may jump to
_ALL_FAMILIES = bytes(4)  # struct nfgenmsg
_MAX_RULES = 20_000  # so that a member cannot stall the master

# The type of an attribute and the start of its value. The mark alone would match the text "ssl".
_ATTRIBUTE = Struct("=HI")
_NFTABLES_MARK = _ATTRIBUTE.pack(1, MARK)  # NFTA_DATA_VALUE
_IPTABLES_MARK = _ATTRIBUTE.pack(3, MARK)  # NFTA_MATCH_INFO


class Rule(Record):
    """A rule of nftables."""

    family: int
    hook: int | None  # None in a chain that is reached only by a jump
    message: bytes


def subscribe() -> int:
    """Return a socket that reports changes to nftables in the current namespace."""
    return change_watch.subscribe(_NETFILTER, _NFTABLES_GROUP)


def needs_warning(families: Iterable[int]) -> bool:
    """Return whether the current namespace has a firewall that overlooks the forwarder.

    `families` are those of the forwarded ports.

    Raises:
        OSError: The kernel has no nftables.
    """
    messages = _dump(_GET_RULE)
    if not messages:
        return False
    if overlooks_mark(messages):
        return True
    hooks = _read_hooks()
    rules = [_parse_rule(each, hooks) for each in messages]
    return any(input_overlooks_mark(rules, family) for family in families)


def _dump(kind: int) -> list[bytes]:
    with closing(NetlinkClient(_socket.socket(NETLINK, _socket.SOCK_RAW, _NETFILTER))) as netlink:
        return list(islice(netlink.query(kind, DUMP, _ALL_FAMILIES), _MAX_RULES))


def _read_hooks() -> dict[ChainKey, int]:
    """Return the hook of each base chain."""
    hooks = {}
    for chain in _dump(_GET_CHAIN):
        fields = read_attributes(chain[len(_ALL_FAMILIES) :])
        if _CHAIN_HOOK in fields:
            number = read_attributes(fields[_CHAIN_HOOK])[_HOOK_NUMBER]
            hooks[chain[0], fields[_TABLE], fields[_CHAIN_NAME]] = int.from_bytes(number, "big")
    return hooks


def _parse_rule(message: bytes, hooks: Mapping[ChainKey, int]) -> Rule:
    family = message[0]
    fields = read_attributes(message[len(_ALL_FAMILIES) :])
    return Rule(family, hooks.get((family, fields[_TABLE], fields[_RULE_CHAIN])), message)


def input_overlooks_mark(rules: Iterable[Rule], family: int) -> bool:
    """Return whether a family has INPUT rules, and no rule on the way in names the mark."""
    incoming = [x for x in rules if x.family in (family, _BOTH_FAMILIES) and x.hook in _INCOMING]
    has_input = any(each.hook == _INPUT for each in incoming)
    return has_input and overlooks_mark(each.message for each in incoming)


def overlooks_mark(rules: Iterable[bytes]) -> bool:
    """Return whether there are rules, and none of them names the forwarder's mark."""
    count = 0
    for count, rule in enumerate(rules, 1):
        if _NFTABLES_MARK in rule or _IPTABLES_MARK in rule:
            return False
        if count == _MAX_RULES:
            break
    return count > 0
