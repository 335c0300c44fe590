"""Parser for the `hosts` key."""

from __future__ import annotations

from ipaddress import ip_address

from lowsuper.config.daemon.isolation import parse_hostname


def parse_hosts(text: str) -> tuple[str, ...]:
    """Parse one line of hosts(5): an IP address and its names."""
    address, *names = text.split() or [""]
    try:
        ip_address(address)
    except ValueError:
        raise ValueError(f"invalid IP address {address!r}; expected ADDRESS NAME...") from None
    if not names:
        raise ValueError("missing host name after the address")
    return (" ".join((address, *map(parse_hostname, names))),)
