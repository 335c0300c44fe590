"""What `[machine]` asks for: the values of a machine that lowsuper boots, and of its lease."""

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
"""The program that a DHCP client runs at each of its events; LEASE.NAME is there with a lease."""

HALT, POWEROFF, REBOOT, KEXEC = 1, 2, 3, 4
KINDS = {"halt": HALT, "poweroff": POWEROFF, "reboot": REBOOT, "kexec": KEXEC}
"""How a machine ends, as lowsuper-init has it: enum lowsuper_kind in init_messages.h."""


ON_CRASH = ("shell", "reboot", "hold")
"""What lowsuper-init does when no master stays up, in the order of its numbers."""


class Interface(Record):
    """A network interface of the machine, which is there already."""

    wire_name = "Interface"

    link: Link
    dhcp: bool = False  # its addresses come from a server


class Machine(Record):
    """The section [machine]."""

    wire_name = "Machine"

    hostname: str | None = None  # None: what /etc/hostname says
    modules: tuple[str, ...] = ()  # of the kernel, with what they need
    sysctl: tuple[Write, ...] = ()  # files of /proc/sys
    fsck: tuple[Command, ...] = ()  # before anything is mounted
    mounts: tuple[Mount, ...] = ()
    fstab: bool = False
    random_seed: str | None = None
    rtc: bool = True  # set the clock by the hardware's, if the kernel has not
    links: tuple[Interface, ...] = ()
    nameservers: tuple[str, ...] = ()
    watchdog: Ns | None = None  # the machine is reset when the master hangs for so long
    power_button: str = "poweroff"  # one of KINDS, or "none"
    on_crash: str | None = None  # one of ON_CRASH; None: as lowsuper-init was told
    shutdown_timeout: Ns | None = None  # None: the same


def client_name(link: Link) -> str:
    """Return the name of the daemon that gets an interface its address."""
    return f"dhcp-{link.name}"
