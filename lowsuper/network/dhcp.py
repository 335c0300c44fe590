"""Event script for BusyBox's udhcpc, which applies DHCP leases to an interface.

udhcpc needs about 1 MB of memory and is present on most appliances. It passes the event as an
argument and the lease in environment variables; see `udhcpc --help`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import closing, suppress
from errno import ENODEV

from lowsuper.core.spec.hook import MS_BIND, MS_REMOUNT, Mount
from lowsuper.core.spec.machine import LEASE_SCRIPT
from lowsuper.hooks.file_actions import perform_action
from lowsuper.linux import proc
from lowsuper.linux.devices import INTERFACES
from lowsuper.linux.files import kernel_errors
from lowsuper.linux.netlink import NetlinkClient
from lowsuper.network.netlink import (
    DEFAULT,
    add_address,
    add_route,
    find_index,
    remove_address,
    remove_route,
    set_mtu,
)
from lowsuper.network.resolv_conf import update_name_servers
lazy from lowsuper.core.spec.machine import HostInterface

MODE = 0o755
MIN_MTU = 576  # some routers announce this minimum by mistake, which would disable IPv6
METRIC = 100
OTHER_METRIC = 200
"""Base metrics of routes: plus the position among the link keys, or else the interface index."""

SETTINGS = "/proc/sys/net/ipv4/conf"
SHELL = "/bin/sh"
HANDLER = f"{LEASE_SCRIPT}-handler"
REJECTED = 3  # the exit status after an error that another attempt would not solve
RETRY_SCRIPT = f"""#!{SHELL}
until {HANDLER} "$@"; do
  [ $? != {REJECTED} ] && [ "$1" = bound ] && sleep 3 || exit 1
done
"""
"""udhcpc ignores a failure, as from lack of memory, and would have no address until it renews."""


def install(interfaces: Sequence[HostInterface]) -> None:
    """Write the udhcpc event script if it is needed, using this interpreter and module path.

    Raises:
        KernelError: The script cannot be written or made executable.
    """
    order = [each.link.name for each in interfaces if each.dhcp or each.replaces_dhcp]
    if not order:
        return
    fixed_mtu = [each.link.name for each in interfaces if each.link.mtu is not None]
    text = f"""#!{sys.executable} -IS
