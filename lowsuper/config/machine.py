"""The section [machine]: what `lowsuper boot` makes of the machine before the daemons start.

Pure. Loaded when a configuration has such a section: few have. A new key is a row here, a field of
`core.machine.Machine`, and a step of `init.steps`.
"""

from __future__ import annotations

from lowsuper.config import values
from lowsuper.config.expand import has_unknown, suggest
from lowsuper.config.hooks import MOUNT_FLAGS
from lowsuper.config.isolation import parse_hostname, parse_place
from lowsuper.config.keys import Key, normalize
from lowsuper.config.logic import is_block_line
from lowsuper.core import units
from lowsuper.core.command import parse_command
from lowsuper.core.hook import Mount, Write
from lowsuper.core.machine import KINDS, LEASE, ON_CRASH, Interface, Machine, client_name
from lowsuper.core.model import DaemonSpec
from lowsuper.core.values import Command, Problem, Readiness

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.config.option import Option
    from lowsuper.core.values import Link, Origin

SYSCTLS = "/proc/sys/"
NONE = "none"
_TAGS = ("UUID", "LABEL", "PARTUUID", "PARTLABEL")
DHCP = "dhcp"


def parse_modules(text: str) -> tuple[str, ...]:
    """Return the names of kernel modules.

    Raises:
        ValueError: there is none, or one is no name.
    """
    names = text.replace(",", " ").split()
    if not names:
        raise ValueError("is empty")
    for name in names:
        if not name.replace("-", "_").isidentifier() and not name.replace("-", "").isalnum():
            raise ValueError(f"{name} is not the name of a module, such as virtio_net")
    return tuple(names)


def parse_sysctl(text: str) -> tuple[Write, ...]:
    """Return what is written to which file of /proc/sys for `NAME=VALUE`.

    A / in the name is a dot of a file's name, as in sysctl.conf(5).

    Raises:
        ValueError: it is not that.
    """
    name, equals, value = (part.strip() for part in text.partition("="))
    if not equals or not name or not value:
        raise ValueError("is not NAME=VALUE, such as net.ipv4.ip_forward=1")
    parts = name.split(".") if "." in name else name.split("/")
    words = [part.replace("/", ".") for part in parts]
    if any(word in ("", ".", "..") or "\0" in word for word in words):
        raise ValueError(f"{name} is not the name of a kernel parameter")
    return (Write(SYSCTLS + "/".join(words), f"{value}\n"),)


def parse_mount(text: str) -> tuple[Mount, ...]:
    """Return the mount of `SOURCE:TARGET:TYPE[:OPTIONS]`; the source may hold colons.

    Raises:
        ValueError: it is not that.
    """
    parts = text.split(":")
    for place in range(1, len(parts) - 1):
        target, fstype = parts[place], parts[place + 1]
        if target.startswith("/") and fstype and "/" not in fstype:
            source, options = ":".join(parts[:place]), ":".join(parts[place + 2 :])
            break
    else:
        raise ValueError(
            "is not SOURCE:TARGET:TYPE[:OPTIONS], such as /dev/vda2:/data:ext4:noatime"
        )
    tag = source.partition("=")[0]
    if tag in _TAGS:
        raise ValueError(f"names a file system by its {tag}: name the device, or use fstab = true")
    if not source:
        raise ValueError("lacks the source: a device, or any word for a type that needs none")
    flags, data = 0, []
    for option in filter(None, options.split(",")):
        if option in MOUNT_FLAGS:
            flags |= MOUNT_FLAGS[option]
        else:
            data.append(option)
    target = target.rstrip("/") or "/"
    return (Mount(fstype, source, target, flags, ",".join(data)),)


def parse_interface(text: str) -> tuple[Interface, ...]:
    """Return the interface of `NAME,dhcp` or `NAME,address=...,gateway=...`.

    Raises:
        ValueError: it is not that; the text has all that is wrong.
    """
    from lowsuper.config.network import PLAIN, build_link  # long, and many have none

    name, *items = (part.strip() for part in text.split(","))
    own = [item for item in items if item != DHCP]
    link, reasons = build_link(PLAIN, name, own)
    is_dynamic = len(own) < len(items)
    if is_dynamic and link is not None and (link.addresses or link.gateways):
        reasons = ["has addresses of its own, and dhcp: leave one out"]
    if link is None or reasons:
        raise ValueError("; ".join(reasons))
    return (Interface(link, dhcp=is_dynamic),)


def parse_nameservers(text: str) -> tuple[str, ...]:
    """Return the addresses of name servers.

    Raises:
        ValueError: one is none.
    """
    from lowsuper.config.network import parse_server

    found = tuple(map(parse_server, text.replace(",", " ").split()))
    if not found:
        raise ValueError("is empty")
    return found


def parse_button(text: str) -> str:
    """Return what the power button does.

    Raises:
        ValueError: it is nothing that a machine can do.
    """
    return _choose(text, (*KINDS, NONE))


