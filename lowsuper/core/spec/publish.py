"""Published ports, and the network of a jail that has them."""

from __future__ import annotations

from lowsuper.core.base.record import Record

OPTION = "namespace-publish"
INTERFACE = "tap0"

# RFC 7335 reserves 192.0.0.0/29 for use within a host, so these addresses hide no real server.
GATEWAY, ADDRESS, NAME_SERVER, PREFIX_LENGTH = "192.0.0.1", "192.0.0.2", "192.0.0.3", 29
GATEWAY_IPV6, ADDRESS_IPV6 = "fe80::1", "fd6c:6f77:7375::2"


class PublishedPort(Record):
    """A port on the host that is forwarded to a port in the jail."""

    wire_name = "PublishedPort"

    address: str  # on the host; IPv6 without brackets
    host_port: int
    port: int
    protocol: str = "tcp"  # or "udp"

    @property
    def is_ipv6(self) -> bool:
        """Whether the address on the host is an IPv6 address."""
        return ":" in self.address

    @property
    def is_loopback(self) -> bool:
        """Whether only programs on the host can reach the port."""
        return self.address.startswith("127.") or self.address == "::1"