import sys
sys.path[:] = {sys.path!r}
from lowsuper.network.dhcp import main
sys.exit(main(sys.argv[1:], {fixed_mtu!r}, {order!r}))
"""
    _write_script(HANDLER, text)
    _write_script(LEASE_SCRIPT, RETRY_SCRIPT if os.path.exists(SHELL) else text)


def _write_script(path: str, text: str) -> None:
    with kernel_errors("write", path):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, MODE)
        with open(fd, "w", encoding="utf-8") as file:
            file.write(text)
    if os.statvfs(path).f_flag & os.ST_NOEXEC:  # as initramfs-tools mounts /run
        perform_action(Mount("", path, path, MS_BIND))
        perform_action(Mount("", "", path, MS_BIND | MS_REMOUNT))  # clears the flags of this mount


def main(
    arguments: Sequence[str], fixed_mtu: Container[str] = (), order: Sequence[str] = ()
) -> int:
    """Handle a udhcpc event and return the exit status.

    Args:
        arguments: The name of the event.
        fixed_mtu: The interfaces whose configured MTU takes precedence over that of a lease.
        order: The interfaces that use DHCP, by descending priority.
    """
    event = arguments[0] if arguments else ""
    lease = dict(os.environ)
    if event not in ("deconfig", "bound", "renew"):
        return 0
    os.umask(0o022)  # every user needs resolv.conf, whatever the master's umask
    name = lease["interface"]
    errors = []
    try:
        with closing(LeasedInterface(name, order)) as interface:
            if event == "deconfig":
                interface.release()
            else:
                # A lease also sets the search list, static routes and, without `mtu=`, the MTU.
                errors = interface.apply(lease, sets_mtu=name not in fixed_mtu)
    except OSError as error:
        if event != "deconfig" or error.errno != ENODEV:  # the address went with the interface
            errors.append(str(error))
    if event == "deconfig":
        try:
            update_name_servers(name, (), order=order)
        except OSError as error:
            errors.append(f"DNS: {error}")
    sys.stderr.writelines(f"lowsuper: dhcp: {event}: {error}\n" for error in errors)
    return REJECTED if errors else 0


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

    def __init__(self, name: str, order: Sequence[str]) -> None:
        """Find the interface. Call `close` when done."""
        self._name = name
        self._index = find_index(name, 0)
        self._order = order
        self._metric = METRIC + order.index(name) if name in order else OTHER_METRIC + self._index
        self._address_file = f"{LEASE_SCRIPT}.{name}"
        self._routes_file = f"{LEASE_SCRIPT}-routes.{name}"
        self._mtu_file = f"{LEASE_SCRIPT}-mtu.{name}"  # the MTU before the first lease
        self._netlink = NetlinkClient()

    def close(self) -> None:
        """Close the netlink socket."""
        self._netlink.close()

    def release(self) -> None:
        """Remove the leased address and routes. Other addresses are static or belong to daemons.

        The MTU stays until the next lease, because many drivers reset the link to change it.
        """
        if not (address := proc.read_optional(self._address_file).strip()):
            return
        for destination in proc.read_optional(self._routes_file).split():
            with suppress(OSError, ValueError):  # an invalid route was never added
                remove_route(self._netlink, self._index, destination, self._metric)
        self._enable("promote_secondaries")  # keeps the other addresses of the subnet
        remove_address(self._netlink, self._index, address)
        os.unlink(self._address_file)

    def _enable(self, setting: str) -> None:
        with suppress(OSError):  # /proc/sys is read-only in a container
            _write(f"{SETTINGS}/{self._name}/{setting}", "1")

    def apply(self, lease: Mapping[str, str], *, sets_mtu: bool) -> list[str]:
        """Apply a lease, and return an error for each setting that failed.

        Raises:
            OSError: The address cannot be set.
        """
        address = f"{lease['ip']}/{lease.get('mask', '24')}"
        is_new = proc.read_optional(self._address_file).strip() != address
        if is_new:
            self.release()
        add_address(self._netlink, self._index, address)
        if len(self._order) > 1:
            self._enable("ignore_routes_with_linkdown")  # the next interface takes over
        errors: list[str] = []

        def attempt(subject: str, function: Callable[..., object], *arguments: object) -> None:
            try:
                function(*arguments)
            except (OSError, ValueError) as error:
                errors.append(f"{subject}: {error}")

        if sets_mtu:
            attempt("MTU", self._update_mtu, lease.get("mtu", "0"))
        routes = list_routes(lease)
        metric = self._metric
        link = self._netlink, self._index
        for destination in set(proc.read_optional(self._routes_file).split()) - routes.keys():
            attempt(f"route {destination}", remove_route, *link, destination, metric)
        for destination, gateway in routes.items():
            attempt(f"route {destination}", add_route, *link, destination, gateway, metric)
        attempt("routes", _write, self._routes_file, " ".join(routes))
        domains = " ".join(f"{lease.get('search', '')} {lease.get('domain', '')}".split())
        servers = lease.get("dns", "").split()
        attempt("DNS", update_name_servers, self._name, servers, domains, self._order)
        if is_new:
            _write(self._address_file, address)
            sys.stderr.write(f"lowsuper: dhcp: {self._name}: leased {address}\n")
        return errors

    def _update_mtu(self, leased: str) -> None:
        """Set the leased MTU, or restore the original one if the lease has none."""
        current = proc.read_optional(f"{INTERFACES}/{self._name}/mtu").strip()
        original = proc.read_optional(self._mtu_file).strip()
        wanted = leased if int(leased) > MIN_MTU else original
        if wanted and wanted != current:
            _write(self._mtu_file, original or current)
            set_mtu(self._netlink, self._index, int(wanted))


def _write(path: str, line: str) -> None:
    with open(path, "w", encoding="utf-8") as file:
        file.write(f"{line}\n")
