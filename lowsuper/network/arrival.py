"""Make the forwarder's clients arrive on pasta's interface, inside a private network namespace.

The forwarder connects through lo, which nearly every firewall trusts. A traffic control filter
therefore moves the first packet of each connection to the interface on which other hosts arrive.
The firewall decides there. Later packets stay on lo, so that they cost no more, and do not depend
on pasta. Unlike a rule of nftables, the filter survives a member that flushes the ruleset.
"""

# With a firewall, new clients wait while pasta is down, because its interface is needed.

from __future__ import annotations

import socket
from contextlib import closing
from errno import EEXIST, EINVAL, ENOENT
from struct import Struct

from lowsuper.core.base import bpf
from lowsuper.core.spec.publish import INTERFACE
from lowsuper.linux.files import suppress_errno
from lowsuper.linux.netlink import NetlinkClient, pack_attributes
from lowsuper.network import firewall
from lowsuper.network.return_path import LOOPBACK_INDEX, MARK

LINK_GROUP = 1  # RTMGRP_LINK

# See rtnetlink(7), linux/pkt_cls.h and linux/tc_act/tc_mirred.h.

# RTM_*.
_NEW_QDISC = 36
_NEW_FILTER = 44
_DELETE_FILTER = 45

_CREATE_EXCLUSIVE = 0x600  # NLM_F_CREATE | NLM_F_EXCL
_CREATE_OR_REPLACE = 0x500  # NLM_F_CREATE | NLM_F_REPLACE
_MESSAGE = Struct("=4xiIII")  # struct tcmsg: interface, handle, parent, priority and protocol
_QDISC = _MESSAGE.pack(LOOPBACK_INDEX, 0xFFFF0000, 0xFFFFFFF1, 0)  # TC_H_INGRESS
_ALL_PROTOCOLS = socket.htons(3)  # ETH_P_ALL
_FILTER = _MESSAGE.pack(LOOPBACK_INDEX, 1, 0xFFFFFFF2, MARK << 16 | _ALL_PROTOCOLS)
_MIRRED = Struct("=8xi8xiI")  # struct tc_mirred: verdict, kind of action, interface
_SHORT = Struct("=H")
_NUMBER = Struct("=I")
_TCA_KIND = 1
_TCA_OPTIONS = 2
_TCA_ACT_KIND = 1
_TCA_ACT_OPTIONS = 2
_TCA_MIRRED_PARMS = 2
_TCA_INGRESS_REDIR = 3
_TCA_BPF_ACT = 1
_TCA_BPF_OPS_LEN = 4
_TCA_BPF_OPS = 5
_TCA_BPF_FLAGS = 8
_TCA_BPF_FLAG_ACT_DIRECT = 1
_TC_ACT_UNSPEC = 0xFFFFFFFF
_TC_ACT_SHOT = 2
_TC_ACT_STOLEN = 4

# See linux/filter.h.
_PACKET_PROTOCOL = 0xFFFFF000  # SKF_AD_OFF + SKF_AD_PROTOCOL
_PACKET_MARK = 0xFFFFF014  # SKF_AD_OFF + SKF_AD_MARK
_MATCH = 0xFFFFFFFF
_NO_MATCH = 0

_IPV4 = 0x0800  # ETH_P_IP

# Offsets, after the Ethernet header. The forwarder uses neither IP options nor extension headers.
_IPV4_TCP_FLAGS = 14 + 20 + 13
_IPV6_DESTINATION = 14 + 24
_IPV6_TCP_FLAGS = 14 + 40 + 13
_SYN = 0x02
_ACK = 0x10


def place_filter() -> None:
    """Adapt the filter to the current namespace, or raise OSError if the kernel lacks a module.

    While pasta is gone, new clients have to wait if there is a firewall, and otherwise use lo.
    """
    with closing(NetlinkClient()) as netlink:
        with suppress_errno(EEXIST):
            netlink.execute(_NEW_QDISC, _CREATE_EXCLUSIVE, _QDISC, {_TCA_KIND: b"ingress\0"})
        if interface := _find_interface():
            netlink.execute(_NEW_FILTER, _CREATE_OR_REPLACE, _FILTER, _describe_move(interface))
        elif firewall.exists():
            netlink.execute(_NEW_FILTER, _CREATE_OR_REPLACE, _FILTER, _describe_drop())
        else:
            with suppress_errno(ENOENT, EINVAL):  # there is none
                netlink.execute(_DELETE_FILTER, 0, _FILTER)


def _find_interface() -> int:
    try:
        return socket.if_nametoindex(INTERFACE)
    except OSError:
        return 0


def _describe_move(interface: int) -> dict[int, bytes]:
    parameters = _MIRRED.pack(_TC_ACT_STOLEN, _TCA_INGRESS_REDIR, interface)
    options = pack_attributes({_TCA_MIRRED_PARMS: parameters})
    action = pack_attributes({_TCA_ACT_KIND: b"mirred\0", _TCA_ACT_OPTIONS: options})
    return _describe_filter(_MATCH, _NO_MATCH, {_TCA_BPF_ACT: pack_attributes({1: action})})


def _describe_drop() -> dict[int, bytes]:
    flags = _NUMBER.pack(_TCA_BPF_FLAG_ACT_DIRECT)  # the program's result is the verdict
    return _describe_filter(_TC_ACT_SHOT, _TC_ACT_UNSPEC, {_TCA_BPF_FLAGS: flags})


def _describe_filter(if_first: int, otherwise: int, options: dict[int, bytes]) -> dict[int, bytes]:
    """Return a filter whose result says whether a packet opens a connection of the forwarder."""
    program = (
        (bpf.LOAD, 0, 0, _PACKET_MARK),
        (bpf.EQUAL, 0, 10, MARK),
        (bpf.LOAD, 0, 0, _PACKET_PROTOCOL),
        (bpf.EQUAL, 0, 2, _IPV4),
        (bpf.LOAD_BYTE, 0, 0, _IPV4_TCP_FLAGS),
        (bpf.JUMP, 0, 0, 3),
        # A forwarder that 1.8.0 has started may connect to ::1, which only lo can receive.
        (bpf.LOAD, 0, 0, _IPV6_DESTINATION),
        (bpf.EQUAL, 4, 0, 0),
        (bpf.LOAD_BYTE, 0, 0, _IPV6_TCP_FLAGS),
        (bpf.AND, 0, 0, _SYN | _ACK),
        (bpf.EQUAL, 0, 1, _SYN),
        (bpf.RETURN, 0, 0, if_first),
        (bpf.RETURN, 0, 0, otherwise),
    )
    code = bpf.assemble(program)
    options = {**options, _TCA_BPF_OPS_LEN: _SHORT.pack(len(program)), _TCA_BPF_OPS: code}
    return {_TCA_KIND: b"bpf\0", _TCA_OPTIONS: pack_attributes(options)}
