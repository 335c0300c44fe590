"""Event script for BusyBox's udhcpc, which applies DHCP leases to an interface.

udhcpc needs about 1 MB of memory and is present on most appliances. It passes the event as an
argument and the lease in environment variables; see `udhcpc --help`.
"""

from __future__ import annotations

import os
import sys

from lowsuper.core.base.errors import KernelError, suppress
from lowsuper.core.spec.machine import LEASE_SCRIPT
from lowsuper.linux.devices import INTERFACES
from lowsuper.linux.netlink import NetlinkClient
from lowsuper.network.netlink import (
    DEFAULT,
    add_address,
    add_route,
    find_index,
    remove_addresses,
    remove_route,
    set_mtu,
)
from lowsuper.network.resolv_conf import update_name_servers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping, Sequence

MODE = 0o755
MIN_MTU = 576  # some routers announce this minimum by mistake, which would disable IPv6
METRIC = 200
"""Base metric of routes. The interface index is added, so the first interface wins."""


def install(fixed_mtu: list[str]) -> None:
    """Write the udhcpc event script, using the current interpreter and module path.

    Args:
        fixed_mtu: The interfaces whose configured MTU takes precedence over that of a lease.

    Raises:
        KernelError: The script cannot be written.
    """
    text = f"""#!{sys.executable} -IS
import sys
sys.path[:] = {sys.path!r}
from lowsuper.network.dhcp import main
sys.exit(main(sys.argv[1:], {fixed_mtu!r}))
"""
    try:
        fd = os.open(LEASE_SCRIPT, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, MODE)
        with open(fd, "w", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise KernelError("write", error.errno or 0, LEASE_SCRIPT) from None


def main(arguments: Sequence[str], fixed_mtu: Container[str] = ()) -> int:
    """Handle a udhcpc event and return the exit status; see `install` for `fixed_mtu`."""
    event, lease = arguments[0] if arguments else "", dict(os.environ)
    if event not in ("deconfig", "bound", "renew"):
        return 0
    name, errors = lease["interface"], []
    try:
        interface = LeasedInterface(name)
        try:
            if event == "deconfig":
                interface.release()
            else:
                errors = interface.apply(lease, sets_mtu=name not in fixed_mtu)
        finally:
            interface.close()
    except OSError as error:
        errors.append(str(error))
    sys.stderr.writelines(f"lowsuper: dhcp: {event}: {error}\n" for error in errors)
    return 1 if errors else 0


def list_routes(lease: Mapping[str, str]) -> dict[str, str]:
    """Return the gateway of each destination in a lease.

    RFC 3442 ignores the router option if there are classless routes. It is still used if they lack
    a default route, because servers are often configured that way.
    """
    words = lease.get("staticroutes", "").split()
    routes = dict(zip(words[::2], words[1::2], strict=False))
    if not routes:  # option 33 has host routes, as DESTINATION/GATEWAY
        pairs = (word.partition("/") for word in lease.get("routes", "").split())
        routes = {f"{host}/32": gateway for host, _, gateway in pairs}
    for gateway in lease.get("router", "").split()[:1]:
        routes.setdefault(DEFAULT, gateway)
    return routes


class LeasedInterface:
    """Applies leases to an interface. Files next to the script record what must be undone."""

    def __init__(self, name: str) -> None:
        """Find the interface. Call `close` when done."""
        self._name, self._index = name, find_index(name, 0)
        self._address_file = f"{LEASE_SCRIPT}.{name}"
        self._routes_file = f"{LEASE_SCRIPT}-routes.{name}"
        self._mtu_file = f"{LEASE_SCRIPT}-mtu.{name}"  # the MTU before the first lease
        self._netlink = NetlinkClient()

    def close(self) -> None:
        """Close the netlink socket."""
        self._netlink.close()

    def release(self) -> None:
        """Remove the address, routes and name servers, leaving the interface up.

        The MTU stays until the next lease, because many drivers reset the link to change it.
        """
        remove_addresses(self._netlink, self._index)
        update_name_servers(self._name, ())
        with suppress(FileNotFoundError):
            os.unlink(self._address_file)

    def apply(self, lease: Mapping[str, str], *, sets_mtu: bool) -> list[str]:
        """Apply a lease, and return an error for each setting that failed.

        Raises:
            OSError: The address cannot be set.
        """
        address = f"{lease['ip']}/{lease.get('mask', '24')}"
        is_new = _read(self._address_file) != address
        if is_new:
            remove_addresses(self._netlink, self._index)
        add_address(self._netlink, self._index, address)
        errors: list[str] = []

        def attempt(subject: str, function: Callable[..., object], *arguments: object) -> None:
            try:
                function(*arguments)
            except (OSError, ValueError) as error:
                errors.append(f"{subject}: {error}")

        if sets_mtu:
            attempt("MTU", self._update_mtu, lease.get("mtu", "0"))
        routes, metric = list_routes(lease), METRIC + self._index
        link = self._netlink, self._index
        for destination in set(_read(self._routes_file).split()) - routes.keys():
            attempt(f"route {destination}", remove_route, *link, destination, metric)
        for destination, gateway in routes.items():
            attempt(f"route {destination}", add_route, *link, destination, gateway, metric)
        attempt("routes", _write, self._routes_file, " ".join(routes))
        domains = " ".join(f"{lease.get('search', '')} {lease.get('domain', '')}".split())
        attempt("DNS", update_name_servers, self._name, lease.get("dns", "").split(), domains)
        if is_new:
            _write(self._address_file, address)
            sys.stderr.write(f"lowsuper: dhcp: {self._name}: leased {address}\n")
        return errors

    def _update_mtu(self, leased: str) -> None:
        """Set the leased MTU, or restore the original one if the lease has none."""
        current, original = _read(f"{INTERFACES}/{self._name}/mtu"), _read(self._mtu_file)
        wanted = leased if int(leased) > MIN_MTU else original
        if wanted and wanted != current:
            _write(self._mtu_file, original or current)
            set_mtu(self._netlink, self._index, int(wanted))


def _read(path: str) -> str:
    """Return the line in a file, or "" if the file does not exist."""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read().strip()
    except FileNotFoundError:
        return ""


def _write(path: str, line: str) -> None:
    with open(path, "w", encoding="utf-8") as file:
        file.write(f"{line}\n")
