"""Parse the [machine] section, which `lowsuper boot` applies before starting daemons.

A new key needs a row here, a field in the machine specification and a step in `init.steps`.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from lowsuper.config import values
from lowsuper.config.daemon.isolation import parse_absolute_path, parse_hostname
from lowsuper.config.daemon.keys import KeyDefinition, normalize
from lowsuper.config.instance.hooks import MOUNT_FLAGS, parse_mkdirs
from lowsuper.config.instance.mkfs import check_target
from lowsuper.config.read.blocks import is_block_line
from lowsuper.config.read.expand import EXEC_ADVICE, has_unknown, suggest
from lowsuper.config.read.requests import FileContents, ReadFile, ResolvePath
from lowsuper.core.base import units
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.devices import is_within
from lowsuper.core.spec.fsck import list_named, map_names
from lowsuper.core.spec.fstab import FSTAB, parse_entries, parse_fstab
from lowsuper.core.spec.hook import MakeDirectories, Mount, WriteFile
from lowsuper.core.spec.machine import (
    DATA_DISK_FIELDS,
    LEASE_SCRIPT,
    NOT_FOR_DATA_DISKS,
    ON_CRASH,
    SHUTDOWN_MODES,
    FormatDisk,
    HostInterface,
    MachineSpec,
    dhcp_daemon_name,
)
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigProblem, ProbeSpec
lazy from lowsuper.config.instance.network import PLAIN, build_link, parse_server
lazy from lowsuper.config.read.option import Option
lazy from lowsuper.config.read.requests import RequestGenerator
lazy from lowsuper.core.spec.values import ConfigOrigin, NetworkLink

SYSCTLS = "/proc/sys/"
NONE = "none"
_TAGS = ("UUID", "LABEL", "PARTUUID", "PARTLABEL")
_FSTAB_OPTIONS = ("auto", "nofail", "nouser")  # they always hold, and the kernel refuses them
DHCP = "dhcp"


def parse_modules(text: str) -> tuple[str, ...]:
    """Parse a non-empty list of kernel module names."""
    names = text.replace(",", " ").split()
    if not names:
        raise ValueError("must not be empty")
    for name in names:
        if not name.replace("-", "").replace("_", "").isalnum():
            raise ValueError(f"invalid module name {name}; expected a name such as virtio_net")
    return tuple(names)


def parse_sysctl(text: str) -> tuple[WriteFile, ...]:
    """Convert `NAME=VALUE` to a write to a file under /proc/sys.

    In a dotted name, a slash stands for a literal dot, as in sysctl.conf(5).
    """
    name, equals, value = (part.strip() for part in text.partition("="))
    if not equals or not name or not value:
        raise ValueError("expected NAME=VALUE, such as net.ipv4.ip_forward=1")
    is_path = "/" in name.partition(".")[0]  # the first separator decides
    words = name.split("/") if is_path else [part.replace("/", ".") for part in name.split(".")]
    if any(word in ("", ".", "..") or "\0" in word for word in words):
        raise ValueError(f"invalid kernel parameter name {name}")
    return (WriteFile(SYSCTLS + "/".join(words), f"{value}\n"),)


def parse_mount(text: str) -> tuple[Mount, ...]:
    """Parse a mount of the form `SOURCE:TARGET:TYPE[:OPTIONS]`; SOURCE may contain colons."""
    parts = text.split(":")
    for index in range(1, len(parts) - 1):
        target = parts[index]
        fstype = parts[index + 1]
        if target.startswith("/") and fstype and "/" not in fstype:
            source = ":".join(parts[:index])
            options = ":".join(parts[index + 2 :])
            break
    else:
        raise ValueError(
            "expected SOURCE:TARGET:TYPE[:OPTIONS], such as /dev/vda2:/data:ext4:noatime"
        )
    tag = source.partition("=")[0]
    if tag in _TAGS:
        raise ValueError(
            f"mounting by {tag} is not supported; specify the device, or use fstab = true"
        )
    if not source:
        raise ValueError("missing source; specify a device, or any name for a virtual filesystem")
    flags = 0
    data = []
    for option in filter(None, options.split(",")):
        if option in MOUNT_FLAGS:
            flags |= MOUNT_FLAGS[option]
        elif option == "rbind":
            flags |= MOUNT_FLAGS["bind"] | MOUNT_FLAGS["rec"]
        elif f"no{option}" in MOUNT_FLAGS:  # such as exec
            flags &= ~MOUNT_FLAGS[f"no{option}"]
        elif option not in _FSTAB_OPTIONS:
            data.append(option)
    target = target.rstrip("/") or "/"
    return (Mount(fstype, source, target, flags, ",".join(data)),)


def parse_directory(text: str) -> tuple[MakeDirectories, ...]:
    """Parse a directory to create: `PATH [MODE [USER [GROUP]]]`."""
    action = parse_mkdirs(text)
    return (action.replace(path=parse_absolute_path(action.path)),)


def parse_interface(text: str) -> tuple[HostInterface, ...]:
    """Parse a network interface: `NAME,dhcp` or `NAME,address=...,gateway=...`."""
    name, *items = (part.strip() for part in text.split(","))
    static_items = [item for item in items if item != DHCP]
    link, reasons = build_link(PLAIN, name, static_items)
    is_dynamic = len(static_items) < len(items)
    if is_dynamic and link is not None and (link.addresses or link.gateways):
        reasons = ["dhcp conflicts with a static address or gateway; remove one of them"]
    if link is None or reasons:
        raise ValueError("; ".join(reasons))
    return (HostInterface(link, dhcp=is_dynamic),)


def parse_nameservers(text: str) -> tuple[str, ...]:
    """Parse a non-empty list of DNS server addresses."""
    servers = tuple(map(parse_server, text.replace(",", " ").split()))
    if not servers:
        raise ValueError("must not be empty")
    return servers


def parse_button(text: str) -> str:
    """Parse the power button action."""
    return _choose(text, (*SHUTDOWN_MODES, NONE))


def parse_on_crash(text: str) -> str:
    """Parse the action that lowsuper-init takes when the master keeps crashing."""
    return _choose(text, ON_CRASH)


def parse_on_fsck_error(text: str) -> str:
    """Parse how to mount a file system that has uncorrected errors."""
    return _choose(text, ("read-only", "read-write"))


def _choose(text: str, choices: Sequence[str]) -> str:
    if text not in choices:
        raise ValueError(f"must be one of {', '.join(choices)}")
    return text


def parse_watchdog(text: str) -> units.Ns:
    """Parse the hardware watchdog timeout: a whole number of seconds, at least 2."""
    time = units.parse_duration(text)
    if time < 2 * units.SECOND or time % units.SECOND:
        raise ValueError("must be a whole number of seconds, at least 2")
    return time


def parse_timeout(text: str) -> units.Ns:
    """Parse a timeout of the boot or the shutdown."""
    time = units.parse_duration(text)
    if not units.SECOND <= time <= 86_400 * units.SECOND:
        raise ValueError("must be between 1 second and 1 day")
    return time


def parse_mkfs(text: str) -> tuple[FormatDisk, ...]:
    """Parse `DEVICE COMMAND`."""
    words = text.split(maxsplit=1)
    if len(words) < 2 or not words[0].startswith("/dev/"):
        raise ValueError("expected DEVICE COMMAND, such as /dev/vda2 mkfs.ext4 /dev/vda2")
    return (FormatDisk(words[0], parse_command(words[1])),)


def parse_fsck(text: str) -> tuple[Command, ...]:
    """Parse a filesystem check command."""
    return (parse_command(text),)


MACHINE_KEYS = (
    KeyDefinition(("hostname",), parse_hostname, "hostname", "HOSTNAME"),
    KeyDefinition(("modules",), parse_modules, "modules", values.NAMES, adds=True),
    KeyDefinition(("sysctl",), parse_sysctl, "sysctl", "NAME=VALUE", adds=True),
    KeyDefinition(("mkfs",), parse_mkfs, "mkfs", "DEVICE COMMAND", adds=True, path="trusted"),
    KeyDefinition(("fsck",), parse_fsck, "fsck", values.COMMAND, adds=True),
    KeyDefinition(("on_fsck_error",), parse_on_fsck_error, "on_fsck_error", "read-only|read-write"),
    KeyDefinition(("disk_timeout",), parse_timeout, "disk_timeout", values.TIME),
    KeyDefinition(("fstab",), units.parse_bool, "fstab", values.BOOLEAN),
    KeyDefinition(
        ("mount",), parse_mount, "mounts", "SOURCE:TARGET:TYPE[:OPTIONS]", adds=True, path="mount"
    ),
    KeyDefinition(
        ("directory",),
        parse_directory,
        "directories",
        "PATH [MODE [USER [GROUP]]]",
        adds=True,
        path="own",
    ),
    KeyDefinition(("rtc",), units.parse_bool, "rtc", values.BOOLEAN),
    KeyDefinition(("random_seed",), parse_absolute_path, "random_seed", values.PATH, path="entry"),
    KeyDefinition(("link",), parse_interface, "links", "INTERFACE[,PARAMETER...]", adds=True),
    KeyDefinition(("nameserver",), parse_nameservers, "nameservers", "IP,...", adds=True),
    KeyDefinition(("watchdog",), parse_watchdog, "watchdog", values.TIME),
    KeyDefinition(
        ("power_button",), parse_button, "power_button", "poweroff|reboot|halt|kexec|none"
    ),
    KeyDefinition(("on_crash",), parse_on_crash, "on_crash", "shell|reboot|hold"),
    KeyDefinition(("hook_timeout",), parse_timeout, "hook_timeout", values.TIME),
    KeyDefinition(("shutdown_timeout",), parse_timeout, "shutdown_timeout", values.TIME),
)
"""Every key of [machine]."""

NAMES = {name: key for key in MACHINE_KEYS for name in key.names}


def find_data_files(options: Sequence[Option], main: str) -> RequestGenerator[frozenset[str]]:
    """Return the files with machine keys that are on a data disk, named as in their origins.

    A data disk is any file system that the section mounts, unless it holds the main file or is
    /usr. Those belong to the image, and an initramfs has usually mounted them already.
    """
    machine = read_machine(options)[0]
    targets = [each.target for each in machine.mounts]
    fstab = (yield ReadFile(FSTAB, is_trusted=True)) if machine.fstab else None
    if isinstance(fstab, FileContents):
        targets += (each.target for each in parse_fstab(fstab.text))
    targets = [each for each in targets if each != "/usr" and not is_within(main, each)]
    found = set()
    for file in {each.origin.file for each in options}:
        resolved = str((yield ResolvePath(file)))
        if any(is_within(file, each) or is_within(resolved, each) for each in targets):
            found.add(file)
    return frozenset(found)


def find_unclear_checks(options: Sequence[Option]) -> RequestGenerator[list[ConfigProblem]]:
    """Return an error for each fsck key that does not name exactly one file system."""
    machine = read_machine(options)[0]
    if not machine.fsck:
        return []
    fstab = yield ReadFile(FSTAB, is_trusted=True)  # fsck(8) reads it even without the fstab key
    entries = parse_entries(fstab.text) if isinstance(fstab, FileContents) else ()
    sources = map_names((*machine.mounts, *(each.mount for each in entries)))
    advice = (
        "write one key for each disk, with its device, label, UUID or mount point, "
        f"or use the sixth field of {FSTAB}"
    )
    unknown = f"names no device, and no mount point of a mount key or this host's {FSTAB}"
    problems = []
    for option in options:
        if normalize(option.name) != "fsck":
            continue
        for command in read_machine([option])[0].fsck:
            count = len(list_named(command, sources))
            if count != 1:
                reason = "names several file systems" if count else unknown
                problem = ConfigProblem(option.origin, reason, advice=advice, is_error=False)
                problems.append(problem.replace(spares_boot=True))
    return problems


def read_machine(
    options: Sequence[Option], data_files: Container[str] = ()
) -> tuple[MachineSpec, tuple[DaemonSpec, ...], list[ConfigProblem]]:
    """Parse the [machine] section into its settings, DHCP client daemons and problems."""

    def overrides_image(option: Option) -> bool:
        return option.origin.file in data_files and normalize(option.name) in ("hostname", "sysctl")

    fields: dict[str, object] = {}
    problems: list[ConfigProblem] = []
    origins: list[ConfigOrigin] = []  # one per network interface
    for option in sorted(options, key=overrides_image):
        if is_block_line(option.name):
            continue
        key = NAMES.get(normalize(option.name))
        if key is None:
            reason = "unknown [machine] key"
            suggestion = suggest(option.name, list(NAMES))
            problems.append(ConfigProblem(option.origin, reason, advice=suggestion))
        elif has_unknown(option.value):
            reason = "not checked because the value comes from a command"
            problems.append(
                ConfigProblem(option.origin, reason, advice=EXEC_ADVICE, is_error=False)
            )
        elif option.bare and not key.is_flag:
            problems.append(ConfigProblem(option.origin, "missing value"))
        elif "\0" in option.value:
            problems.append(ConfigProblem(option.origin, "must not contain a NUL byte"))
        else:
            try:
                _add(key, option, fields, problems)
            except ValueError as error:
                problems.append(ConfigProblem(option.origin, str(error)))
            else:
                origins += [option.origin] * (key.field == "links")
                problems += _find_warnings(key, option)
    machine = MachineSpec().replace(**fields)
    problems += _find_misplaced(each for each in options if each.origin.file in data_files)
    links = _replace_links([*zip(machine.links, origins, strict=True)], data_files)
    # A replaced client stays defined, because only `init.dhcp_names` knows if it is still needed.
    clients = {
        each.link.name: create_dhcp_client(each.link, origin.replace(key="link"))
        for each, origin in links
        if each.dhcp or each.replaces_dhcp
    }
    return machine.replace(links=tuple(x for x, _ in links)), tuple(clients.values()), problems


def _find_warnings(key: KeyDefinition, option: Option) -> list[ConfigProblem]:
    """Return the warnings about a valid line."""
    return check_target(parse_mkfs(option.value)[0], option.origin) if key.field == "mkfs" else []


def _find_misplaced(options: Iterable[Option]) -> Iterator[ConfigProblem]:
    """Warn about the keys of a data disk that are needed before it is mounted, or without it."""
    advice = "move this key to the image"
    for option in options:
        key = NAMES.get(normalize(option.name))
        if key is not None and key.field not in DATA_DISK_FIELDS:
            yield ConfigProblem(option.origin, NOT_FOR_DATA_DISKS, advice=advice, is_error=False)


def _replace_links(
    lines: list[tuple[HostInterface, ConfigOrigin]], data_files: Container[str]
) -> list[tuple[HostInterface, ConfigOrigin]]:
    """Drop the image's link keys for each interface that has some on a data disk."""
    replaced = {each.link.name for each, origin in lines if origin.file in data_files}
    kept = [(x, at) for x, at in lines if at.file in data_files or x.link.name not in replaced]
    had_dhcp, has_dhcp = ({x.link.name for x, _ in each if x.dhcp} for each in (lines, kept))
    return [(x.replace(replaces_dhcp=x.link.name in had_dhcp - has_dhcp), at) for x, at in kept]


