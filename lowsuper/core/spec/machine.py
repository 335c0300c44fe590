"""The `[machine]` section: host settings for a system that lowsuper boots."""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.spec.hook import MakeDirectories, Mount, WriteFile
lazy from lowsuper.core.spec.values import Command, NetworkLink

RUNTIME_DIR = "/run/lowsuper"
BOOT_RECORD = f"{RUNTIME_DIR}/booted"
"""Lists the boot steps attempted so far; see `init.steps.parse_progress`."""
FALLBACK = "/etc/lowsuper/fallback.ini"
DEGRADED = f"{RUNTIME_DIR}/degraded"
"""Exists while the fallback configuration is in use, and contains the reasons as text."""
MEMORY_LOG = f"{RUNTIME_DIR}/fallback.log"
"""Takes the place of the master's log file while that cannot be opened."""
LEASE_SCRIPT = f"{RUNTIME_DIR}/lease"
"""The event script for DHCP clients. This path plus `.NAME` exists while a lease is held."""

DATA_DISK_FIELDS = ("hostname", "sysctl", "links", "nameservers")
"""The settings that the boot reads again once the disks are mounted."""
NOT_FOR_DATA_DISKS = "a file on a data disk should set only hostname, sysctl, link and nameserver"
"""The warning about any other machine key in such a file."""

HALT = 1
POWEROFF = 2
REBOOT = 3
KEXEC = 4
SHUTDOWN_MODES = {"halt": HALT, "poweroff": POWEROFF, "reboot": REBOOT, "kexec": KEXEC}
"""The shutdown modes; the values match the C enum of lowsuper-init."""


ON_CRASH = ("shell", "reboot", "hold")
"""The actions of lowsuper-init when the master keeps crashing, in C enum order."""


class HostInterface(Record):
    """The configuration of an existing network interface of the host."""

    wire_name = "Interface"

    link: NetworkLink
    dhcp: bool = False  # obtain addresses through DHCP
    replaces_dhcp: bool = False  # comes from a data disk, and the image would have used DHCP


class FormatDisk(Record):
    """Run a command to format a block device, if that is blank."""

    wire_name = "FormatDisk"

    device: str
    command: Command


class MachineSpec(Record):
    """The host settings from the `[machine]` section."""

    wire_name = "Machine"

    hostname: str | None = None  # None: read /etc/hostname
    modules: tuple[str, ...] = ()  # kernel modules, loaded with their dependencies
    sysctl: tuple[WriteFile, ...] = ()  # writes to /proc/sys
    fsck: tuple[Command, ...] = ()  # each runs before its disk is mounted
    mounts: tuple[Mount, ...] = ()
    fstab: bool = False
    random_seed: str | None = None
    rtc: bool = True  # set the system clock from the hardware clock, unless the kernel has done so
    links: tuple[HostInterface, ...] = ()
    nameservers: tuple[str, ...] = ()
    watchdog: Ns | None = None  # reset the host if the master hangs for this long
    power_button: str = "poweroff"  # one of SHUTDOWN_MODES, or "none"
    on_crash: str | None = None  # one of ON_CRASH; None: keep the setting of lowsuper-init
    shutdown_timeout: Ns | None = None  # None: keep the setting of lowsuper-init
    on_fsck_error: str = "read-only"  # or "read-write": how to mount despite uncorrected errors
    disk_timeout: Ns = 30 * SECOND  # how long the boot waits for each check or mount
    hook_timeout: Ns | None = None  # for each startup hook; None: see `init.startup`
    directories: tuple[MakeDirectories, ...] = ()  # each is created once its disk is mounted
    mkfs: tuple[FormatDisk, ...] = ()  # run before `fsck`


def dhcp_daemon_name(link: NetworkLink) -> str:
    """Return the name of the DHCP client daemon for an interface."""
    return f"dhcp-{link.name}"
