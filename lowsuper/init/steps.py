"""Plans the boot steps and their order, without doing any I/O.

`init.boot` collects the system state and executes the steps. Planning has three stages, because
each one can mount a file system that holds configuration for the next.

Steps of the last two stages are logged in the boot record. If the master dies, its successor runs
only the steps that were not reached. After an emergency shell, it also runs failed steps and steps
that were added to the configuration.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from lowsuper.core.base.record import Record
from lowsuper.core.base.serialize import field_names
from lowsuper.core.spec.devices import is_within
from lowsuper.core.spec.fstab import FstabEntry, FstabMount
from lowsuper.core.spec.hook import MakeDirectories, Mount, WriteFile
from lowsuper.core.spec.machine import FormatDisk, MachineSpec
from lowsuper.core.spec.values import Command
from lowsuper.init.mount_order import order_mounts
lazy from lowsuper.core.spec.values import NetworkLink

CGROUPS = "/sys/fs/cgroup"
RUN = "/run"

# MS_*, see mount(2).
READ_ONLY = 0x1
NOSUID = 0x2
NODEV = 0x4
NOEXEC = 0x8
REMOUNT = 0x20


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


class EnableControllers(Record):
    """Enable all controllers for the children of the root cgroup."""


class BringUpLoopback(Record):
    """Bring up the loopback interface."""


class FailStep(Record):
    """Fail with the given reason instead of performing an unsafe step."""

    reason: str


class RunCommand(Record):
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
    wire_fields = (("timestamp_file", "witness"),)

    reads_rtc: bool
    timestamp_file: str | None  # file whose mtime is the last known time


class ConfigureInterface(Record):
    """Bring up an interface and add its addresses and routes."""

    wire_name = "Configure"

    link: NetworkLink


class ConfigureDns(Record):
    """Write the configured name servers to resolv.conf."""

    wire_name = "Resolve"

    servers: tuple[str, ...]


BootAction = (
    Mount
    | WriteFile
    | MakeDirectories
    | SetHostname
    | LoadModules
    | EnableControllers
    | BringUpLoopback
    | FailStep
    | FormatDisk
    | RunCommand
    | FstabMount
    | LoadSeed
    | SetClock
    | ConfigureInterface
    | ConfigureDns
)


class BootStep(Record):
    """One step of the boot. Unless it is essential, a failure is logged and the boot continues."""

    title: str  # for messages: "mount /proc"
    action: BootAction
    is_essential: bool = False  # a failure aborts the boot
    key: str = ""  # identifier in the boot record; empty if not recorded


DONE = "done"
FAILED = "failed"
AGAIN = "again"
OVER = "over"


class BootProgress(Record):
    """The keys of the steps that earlier masters attempted during this boot."""

    done: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    is_started: bool = False  # at least one step was attempted
    is_complete: bool = False  # all steps were attempted


class MountedFileSystem(Record):
    """A mounted file system."""

    target: str
    fstype: str
    source: str = ""
    device: str = ""  # MAJOR:MINOR
    is_writable: bool = True  # the file system is, whatever this mount of it allows
    is_restricted: bool = False  # only this mount of it is read-only

    @property
    def accepts_writes(self) -> bool:
        """Whether a program can write here."""
        return self.is_writable and not self.is_restricted


class SystemState(Record):
    """The mounts and the boot progress from which the boot steps are planned."""

    mounts: tuple[MountedFileSystem, ...] = ()  # in mount order
    progress: BootProgress = BootProgress()
    fstab: tuple[FstabEntry, ...] = ()
    real_paths: Mapping[str, str] = {}  # of the configured directories and mount points


class KernelOptions(Record):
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

SWAPON = Command("swapon -a", ("swapon", "-a"))


def parse_command_line(text: str) -> KernelOptions:
    """Parse the lowsuper.* options in /proc/cmdline; the last occurrence of each wins."""
    options: dict[str, str | None] = {}
    for word in text.split():
        name, equals, value = word.partition("=")
        options[name] = value if equals else None
    return KernelOptions(
        options.get("lowsuper.config") or None,
        is_single=_is_on(options, "lowsuper.single"),
        is_debug=_is_on(options, "lowsuper.debug"),
    )


def _is_on(options: dict[str, str | None], name: str) -> bool:
    return name in options and options[name] not in ("0", "no", "off", "false")


def parse_progress(text: str) -> BootProgress:
    """Parse the boot record.

    Each line is `done KEY`, `failed KEY`, `over` (all steps were attempted) or `again` (retry the
    failed steps, because an operator may have fixed the cause).
    """
    done: set[str] = set()
    failed: set[str] = set()
    is_complete = False
    for line in text.split("\n"):
        word, _, key = line.partition(" ")
        if word == DONE:
            done.add(key)
        elif word == FAILED:
            failed.add(key)
        elif word == AGAIN:
            failed.clear()
            is_complete = False
        elif word == OVER:
            is_complete = True
    return BootProgress(
        frozenset(done), frozenset(failed), is_started=bool(text), is_complete=is_complete
    )


def is_standard_mount(entry: MountedFileSystem) -> bool:
    """Return whether a mount is one of `FILE_SYSTEMS`, which a configured mount may cover."""
    return any((entry.target, entry.fstype) == (x.target, x.fstype) for x, _ in FILE_SYSTEMS)


def plan_base_system(system: SystemState) -> tuple[BootStep, ...]:
    """Return the steps that run before the configuration is read, mainly standard mounts.

    File systems that are already mounted are left unchanged.
    """
    mounted = {entry.target for entry in system.mounts}
    steps: list[BootStep] = []
    for mount, is_essential in FILE_SYSTEMS:
        if mount.target not in mounted:
            steps.append(BootStep(f"mount {mount.target}", mount, is_essential=is_essential))
    if not system.progress.is_complete:
        steps += (
            BootStep("enable cgroup controllers", EnableControllers()),
            BootStep("bring up lo", BringUpLoopback()),
        )
    return tuple(steps)


def plan_machine(machine: MachineSpec, system: SystemState) -> tuple[BootStep, ...]:
    """Return the steps before the network that have not yet been attempted during this boot."""
    if system.progress.is_complete:
        return ()
    steps = [_plan_hostname(machine)]
    if machine.modules:
        steps.append(
            _recorded_step(f"modules {' '.join(machine.modules)}", LoadModules(machine.modules))
        )
    steps += map(_plan_sysctl, machine.sysctl)
    steps += (_recorded_step(f"mkfs {each.device}", each) for each in machine.mkfs)
    steps += (_recorded_step(each.text, RunCommand(each, is_fsck=True)) for each in machine.fsck)
    mounts = list_mounts(machine, system.fstab)
    steps += _plan_mounts(mounts, system)
    if machine.fstab:
        steps.append(_recorded_step(SWAPON.text, RunCommand(SWAPON)))
    for target in ("", *_list_inherited(mounts, system)):
        steps += (
            _recorded_step(f"directory {each.path}", each)
            for each in list_directories(machine, mounts, target, system.real_paths)
        )
    steps.append(_recorded_step("clock", SetClock(machine.rtc, machine.random_seed)))
    if machine.random_seed is not None:
        steps.append(
            _recorded_step(f"random seed {machine.random_seed}", LoadSeed(machine.random_seed))
        )
    return tuple(step for step in steps if not _was_attempted(step, system))


def plan_network(machine: MachineSpec, system: SystemState) -> tuple[BootStep, ...]:
    """Return the steps that follow those of `plan_machine`, with the settings of the data disks."""
    steps = [_plan_hostname(machine), *map(_plan_sysctl, machine.sysctl)]
    steps += (
        _recorded_step(f"link {entry.link.name}", ConfigureInterface(entry.link))
        for entry in machine.links
    )
    if machine.nameservers:
        steps.append(_recorded_step("nameserver", ConfigureDns(machine.nameservers)))
    return tuple(step for step in steps if not _was_attempted(step, system))


def _plan_hostname(machine: MachineSpec) -> BootStep:
    name = machine.hostname or ""
    return _recorded_step(f"hostname {name}".rstrip(), SetHostname(name))


def _plan_sysctl(write: WriteFile) -> BootStep:
    return _recorded_step(f"sysctl {sysctl_name(write.path)}", write)


def _recorded_step(title: str, action: BootAction) -> BootStep:
    return BootStep(title, action, key=_record_key(action))


def _record_key(value: object) -> str:
    """Return an action's key in the boot record: its repr, written with the stable wire names."""
    if not isinstance(value, Record):
        return repr(value)
    names = field_names(type(value))
    fields = (f"{key}={_record_key(getattr(value, name))}" for key, name in names.items())
    return f"{value.wire_name}({', '.join(fields)})"


