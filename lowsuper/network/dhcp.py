"""Event script for BusyBox's udhcpc, which applies DHCP leases to an interface.

udhcpc needs about 1 MB of memory and is present on most appliances. It passes the event as an
argument and the lease in environment variables; see `udhcpc --help`.
"""

from __future__ import annotations

import os
import sys

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.machine import LEASE_SCRIPT
from lowsuper.linux.netlink import NetlinkClient
from lowsuper.network.netlink import add_address, add_gateway, find_index, remove_addresses
from lowsuper.network.resolv_conf import update_name_servers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

MODE = 0o755
METRIC = 200
"""Base metric of default routes. The interface index is added, so the first interface wins."""


def install() -> None:
    """Write the udhcpc event script, using the current interpreter and module path.

    Raises:
        KernelError: The script cannot be written.
    """
    text = f"""#!{sys.executable} -IS
import sys
sys.path[:] = {sys.path!r}
from lowsuper.network.dhcp import main
sys.exit(main(sys.argv[1:]))
"""
    try:
        fd = os.open(LEASE_SCRIPT, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, MODE)
        with open(fd, "w", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise KernelError("write", error.errno or 0, LEASE_SCRIPT) from None


def main(arguments: Sequence[str]) -> int:
    """Handle a udhcpc event and return the exit status."""
    event = arguments[0] if arguments else ""
    try:
        if event == "deconfig":
            release(os.environ["interface"])  # noqa: SIM112  # udhcpc uses lowercase
        elif event in ("bound", "renew"):
            apply_lease(os.environ)
    except OSError as error:
        sys.stderr.write(f"lowsuper: dhcp: {event}: {error}\n")
        return 1
    return 0


def release(name: str) -> None:
    """Remove an interface's leased address and name servers, leaving the interface up."""
    netlink = NetlinkClient()
    try:
        remove_addresses(netlink, find_index(name, 0))
    finally:
        netlink.close()
    update_name_servers(name, ())
    try:
        os.unlink(f"{LEASE_SCRIPT}.{name}")
    except FileNotFoundError:
        return


def apply_lease(lease: Mapping[str, str]) -> None:
    """Apply a lease's address, default route and name servers to an interface.

    Raises:
        OSError: Configuration failed. A route or DNS error does not skip the remaining steps.
    """
    name = lease["interface"]
    address = f"{lease['ip']}/{lease.get('mask', '24')}"
    is_new = _leased_address(name) != address
    netlink = NetlinkClient()
    try:
        index = find_index(name, 0)
        if is_new:
            remove_addresses(netlink, index)
        add_address(netlink, index, address)
        try:
            for gateway in lease.get("router", "").split()[:1]:
                add_gateway(netlink, index, gateway, METRIC + index)
        finally:
            _record_lease(name, lease, address if is_new else "")
    finally:
        netlink.close()


def _record_lease(name: str, lease: Mapping[str, str], address: str) -> None:
    """Update the name servers, then save and log `address` unless it is empty."""
    try:
        update_name_servers(name, lease.get("dns", "").split(), lease.get("domain", ""))
    finally:
        if address:
            with open(f"{LEASE_SCRIPT}.{name}", "w", encoding="utf-8") as file:
                file.write(f"{address}\n")
            sys.stderr.write(f"lowsuper: dhcp: {name}: leased {address}\n")


def _leased_address(name: str) -> str:
    """Return the address of the last lease, or ""."""
    try:
        with open(f"{LEASE_SCRIPT}.{name}", encoding="utf-8") as file:
            return file.read().strip()
    except FileNotFoundError:
        return ""
