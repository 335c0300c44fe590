"""Plans the boot steps and their order, without doing any I/O.

`init.boot` collects the system state and executes the steps. Planning has two stages, because the
configuration may be on a file system that the first stage mounts.

Steps of the second stage are logged in the boot record. If the master dies, its successor runs only
the steps that were not reached. After an emergency shell, it also runs failed steps and steps that
were added to the configuration.
"""

from __future__ import annotations

from lowsuper.core.hook import Mount, Write
from lowsuper.core.machine import RUNTIME, Machine
from lowsuper.core.record import Record
from lowsuper.core.serialize import field_names
from lowsuper.core.values import Command

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.values import Link


BOOTED = f"{RUNTIME}/booted"
"""Path of the boot record, which lists the steps attempted so far; see `parse_progress`."""

CGROUPS = "/sys/fs/cgroup"
NOSUID, NODEV, NOEXEC, REMOUNT = 0x2, 0x4, 0x8, 0x20  # MS_*, see mount(2)


# Boot actions, in addition to those shared with hooks. The boot record stores their type and field
# names; see `_record_key`.


class SetHostname(Record):
    """Set the host name."""

    wire_name = "SetHostname"

    name: str  # if empty, read /etc/hostname


class LoadModules(Record):
    """Load kernel modules and their dependencies."""

    wire_name = "LoadModules"

    names: tuple[str, ...]


class Delegate(Record):
    """Enable all controllers for the children of the root cgroup."""


class RaiseLoopback(Record):
    """Bring up the loopback interface."""


class Refuse(Record):
    """Fail with the given reason instead of performing an unsafe step."""

    reason: str


class Execute(Record):
    """Run a command and wait for it to exit."""

    wire_name = "Execute"

    command: Command
    is_fsck: bool = False  # interpret the exit status as fsck(8) defines it


class LoadSeed(Record):
    """Seed the random number generator from a file, and save a new seed."""

    wire_name = "LoadSeed"

    path: str


class SetClock(Record):
    """Set the system clock from the RTC, or else advance it to the last known time."""

    wire_name = "SetClock"

    reads_rtc: bool
    witness: str | None  # file whose mtime is the last known time


class Configure(Record):
    """Bring up an interface and add its addresses and routes."""

    wire_name = "Configure"

    link: Link


class Resolve(Record):
    """Write the configured name servers to resolv.conf."""

    wire_name = "Resolve"

    servers: tuple[str, ...]


Deed = (
    Mount
    | Write
    | SetHostname
    | LoadModules
    | Delegate
    | RaiseLoopback
    | Refuse
    | Execute
    | LoadSeed
    | SetClock
    | Configure
    | Resolve
)


class Step(Record):
    """One step of the boot. Unless it is essential, a failure is logged and the boot continues."""

    title: str  # for messages: "mount /proc"
    deed: Deed
    is_vital: bool = False  # a failure aborts the boot
    key: str = ""  # identifier in the boot record; empty if not recorded


DONE, FAILED, AGAIN, OVER = "done", "failed", "again", "over"


class Progress(Record):
    """The keys of the steps that earlier masters attempted during this boot."""

    done: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    is_begun: bool = False  # at least one step was attempted
    is_over: bool = False  # all steps were attempted


class Mounted(Record):
    """A mounted file system."""

    target: str
    fstype: str
    source: str = ""
    device: str = ""  # MAJOR:MINOR
    is_writable: bool = True


class Facts(Record):
    """The mounts, devices and boot progress from which the boot steps are planned."""

    mounts: tuple[Mounted, ...] = ()  # in mount order
    devices: tuple[tuple[str, str], ...] = ()  # path and MAJOR:MINOR of each fsck device
    progress: Progress = Progress()
    root_options: str = ""  # mount options for / in fstab(5)


class Wishes(Record):
    """The lowsuper.* options on the kernel command line."""

    config: str | None = None
    is_single: bool = False  # start a shell before booting
    is_debug: bool = False  # log every step


