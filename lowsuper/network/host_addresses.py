"""Keep a namespace of `run --private-localhost` from the servers on the host's other addresses.

pasta would connect to them like to any other host, and so reach a server that listens on 0.0.0.0.
That includes link-local addresses, which systemd-resolved returns for the host's name. The rules
do not affect the namespace's own addresses, because the kernel looks those up first.
"""

from __future__ import annotations

from contextlib import closing
from struct import Struct

from lowsuper.linux.files import kernel_errors
from lowsuper.linux.netlink import DUMP, NetlinkClient, read_attributes
from lowsuper.linux.primitives import _socket
from lowsuper.network.netlink import CREATE, GET_ADDRESS, IFA_ADDRESS, IFA_LOCAL
from lowsuper.process.namespaces import call_in_netns

# See rtnetlink(7).
_ADDRESS = Struct("=B7x")  # struct ifaddrmsg: family
_RULE = Struct("=BB5xB4x")  # struct fib_rule_hdr: family, prefix, action
_NEW_RULE = 32
_FR_ACT_UNREACHABLE = 7
_FRA_DST = 1
_FRA_IP_PROTO = 22


def block(netns: str) -> list[str]:
    """Make TCP to the host's addresses fail in a namespace, and return them, or raise OSError."""
    found = set()
    with closing(NetlinkClient()) as netlink:
        for message in netlink.query(GET_ADDRESS, DUMP, bytes(_ADDRESS.size)):
            (family,) = _ADDRESS.unpack_from(message)
            if family in (_socket.AF_INET, _socket.AF_INET6):
                values = read_attributes(message[_ADDRESS.size :])
                found.add((family, values.get(IFA_LOCAL) or values[IFA_ADDRESS]))

    def add_rules() -> None:
        with kernel_errors("add", "a routing rule"), closing(NetlinkClient()) as netlink:
            for family, address in found:
                rule = _RULE.pack(family, 8 * len(address), _FR_ACT_UNREACHABLE)
                match = {_FRA_DST: address, _FRA_IP_PROTO: bytes([_socket.IPPROTO_TCP])}
                netlink.execute(_NEW_RULE, CREATE, rule, match)

    call_in_netns(netns, add_rules)
    return [_socket.inet_ntop(*each) for each in found]