def parse_on_crash(text: str) -> str:
    """Return what lowsuper-init does when no master stays up.

    Raises:
        ValueError: it is nothing that it can do.
    """
    return _choose(text, ON_CRASH)


def _choose(text: str, known: Sequence[str]) -> str:
    if text not in known:
        raise ValueError(f"is none of {', '.join(known)}")
    return text


def parse_watchdog(text: str) -> units.Ns:
    """Return the time after which a watchdog resets the machine: whole seconds, at least 2.

    Raises:
        ValueError: it is none.
    """
    time = units.parse_duration(text)
    if time < 2 * units.SECOND or time % units.SECOND:
        raise ValueError("is not a number of whole seconds, at least 2")
    return time


def parse_deadline(text: str) -> units.Ns:
    """Return how long a shutdown may take.

    Raises:
        ValueError: it is too short for anything.
    """
    time = units.parse_duration(text)
    if not units.SECOND <= time <= 86_400 * units.SECOND:
        raise ValueError("is not between 1 s and a day")
    return time


def parse_check(text: str) -> tuple[Command, ...]:
    """Return a command that checks file systems.

    Raises:
        ValueError: it cannot be read.
    """
    return (parse_command(text),)


MACHINE_KEYS = (
    Key(("hostname",), parse_hostname, "hostname", "HOSTNAME"),
    Key(("modules",), parse_modules, "modules", values.NAMES, adds=True),
    Key(("sysctl",), parse_sysctl, "sysctl", "NAME=VALUE", adds=True),
    Key(("fsck",), parse_check, "fsck", values.COMMAND, adds=True),
    Key(("fstab",), units.parse_bool, "fstab", values.BOOLEAN),
    Key(("mount",), parse_mount, "mounts", "SOURCE:TARGET:TYPE[:OPTIONS]", adds=True),
    Key(("rtc",), units.parse_bool, "rtc", values.BOOLEAN),
    Key(("random_seed",), parse_place, "random_seed", values.PATH),
    Key(("link",), parse_interface, "links", "INTERFACE[,PARAMETER...]", adds=True),
    Key(("nameserver",), parse_nameservers, "nameservers", "IP,...", adds=True),
    Key(("watchdog",), parse_watchdog, "watchdog", values.TIME),
    Key(("power_button",), parse_button, "power_button", "poweroff|reboot|halt|kexec|none"),
    Key(("on_crash",), parse_on_crash, "on_crash", "shell|reboot|hold"),
    Key(("shutdown_timeout",), parse_deadline, "shutdown_timeout", values.TIME),
)
"""Every key of [machine]."""

NAMES = {name: key for key in MACHINE_KEYS for name in key.names}


def read_machine(
    options: Sequence[Option],
) -> tuple[Machine, tuple[DaemonSpec, ...], list[Problem]]:
    """Return the machine that a section asks for, its daemons, and everything that is wrong.

    Args:
        options: its lines, in their order.
    """
    fields: dict[str, object] = {}
    problems: list[Problem] = []
    origins: list[Origin] = []  # of the links
    for option in options:
        if is_block_line(option.name):
            continue
        key = NAMES.get(normalize(option.name))
        if key is None:
            reason, near = "a machine has no such key", suggest(option.name, list(NAMES))
            problems.append(Problem(option.origin, reason, advice=near))
        elif has_unknown(option.value):
            reason = "was not looked at: a command gives its value"
            problems.append(Problem(option.origin, reason, advice="use --exec", is_error=False))
        elif option.bare and not key.is_flag:
            problems.append(Problem(option.origin, "needs a value"))
        elif "\0" in option.value:
            problems.append(Problem(option.origin, "holds a NUL byte"))
        else:
            try:
                _add(key, option.value, fields)
            except ValueError as error:
                problems.append(Problem(option.origin, str(error)))
            else:
                origins += [option.origin] * (key.field == "links")
    machine = Machine().replace(**fields)
    clients = (
        make_client(each.link, origin.replace(key="link"))
        for each, origin in zip(machine.links, origins, strict=True)
        if each.dhcp
    )
    return machine, tuple(clients), problems


def make_client(link: Link, origin: Origin) -> DaemonSpec:
    """Return the daemon that gets an interface its address, and is ready when it has one.

    A smart one: the address stays when the master is started again. The server knows the machine by
    its hardware address alone (-C), and so gives it the one that a firmware or another init had.
    """
    text = f"busybox udhcpc -C -f -R -t 5 -T 2 -A 10 -i {link.name} -s {LEASE}"
    return DaemonSpec(
        name=client_name(link),
        command=Command(text, tuple(text.split())),
        origin=origin,
        ready=Readiness("file", f"{LEASE}.{link.name}"),
        pidfile=f"{LEASE}.{link.name}.pid",
        daemonize=True,
    )


def _add(key: Key, text: str, fields: dict[str, object]) -> None:
    value = key.parse(text)
    if key.adds:
        before = fields.get(key.field, ())
        assert isinstance(before, tuple)
        assert isinstance(value, tuple)
        value = (*before, *value)
    fields[key.field] = value