FILE_SYSTEMS = (
    (Mount("proc", "proc", "/proc", NOSUID | NODEV | NOEXEC), True),
    (Mount("sysfs", "sysfs", "/sys", NOSUID | NODEV | NOEXEC), False),
    (Mount("devtmpfs", "dev", "/dev", NOSUID, "mode=0755"), True),
    (
        Mount("devpts", "devpts", "/dev/pts", NOSUID | NOEXEC, "gid=5,mode=0620,ptmxmode=0666"),
        False,
    ),
    (Mount("tmpfs", "shm", "/dev/shm", NOSUID | NODEV, "mode=1777"), False),  # noqa: S108
    (Mount("tmpfs", "run", "/run", NOSUID | NODEV, "mode=0755"), True),
    (Mount("tmpfs", "tmp", "/tmp", NOSUID | NODEV, "mode=1777"), False),  # noqa: S108
    (Mount("cgroup2", "cgroup2", CGROUPS, NOSUID | NODEV | NOEXEC, "nsdelegate"), False),
)
"""The standard file systems, each with a flag for whether it is essential to the boot."""

FSTAB = (("mount", "-a"), ("swapon", "-a"))
"""Commands that apply fstab(5); mount(8) handles labels, mount helpers and all options."""


def parse_command_line(text: str) -> Wishes:
    """Parse the lowsuper.* options in /proc/cmdline; the last occurrence of each wins."""
    found: dict[str, str | None] = {}
    for word in text.split():
        name, equals, value = word.partition("=")
        found[name] = value if equals else None
    return Wishes(
        found.get("lowsuper.config") or None,
        is_single=_is_on(found, "lowsuper.single"),
        is_debug=_is_on(found, "lowsuper.debug"),
    )


def _is_on(found: dict[str, str | None], name: str) -> bool:
    return name in found and found[name] not in ("0", "no", "off", "false")


def parse_progress(text: str) -> Progress:
    """Parse the boot record.

    Each line is `done KEY`, `failed KEY`, `over` (all steps were attempted) or `again` (retry the
    failed steps, because an operator may have fixed the cause).
    """
    done: set[str] = set()
    failed: set[str] = set()
    is_over = False
    for line in text.split("\n"):
        word, _, key = line.partition(" ")
        if word == DONE:
            done.add(key)
        elif word == FAILED:
            failed.add(key)
        elif word == AGAIN:
            failed.clear()
            is_over = False
        elif word == OVER:
            is_over = True
    return Progress(frozenset(done), frozenset(failed), is_begun=bool(text), is_over=is_over)


def parse_root_options(text: str) -> str:
    """Return the mount options for / in an fstab(5) file, or "" if it has no such entry."""
    for line in text.split("\n"):
        fields = line.split()
        if len(fields) > 3 and fields[1] == "/" and not fields[0].startswith("#"):
            return fields[3]
    return ""


def plan_foundation(facts: Facts) -> tuple[Step, ...]:
    """Return the steps that run before the configuration is read, mainly standard mounts.

    File systems that are already mounted are left unchanged.
    """
    there = {each.target for each in facts.mounts}
    steps: list[Step] = []
    for mount, is_vital in FILE_SYSTEMS:
        if mount.target not in there:
            steps.append(Step(f"mount {mount.target}", mount, is_vital=is_vital))
    if not facts.progress.is_over:
        steps += (
            Step("enable cgroup controllers", Delegate()),
            Step("bring up lo", RaiseLoopback()),
        )
    return tuple(steps)


def plan_machine(machine: Machine, facts: Facts) -> tuple[Step, ...]:
    """Return the configured steps that have not yet been attempted during this boot."""
    if facts.progress.is_over:
        return ()
    name = machine.hostname or ""
    steps = [_note(f"hostname {name}".rstrip(), SetHostname(name))]
    if machine.modules:
        steps.append(_note(f"modules {' '.join(machine.modules)}", LoadModules(machine.modules)))
    steps += (_note(f"sysctl {name_sysctl(write.path)}", write) for write in machine.sysctl)
    steps += (_plan_check(command, facts) for command in machine.fsck)
    if machine.fstab:
        # BusyBox's mount does not read these options from fstab.
        root = ("mount", "-o", f"remount,{facts.root_options}", "/")
        for argv in ((root,) if facts.root_options else ()) + FSTAB:
            steps.append(_note(" ".join(argv), Execute(Command(" ".join(argv), argv))))
    steps += _plan_mounts(machine, facts)
    steps.append(_note("clock", SetClock(machine.rtc, machine.random_seed)))
    if machine.random_seed is not None:
        steps.append(_note(f"random seed {machine.random_seed}", LoadSeed(machine.random_seed)))
    steps += (_note(f"link {each.link.name}", Configure(each.link)) for each in machine.links)
    if machine.nameservers:
        steps.append(_note("nameserver", Resolve(machine.nameservers)))
    return tuple(step for step in steps if not _is_settled(step, facts))