def create_dhcp_client(link: NetworkLink, origin: ConfigOrigin) -> DaemonSpec:
    """Create the DHCP client daemon for an interface; it is ready once it has a lease.

    It has a pidfile so that the lease survives a master restart. It sends no client ID (-C), so the
    server assigns the same address as it did to the firmware or another init.
    """
    options = "-O 26 -O 33 -O 119 -O 121"  # MTU, host routes, search list, classless routes
    text = f"busybox udhcpc -C -f -R -t 5 -T 2 -A 10 {options} -i {link.name} -s {LEASE_SCRIPT}"
    return DaemonSpec(
        name=dhcp_daemon_name(link),
        command=Command(text, tuple(text.split())),
        origin=origin,
        ready=ProbeSpec("file", f"{LEASE_SCRIPT}.{link.name}"),
        pidfile=f"{LEASE_SCRIPT}.{link.name}.pid",
        daemonize=True,
        requires=(f"link:{link.name}",),
    )


def _add(
    key: KeyDefinition, option: Option, fields: dict[str, object], problems: list[ConfigProblem]
) -> None:
    value = values.parse_sparing_boot(key.parse, option.value, option.origin, problems)
    if key.adds:
        previous = fields.get(key.field, ())
        assert isinstance(previous, tuple)
        assert isinstance(value, tuple)
        value = (*previous, *value)
    fields[key.field] = value
