"""Executes the boot steps planned by `lowsuper.init.steps`.

This code runs before the event loop exists and may block. Failed steps are logged.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` is slow to import
import _socket
import os
from select import POLLIN, poll
from stat import S_ISBLK
from time import monotonic_ns

from lowsuper.core.base.errors import KernelError, LowsuperError, assert_never
from lowsuper.core.base.units import Ns, format_duration
from lowsuper.core.spec.hook import Mount, WriteFile
from lowsuper.core.spec.machine import RUNTIME_DIR
from lowsuper.core.spec.values import Command
from lowsuper.hooks.file_actions import perform_action
from lowsuper.init.steps import (
    AGAIN,
    BOOT_RECORD,
    CGROUPS,
    DONE,
    FAILED,
    FILE_SYSTEMS,
    READ_ONLY,
    REMOUNT,
    BringUpLoopback,
    ConfigureDns,
    ConfigureInterface,
    EnableControllers,
    FailStep,
    LoadModules,
    LoadSeed,
    MountedFileSystem,
    RunCommand,
    SetClock,
    SetHostname,
    SystemState,
    list_devices,
    parse_progress,
    parse_root_options,
)
from lowsuper.linux import native, proc
from lowsuper.linux.pidfd import send_signal
from lowsuper.network.namespace import bring_up_loopback
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from lowsuper.core.spec.machine import MachineSpec
    from lowsuper.init.channel import InitChannel
    from lowsuper.init.steps import BootAction, BootProgress, BootStep

HOSTNAME = "/etc/hostname"
COMMAND_LINE = "/proc/cmdline"
FSTAB = "/etc/fstab"
ALL_DEVICES = "*"
SHELL_ERRORS = (126, 127)  # the shell could not execute the program
KILL_TIMEOUT_MS = 5000  # time for a boot command to exit after each signal
FSCK_CORRECTED, FSCK_REBOOT, FSCK_UNCORRECTED = 1, 2, 4  # bits of the exit status of fsck(8)


class RebootRequiredError(LowsuperError):
    """The system must reboot before the boot can continue."""


class BootInterruptedError(LowsuperError):
    """A shutdown was requested during boot."""


class DamagedFileSystemError(LowsuperError):
    """fsck left errors uncorrected."""


class BootRunner:
    """Executes boot steps and logs their results."""

    def __init__(self, log_line: Callable[[str], None], channel: InitChannel) -> None:
        """Initialize the runner; shutdown requests from lowsuper-init arrive on `channel`."""
        self._log_line, self._channel = log_line, channel
        self.is_debug = False
        self.failures: list[str] = []  # logged error messages
        self._damaged: set[str] = set()  # devices with errors; see `_checked_devices`
        self._debug_lines: list[str] = []  # success messages, logged only if debugging is enabled

    def run_steps(self, steps: Iterable[BootStep]) -> None:
        """Execute steps in order and record their outcomes.

        Raises:
            LowsuperError: An essential step failed.
        """
        for step in steps:
            started, outcome = monotonic_ns(), FAILED
            try:
                detail = self._execute(step.action)
            except (RebootRequiredError, BootInterruptedError):
                raise
            except (LowsuperError, OSError) as error:
                if step.is_essential:
                    raise LowsuperError(f"boot: {step.title}: {error}") from error
                self.report_failure(f"{step.title}: {error}")
            else:
                outcome = DONE
                elapsed = format_duration(Ns(monotonic_ns() - started))
                self._debug_lines.append(f"boot: {step.title}: {detail or 'done'}, {elapsed}")
            if step.key:
                write_progress(outcome, step.key)
            if self.is_debug:
                self.flush_debug_log()

    def report_failure(self, text: str) -> None:
        """Write an error to the console, and keep it for the log file."""
        self.failures.append(f"boot: {text}")
        self._log_line(self.failures[-1])

    def flush_debug_log(self) -> None:
        """Log the buffered messages of successful steps."""
        for line in self._debug_lines:
            self._log_line(line)
        self._debug_lines.clear()

    def _execute(self, action: BootAction) -> str:  # noqa: PLR0911  # dispatch table
        """Execute a boot action and return a detail for the debug log, which may be empty."""
        match action:
            case Mount():
                return self._mount(action)
            case WriteFile():
                return perform_action(action)
            case SetHostname(name=name):
                return set_hostname(name)
            case EnableControllers():
                return enable_controllers()
            case BringUpLoopback():
                bring_up_loopback()
                return ""
            case FailStep(reason=reason):
                raise LowsuperError(reason)
            case LoadModules(names=names):
                return self._load_modules(names)
            case RunCommand(command=command, is_fsck=is_fsck):
                return self._run_command(command, is_fsck=is_fsck)
            case _:
                return _execute_lazy(action)

    def _run_command(self, command: Command, *, is_fsck: bool) -> str:
        """Run a command, keeping track of the devices that fsck could not repair."""
        try:
            detail = execute(command, self._channel, is_fsck=is_fsck)
        except DamagedFileSystemError:
            self._damaged |= _checked_devices(command)
            raise
        if is_fsck:
            self._damaged -= _checked_devices(command)
        return detail

    def _mount(self, mount: Mount) -> str:
        """Mount a file system; make it read-only if it has uncorrected errors."""
        make_directory(mount.target)
        if self._damaged and not mount.flags & READ_ONLY:
            device = _device_number(mount.source)
            if mount.flags & REMOUNT:  # the source may be a placeholder such as /dev/root
                number = os.stat(mount.target).st_dev
                device = f"{os.major(number)}:{os.minor(number)}" if os.major(number) else device
            if device and self._damaged & {device, ALL_DEVICES}:
                self.report_failure(f"{mount.source} has uncorrected errors; mounting it read-only")
                mount = mount.replace(flags=mount.flags | READ_ONLY)
        return perform_action(mount)

    def _load_modules(self, names: tuple[str, ...]) -> str:
        """Load kernel modules, with modprobe(8) if available; return a detail for the log."""
        if find_program("modprobe"):
            command = Command("modprobe", ("modprobe", "-a", *names))
            return execute(command, self._channel) + "loaded by modprobe"
        from lowsuper.init.kmod import load

        return load(names)


def _checked_devices(fsck: Command) -> set[str]:
    """Return MAJOR:MINOR of the devices that a command names, or ALL_DEVICES if it names none."""
    words = (word.strip("'\";") for word in fsck.text.split())
    return {*filter(None, map(_device_number, words))} or {ALL_DEVICES}


def _execute_lazy(  # noqa: RET503  # ends in assert_never
    action: LoadSeed | SetClock | ConfigureInterface | ConfigureDns,
) -> str:
    """Execute a boot action whose implementation is imported on demand."""
    match action:
        case SetClock(reads_rtc=reads_rtc, timestamp_file=timestamp_file):
            from lowsuper.init.clock import set_clock

            return set_clock(reads_rtc, timestamp_file) or "unchanged"
        case LoadSeed(path=path):
            from lowsuper.init.clock import load_seed

            return load_seed(path)
        case ConfigureInterface(link=link):
            from lowsuper.network.netlink import configure

            configure(link)
            return ", ".join((*link.addresses, *link.gateways)) or "up"
        case ConfigureDns(servers=servers):
            from lowsuper.network.resolv_conf import CONFIGURED, update_name_servers

            return f"wrote {update_name_servers(CONFIGURED, servers)}"
        case _:
            assert_never(action)


def find_program(name: str) -> str:
    """Search PATH for a program; return "" if it is not found."""
    for directory in os.environ.get("PATH", DEFAULT_PATH).split(":"):
        if os.access(f"{directory}/{name}", os.X_OK):
            return f"{directory}/{name}"
    return ""


def execute(command: Command, channel: InitChannel, *, is_fsck: bool = False) -> str:
    """Run a command on the console, wait for it to exit and return a detail for the log.

    Raises:
        BootInterruptedError: A shutdown request terminated the command.
        RebootRequiredError: fsck requested a reboot.
        DamagedFileSystemError: fsck left errors uncorrected.
        LowsuperError: The command failed.
    """
    from lowsuper.core.report.messages import format_status

    signals = (_signal.SIGPIPE, _signal.SIGXFSZ)  # Python ignores them
    program = command.argv[0]
    try:
        pid = os.posix_spawnp(program, command.argv, os.environ, setsigdef=signals)
    except OSError as error:
        raise KernelError("execute", error.errno or 0, program) from None
    pidfd = native.pidfd_open(pid)
    try:
        is_stopped = not wait_for_exit(pidfd, channel)
    finally:
        os.close(pidfd)
    status = os.waitpid(pid, 0)[1]
    if is_stopped:
        raise BootInterruptedError(
            f"{command.text}: interrupted by shutdown: {format_status(status)}"
        )
    code = os.waitstatus_to_exitcode(status)
    if not code:
        return ""
    if is_fsck and code > 0 and not code & ~(FSCK_CORRECTED | FSCK_REBOOT):
        if code & FSCK_REBOOT:
            raise RebootRequiredError("fsck repaired a mounted file system")
        return "errors were corrected"
    if is_fsck and code > 0 and code & FSCK_UNCORRECTED and code not in SHELL_ERRORS:
        raise DamagedFileSystemError(format_status(status))
    raise LowsuperError(format_status(status))


def wait_for_exit(pidfd: int, channel: InitChannel) -> bool:
    """Wait for a child to exit; on a shutdown request, terminate it and return False."""
    poller = poll()
    poller.register(pidfd, POLLIN)
    poller.register(channel.fd, POLLIN)
    while pidfd not in (ready := dict(poller.poll())):
        if channel.fd in ready:
            channel.receive()
        if channel.is_stopping:
            break
    else:
        return True
    poller.unregister(channel.fd)
    for number in (_signal.SIGTERM, _signal.SIGKILL):
        send_signal(pidfd, number)
        if poller.poll(KILL_TIMEOUT_MS):
            break
    return False


def read_system_state(machine: MachineSpec | None = None) -> SystemState:
    """Collect the system state needed to plan the boot, mounting /proc if necessary.

    With `machine`, also look up the devices and fstab options that its settings refer to.

    Raises:
        LowsuperError: /proc cannot be mounted.
    """
    if not os.path.exists(proc.MOUNTINFO):
        procfs = next(mount for mount, _ in FILE_SYSTEMS if mount.target == "/proc")
        make_directory(procfs.target)
        perform_action(procfs)
    mounts = tuple(map(describe_mount, proc.mounts()))
    system = SystemState(mounts, progress=read_progress())
    if machine is None:
        return system
    devices = list_devices(machine)
    return system.replace(
        devices=tuple((path, number) for path in devices if (number := _device_number(path))),
        root_options=parse_root_options(read_file(FSTAB)) if machine.fstab else "",
    )


def describe_mount(mount: proc.MountInfo) -> MountedFileSystem:
    """Return the facts about a mount that the boot plan depends on."""
    is_writable = "rw" in mount.super_options.split(",")
    return MountedFileSystem(
        mount.mount_point, mount.fstype, mount.source, mount.device, is_writable
    )


def _device_number(path: str) -> str:
    """Return MAJOR:MINOR of a block device, or "" if the path is not a block device."""
    try:
        status = os.stat(path)
    except OSError:
        return ""
    if not S_ISBLK(status.st_mode):
        return ""
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def make_directory(path: str) -> None:
    """Create a mount point and its parents if they are missing.

    Raises:
        KernelError: Creation failed, usually because the file system is read-only.
    """
    if os.path.exists(path):
        return  # may be a file, as the target of a bind mount
    try:
        os.makedirs(path)
    except OSError as error:
        advice = "add this directory to the root file system image"
        raise KernelError("mkdir", error.errno or 0, path, advice) from None


def read_command_line() -> str:
    """Return the kernel's command line."""
    with open(COMMAND_LINE, encoding="utf-8", errors="surrogateescape") as file:
        return file.read()


