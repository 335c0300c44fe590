"""The `[machine]` section: host settings for a system that lowsuper boots."""

from __future__ import annotations

from lowsuper.core.hook import Mount, Write
from lowsuper.core.record import Record
from lowsuper.core.values import Command

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns
    from lowsuper.core.values import Link


RUNTIME = "/run/lowsuper"
LEASE = f"{RUNTIME}/lease"
"""The event script for DHCP clients. This path plus `.NAME` exists while a lease is held."""

HALT, POWEROFF, REBOOT, KEXEC = 1, 2, 3, 4
KINDS = {"halt": HALT, "poweroff": POWEROFF, "reboot": REBOOT, "kexec": KEXEC}
"""The shutdown modes; the values match the C enum of lowsuper-init."""


ON_CRASH = ("shell", "reboot", "hold")
"""The actions of lowsuper-init when the master keeps crashing, in C enum order."""


class Interface(Record):
    """The configuration of an existing network interface of the host."""

    wire_name = "Interface"

    link: Link
    dhcp: bool = False  # obtain addresses through DHCP


class Machine(Record):
    """The host settings from the `[machine]` section."""

    wire_name = "Machine"

    hostname: str | None = None  # None: read /etc/hostname
    modules: tuple[str, ...] = ()  # kernel modules, loaded with their dependencies
    sysctl: tuple[Write, ...] = ()  # writes to /proc/sys
    fsck: tuple[Command, ...] = ()  # run before any file system is mounted
    mounts: tuple[Mount, ...] = ()
    fstab: bool = False
    random_seed: str | None = None
    rtc: bool = True  # set the system clock from the hardware clock, unless the kernel has done so
    links: tuple[Interface, ...] = ()
    nameservers: tuple[str, ...] = ()
    watchdog: Ns | None = None  # reset the host if the master hangs for this long
    power_button: str = "poweroff"  # one of SHUTDOWN_MODES, or "none"
    on_crash: str | None = None  # one of ON_CRASH; None: keep the setting of lowsuper-init
    shutdown_timeout: Ns | None = None  # None: keep the setting of lowsuper-init


def client_name(link: Link) -> str:
    """Return the name of the DHCP client daemon for an interface."""
    return f"dhcp-{link.name}"
