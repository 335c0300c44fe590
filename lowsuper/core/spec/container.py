"""The parts of a container's file system that the `image` key and jails have in common."""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.spec.model import is_alias
from lowsuper.core.spec.replicas import replica_set_of
lazy from lowsuper.core.spec.model import DaemonSpec

KERNEL_MOUNT_POINTS = ("/proc", "/sys")
"""These must not be symbolic links: the paths below them could then lead past their mounts."""

KERNEL_CONTROLS = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")
"""The parts of /proc through which root can change the host without any capability."""

MASKED_PATHS = (
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
)
"""Paths that reveal or control the host. As under Docker, they appear empty and read-only."""

TEMPORARY_DIRECTORIES = {"/run": "0755", "/tmp": "1777"}  # noqa: S108
"""Directories that every container has, and their modes."""


def name_loopback(hostname: str) -> str:
    """Return the entry in hosts(5) that lets a container resolve its own name."""
    return f"127.0.1.1 {hostname}"


def list_host_entries(daemon: DaemonSpec, peers: Iterable[str] = ()) -> tuple[str, ...]:
    """Return what a daemon's keys and the names in its network add to /etc/hosts."""
    own = (*daemon.hosts, name_loopback(daemon.hostname)) if daemon.hostname else daemon.hosts
    taken = {name for line in daemon.hosts for name in line.split()}
    return (*own, *(f"127.0.0.1 {name}" for name in peers if name not in taken))


def list_peers(daemons: Iterable[DaemonSpec]) -> dict[str | None, set[str]]:
    """Return the names of the daemons and replica sets in each private network."""
    peers: dict[str | None, set[str]] = {}
    for each in daemons:
        if each.network is not None and not is_alias(each):
            peers.setdefault(each.network, set()).update(
                (each.name, replica_set_of(each) or each.name)
            )
    return peers


def build_hosts(entries: Iterable[str], inherited: str, nodename: str) -> str:
    """Return a container's hosts(5) file.

    Args:
        entries: The container's own lines, which take precedence.
        inherited: The content of the host's file.
        nodename: The host's name, which is added if neither of the others has it.
    """
    lines = ["127.0.0.1 localhost", "::1 localhost", *entries, *inherited.splitlines()]
    if not any(nodename in line.partition("#")[0].split() for line in lines):
        lines.append(name_loopback(nodename))
    return "".join(f"{line}\n" for line in lines)