def _note(title: str, deed: Deed) -> Step:
    return Step(title, deed, key=_record_key(deed))


def _record_key(value: object) -> str:
    """Return an action's key in the boot record: its repr, written with the stable wire names."""
    if not isinstance(value, Record):
        return repr(value)
    names = field_names(type(value))
    fields = (f"{key}={_record_key(getattr(value, name))}" for key, name in names.items())
    return f"{value.wire_name}({', '.join(fields)})"


def _is_settled(step: Step, facts: Facts) -> bool:
    """Return whether a step was already attempted; a mount that was undone does not count."""
    deed, progress = step.deed, facts.progress
    if isinstance(deed, Mount) and all(each.target != deed.target for each in facts.mounts):
        return step.key in progress.failed
    return step.key in progress.failed or step.key in progress.done


def list_devices(machine: Machine) -> Iterable[str]:
    """Yield the device paths named in the fsck commands."""
    for command in machine.fsck:
        yield from _name_devices(command)


def _name_devices(command: Command) -> list[str]:
    return [word for word in command.argv if word.startswith("/dev/")]


def _plan_check(command: Command, facts: Facts) -> Step:
    """Return an fsck step, or a failing step if fsck could corrupt a mounted file system."""
    step = _note(command.text, Execute(command, is_fsck=True))
    busy = _find_busy(command, facts)
    if not busy:
        return step
    return step.replace(deed=Refuse(f"skipped because {busy} is mounted"))


def _find_busy(command: Command, facts: Facts) -> str:
    """Return a mounted device that an fsck command might write to, or "" if there is none.

    A read-only root is safe to check. A command that names no device might check any, so once the
    boot has begun it may run only if no other device is mounted.
    """
    mounts = [each for each in facts.mounts if each.target != "/" or each.is_writable]
    if named := _name_devices(command):
        numbers = dict(facts.devices)
        in_use = {each.device for each in mounts}
        return next((path for path in named if numbers.get(path) in in_use), "")
    if not facts.progress.is_begun:
        return ""
    return next((each.source for each in mounts if each.source.startswith("/dev/")), "")


def _plan_mounts(machine: Machine, facts: Facts) -> Iterable[Step]:
    """Yield the mount steps, without stacking mounts on those of an earlier attempt."""
    types = {each.target: each.fstype for each in facts.mounts}
    for mount in machine.mounts:
        step = _note(f"mount {mount.target}", mount)
        earlier = _find_earlier(mount.target, facts)
        if earlier is not None and earlier.source != mount.source:
            step = step.replace(deed=Refuse(f"{earlier.source} is already mounted there"))
        elif earlier or mount.target == "/" or types.get(mount.target) == mount.fstype:
            # The file system is already mounted, so only change its options.
            step = step.replace(deed=mount.replace(flags=mount.flags | REMOUNT))
        yield step
        types[mount.target] = mount.fstype


def _find_earlier(target: str, facts: Facts) -> Mounted | None:
    """Return the mount that an earlier master or an emergency shell left at `target`, if any."""
    common = {(each.target, each.fstype) for each, _ in FILE_SYSTEMS}
    there = next((each for each in reversed(facts.mounts) if each.target == target), None)
    if there is None or not facts.progress.is_begun or target == "/":
        return None
    return None if (target, there.fstype) in common else there


def name_sysctl(path: str) -> str:
    """Convert a path under /proc/sys to its sysctl(8) name."""
    return path.removeprefix("/proc/sys/").replace(".", "\0").replace("/", ".").replace("\0", "/")