def create_marker(name: str) -> bool:
    """Create a marker file in the runtime directory; return False if it already exists."""
    os.makedirs(RUNTIME_DIR, 0o755, exist_ok=True)
    try:
        fd = os.open(f"{RUNTIME_DIR}/{name}", os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    except FileExistsError:
        return False
    os.close(fd)
    return True


def retry_failed_steps() -> None:
    """Mark the failed steps of this boot for another attempt."""
    if os.path.isdir(RUNTIME_DIR):  # otherwise no step has run yet
        write_progress(AGAIN)


def write_progress(outcome: str, key: str = "") -> None:
    """Append a line to the boot record; see `init.steps.parse_progress`."""
    os.makedirs(RUNTIME_DIR, 0o755, exist_ok=True)
    with open(BOOT_RECORD, "a", encoding="utf-8") as file:
        file.write(f"{outcome} {key}".rstrip() + "\n")


def read_progress() -> BootProgress:
    """Return the steps already attempted during this boot."""
    return parse_progress(read_file(BOOT_RECORD))


def read_file(path: str) -> str:
    """Return the contents of a file, or "" if it does not exist."""
    try:
        with open(path, encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except FileNotFoundError:
        return ""


def set_hostname(name: str) -> str:
    """Set the host name; if `name` is empty, use /etc/hostname if it exists."""
    name = name or parse_hostname(read_file(HOSTNAME))
    if not name:
        return "not configured"
    _socket.sethostname(name)
    return name


def parse_hostname(text: str) -> str:
    """Return the first line of a hostname(5) file that is neither empty nor a comment."""
    lines = map(str.strip, text.split("\n"))
    return next((line for line in lines if line and not line.startswith("#")), "")


def enable_controllers() -> str:
    """Enable all controllers for the children of the root cgroup and return their names.

    In a container, the visible root is an ordinary cgroup, whose processes would prevent this.
    Controllers are then enabled later, on demand.
    """
    if os.path.exists(f"{CGROUPS}/cgroup.type"):
        return "skipped: the mounted cgroup is not the root cgroup"
    with open(f"{CGROUPS}/cgroup.controllers", encoding="utf-8") as file:
        names = file.read().split()
    for name in names:
        perform_action(WriteFile(f"{CGROUPS}/cgroup.subtree_control", f"+{name}"))
    return " ".join(names)