def _was_attempted(step: BootStep, system: SystemState) -> bool:
    """Return whether a step was already attempted; a mount that was undone does not count."""
    action = step.action
    progress = system.progress
    if isinstance(action, Mount | FstabMount) and all(
        entry.target != action.target for entry in system.mounts
    ):
        return step.key in progress.failed
    return step.key in progress.failed or step.key in progress.done


def list_mounts(
    machine: MachineSpec, fstab: Iterable[FstabEntry]
) -> tuple[Mount | FstabMount, ...]:
    """Return the file systems that the boot mounts, in order."""
    automatic = [each.mount for each in fstab if machine.fstab and each.is_automatic]
    return order_mounts((*automatic, *machine.mounts))


def list_directories(
    machine: MachineSpec,
    mounts: Iterable[Mount | FstabMount],
    target: str,
    real_paths: Mapping[str, str],
) -> list[MakeDirectories]:
    """Return the directories to create on the file system at `target`.

    With "", return those that wait for no configured mount.
    """
    owners = {mount.target: "" for mount, _ in FILE_SYSTEMS}
    for mount in mounts:
        owners[real_paths.get(mount.target, mount.target)] = mount.target
    owners[RUN] = ""  # it is never replaced
    found = []
    for directory in machine.directories:
        path = real_paths.get(directory.path, directory.path)
        holder = max((each for each in owners if is_within(path, each)), key=len, default="")
        if owners.get(holder, "") == target:
            found.append(directory)
    return found


