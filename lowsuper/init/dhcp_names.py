"""Keeps the name dhcp-INTERFACE valid when a data disk replaces DHCP with a static address.

The client gives way only in a boot that has applied that setting. If a reload stopped it any
earlier, the interface would be left without an address.
"""

from __future__ import annotations

import os

from lowsuper.core.spec.devices import LINK
from lowsuper.core.spec.machine import RUNTIME_DIR, dhcp_daemon_name
from lowsuper.core.spec.model import DaemonSpec, apply_defaults
from lowsuper.core.spec.values import Command, ProbeSpec
lazy from lowsuper.core.spec.machine import MachineSpec
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import NetworkLink

MARKER = ".static."  # no instance can have such a name
"""Plus an interface, a marker in the runtime directory. It is empty until an address is set."""

_IDLE = Command("sleep 2147483647", ("sleep", "2147483647"))  # not every sleep knows "infinity"


def _path(link: NetworkLink) -> str:
    return f"{RUNTIME_DIR}/{MARKER}{link.name}"


def record_addresses(link: NetworkLink) -> None:
    """Make the stand-in for an interface's DHCP client ready, if it has one."""
    if link.addresses and os.path.exists(_path(link)):
        with open(_path(link), "w", encoding="utf-8") as file:
            file.write(" ".join(link.addresses))


def replace_clients(spec: MasterSpec, machine: MachineSpec) -> MasterSpec:
    """Return the configuration with a stand-in for each DHCP client that this boot has replaced."""
    links = (each.link for each in machine.links if each.replaces_dhcp)
    static = {dhcp_daemon_name(link): link for link in links if os.path.exists(_path(link))}

    def replace(client: DaemonSpec) -> DaemonSpec:
        if (link := static.get(client.name)) is None:
            return client
        ready = ProbeSpec("exec", f"test -s {_path(link)}")
        devices = (LINK + link.name,)
        daemon = DaemonSpec(name=client.name, command=_IDLE, origin=client.origin, ready=ready)
        daemon = daemon.replace(groups=client.groups, requires=devices, devices=devices)
        return apply_defaults(spec.replace(daemons=(daemon,))).daemons[0]

    return spec.replace(daemons=tuple(map(replace, spec.daemons)))