def _list_inherited(mounts: Iterable[Mount | FstabMount], system: SystemState) -> list[str]:
    """Return the targets of the fstab entries that an initramfs has mounted."""
    if system.progress.is_started:  # an earlier master may have, and its disk may hang
        return []
    targets = [each.target for each in mounts if isinstance(each, FstabMount)]
    return [each for each in targets if _is_taken(each, system)]


def _is_taken(target: str, system: SystemState) -> bool:
    """Return whether a file system other than the root or a standard one is at `target`."""
    found = next((each for each in reversed(system.mounts) if each.target == target), None)
    return found is not None and target != "/" and not is_standard_mount(found)


def _plan_mounts(mounts: Iterable[Mount | FstabMount], system: SystemState) -> Iterable[BootStep]:
    """Yield a step for each mount, so that no disk delays another."""
    types = {entry.target: entry.fstype for entry in system.mounts}
    for mount in mounts:
        if isinstance(mount, FstabMount):
            yield from _plan_entry(mount, system)
        else:
            yield _plan_key(mount, types.get(mount.target), system)
            types[mount.target] = mount.fstype


def _plan_entry(mount: FstabMount, system: SystemState) -> Iterable[BootStep]:
    """Yield the step of an fstab entry, unless an initramfs or an earlier master has mounted it."""
    step = _recorded_step(f"mount {mount.target}", mount)
    if not _is_taken(mount.target, system):
        yield step
    elif any(each.wants_check and each.mount == mount for each in system.fstab):
        reason = FailStep(f"skipped because {mount.target} is mounted")
        yield step.replace(title=f"fsck -p {mount.source}", action=reason)


def _plan_key(mount: Mount, mounted_type: str | None, system: SystemState) -> BootStep:
    """Return the step of a mount key, without stacking it on that of an earlier attempt."""
    step = _recorded_step(f"mount {mount.target}", mount)
    earlier = _find_earlier(mount.target, system)
    if earlier is not None and earlier.source != mount.source:
        return step.replace(action=FailStep(f"{earlier.source} is already mounted there"))
    if earlier or mount.target == "/" or mounted_type == mount.fstype:
        # The file system is already mounted, so only change its options.
        return step.replace(action=mount.replace(flags=mount.flags | REMOUNT))
    return step


def _find_earlier(target: str, system: SystemState) -> MountedFileSystem | None:
    """Return the mount that an earlier master or an emergency shell left at `target`, if any."""
    mounted = next((entry for entry in reversed(system.mounts) if entry.target == target), None)
    if mounted is None or not system.progress.is_started or target == "/":
        return None
    return None if is_standard_mount(mounted) else mounted


def sysctl_name(path: str) -> str:
    """Convert a path under /proc/sys to its sysctl(8) name."""
    return path.removeprefix("/proc/sys/").replace(".", "\0").replace("/", ".").replace("\0", "/")
