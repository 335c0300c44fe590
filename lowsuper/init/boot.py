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

from lowsuper.core.errors import KernelError, LowsuperError, assert_never
from lowsuper.core.hook import Mount, Write
from lowsuper.core.machine import RUNTIME
from lowsuper.core.units import Ns, format_duration
from lowsuper.core.values import Command
from lowsuper.hooks.handlers import do
from lowsuper.init.steps import (
    AGAIN,
    BOOTED,
    CGROUPS,
    DONE,
    FAILED,
    FILE_SYSTEMS,
    Configure,
    Delegate,
    Execute,
    Facts,
    LoadModules,
    LoadSeed,
    Mounted,
    RaiseLoopback,
    Refuse,
    Resolve,
    SetClock,
    SetHostname,
    list_devices,
    parse_progress,
    parse_root_options,
)
from lowsuper.linux import native, proc
from lowsuper.linux.pidfd import send_signal
from lowsuper.network.namespace import raise_loopback
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from lowsuper.core.machine import Machine
    from lowsuper.init.channel import Channel
    from lowsuper.init.steps import Deed, Progress, Step

HOSTNAME = "/etc/hostname"
COMMAND_LINE = "/proc/cmdline"
FSTAB = "/etc/fstab"
PATIENCE_MS = 5000  # time for a boot command to exit after each signal
FSCK_CORRECTED, FSCK_REBOOT = 1, 2  # bits of the exit status of fsck(8)


class RestartError(LowsuperError):
    """The system must reboot before the boot can continue."""


class StoppedError(LowsuperError):
    """A shutdown was requested during boot."""


class Boot:
    """Executes boot steps and logs their results."""

    def __init__(self, say: Callable[[str], None], channel: Channel) -> None:
        """Initialize the runner; shutdown requests from lowsuper-init arrive on `channel`."""
        self._say, self._channel = say, channel
        self.is_debug = False
        self.failures: list[str] = []  # logged error messages
        self._untold: list[str] = []  # success messages, logged only if debugging is enabled

    def take(self, steps: Iterable[Step]) -> None:
        """Execute steps in order and record their outcomes.

        Raises:
            LowsuperError: An essential step failed.
        """
        for step in steps:
            began, outcome = monotonic_ns(), FAILED
            try:
                note = self._do(step.deed)
            except (RestartError, StoppedError):
                raise
            except (LowsuperError, OSError) as error:
                if step.is_vital:
                    raise LowsuperError(f"boot: {step.title}: {error}") from error
                self.failures.append(f"boot: {step.title}: {error}")
                self._say(self.failures[-1])
            else:
                outcome = DONE
                took = format_duration(Ns(monotonic_ns() - began))
                self._untold.append(f"boot: {step.title}: {note or 'done'}, {took}")
            if step.key:
                write_progress(outcome, step.key)
            if self.is_debug:
                self.tell()

    def tell(self) -> None:
        """Log the buffered messages of successful steps."""
        for line in self._untold:
            self._say(line)
        self._untold.clear()

    def _do(self, deed: Deed) -> str:  # noqa: PLR0911  # dispatch table
        """Execute a boot action and return a detail for the debug log, which may be empty."""
        match deed:
            case Mount():
                make_directory(deed.target)
                return do(deed)
            case Write():
                return do(deed)
            case SetHostname(name=name):
                return set_hostname(name)
            case Delegate():
                return delegate()
            case RaiseLoopback():
                raise_loopback()
                return ""
            case Refuse(reason=reason):
                raise LowsuperError(reason)
            case LoadModules(names=names):
                return self._load_modules(names)
            case Execute(command=command, is_fsck=is_fsck):
                return execute(command, self._channel, is_fsck=is_fsck)
            case _:
                return _do_rarely(deed)

    def _load_modules(self, names: tuple[str, ...]) -> str:
        """Load kernel modules, with modprobe(8) if available; return a detail for the log."""
        if find_program("modprobe"):
            command = Command("modprobe", ("modprobe", "-a", *names))
            return execute(command, self._channel) + "loaded by modprobe"
        from lowsuper.init.kmod import load

        return load(names)


def _do_rarely(  # noqa: RET503  # ends in assert_never
    deed: LoadSeed | SetClock | Configure | Resolve,
) -> str:
    """Execute a boot action whose implementation is imported on demand."""
    match deed:
        case SetClock(reads_rtc=reads_rtc, witness=witness):
            from lowsuper.init.clock import set_clock

            return set_clock(reads_rtc, witness) or "unchanged"
        case LoadSeed(path=path):
            from lowsuper.init.clock import load_seed

            return load_seed(path)
        case Configure(link=link):
            from lowsuper.network.netlink import configure

            configure(link)
            return ", ".join((*link.addresses, *link.gateways)) or "up"
        case Resolve(servers=servers):
            from lowsuper.network.resolv_conf import CONFIGURED, name_servers

            return f"wrote {name_servers(CONFIGURED, servers)}"
        case _:
            assert_never(deed)


def find_program(name: str) -> str:
    """Search PATH for a program; return "" if it is not found."""
    for place in os.environ.get("PATH", DEFAULT_PATH).split(":"):
        if os.access(f"{place}/{name}", os.X_OK):
            return f"{place}/{name}"
    return ""


def execute(command: Command, channel: Channel, *, is_fsck: bool = False) -> str:
    """Run a command on the console, wait for it to exit and return a detail for the log.

    Raises:
        BootInterruptedError: A shutdown request terminated the command.
        RebootRequiredError: fsck requested a reboot.
        LowsuperError: The command failed.
    """
    from lowsuper.core.messages import format_status

    signals = (_signal.SIGPIPE, _signal.SIGXFSZ)  # Python ignores them
    program = command.argv[0]
    try:
        pid = os.posix_spawnp(program, command.argv, os.environ, setsigdef=signals)
    except OSError as error:
        raise KernelError("execute", error.errno or 0, program) from None
    pidfd = native.pidfd_open(pid)
    try:
        is_stopped = not wait_for_end(pidfd, channel)
    finally:
        os.close(pidfd)
    status = os.waitpid(pid, 0)[1]
    if is_stopped:
        raise StoppedError(f"{command.text}: interrupted by shutdown: {format_status(status)}")
    code = os.waitstatus_to_exitcode(status)
    if not code:
        return ""
    if is_fsck and code > 0 and not code & ~(FSCK_CORRECTED | FSCK_REBOOT):
        if code & FSCK_REBOOT:
            raise RestartError("fsck repaired a mounted file system")
        return "errors were corrected"
    raise LowsuperError(format_status(status))


def wait_for_end(pidfd: int, channel: Channel) -> bool:
    """Wait for a child to exit; on a shutdown request, terminate it and return False."""
    poller = poll()
    poller.register(pidfd, POLLIN)
    poller.register(channel.fd, POLLIN)
    while pidfd not in (ready := dict(poller.poll())):
        if channel.fd in ready:
            channel.take()
        if channel.is_stopping:
            break
    else:
        return True
    poller.unregister(channel.fd)
    for number in (_signal.SIGTERM, _signal.SIGKILL):
        send_signal(pidfd, number)
        if poller.poll(PATIENCE_MS):
            break
    return False


def find_facts(machine: Machine | None = None) -> Facts:
    """Collect the system state needed to plan the boot, mounting /proc if necessary.

    With `machine`, also look up the devices and fstab options that its settings refer to.

    Raises:
        LowsuperError: /proc cannot be mounted.
    """
    if not os.path.exists(proc.MOUNTINFO):
        procfs = next(mount for mount, _ in FILE_SYSTEMS if mount.target == "/proc")
        make_directory(procfs.target)
        do(procfs)
    mounts = tuple(map(describe_mount, proc.mounts()))
    facts = Facts(mounts, progress=read_progress())
    if machine is None:
        return facts
    devices = list_devices(machine)
    return facts.replace(
        devices=tuple((path, found) for path in devices if (found := _find_number(path))),
        root_options=parse_root_options(read_file(FSTAB)) if machine.fstab else "",
    )


def describe_mount(mount: proc.MountInfo) -> Mounted:
    """Return the facts about a mount that the boot plan depends on."""
    is_writable = "rw" in mount.super_options.split(",")
    return Mounted(mount.mount_point, mount.fstype, mount.source, mount.device, is_writable)


def _find_number(path: str) -> str:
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


def mark(name: str) -> bool:
    """Create a marker file in the runtime directory; return False if it already exists."""
    os.makedirs(RUNTIME, 0o755, exist_ok=True)
    try:
        fd = os.open(f"{RUNTIME}/{name}", os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    except FileExistsError:
        return False
    os.close(fd)
    return True


def resume() -> None:
    """Mark the failed steps of this boot for another attempt."""
    if os.path.isdir(RUNTIME):  # otherwise no step has run yet
        write_progress(AGAIN)


def write_progress(word: str, key: str = "") -> None:
    """Append a line to the boot record; see `init.steps.parse_progress`."""
    os.makedirs(RUNTIME, 0o755, exist_ok=True)
    with open(BOOTED, "a", encoding="utf-8") as file:
        file.write(f"{word} {key}".rstrip() + "\n")


def read_progress() -> Progress:
    """Return the steps already attempted during this boot."""
    return parse_progress(read_file(BOOTED))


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


def delegate() -> str:
    """Enable all controllers for the children of the root cgroup and return their names.

    In a container, the visible root is an ordinary cgroup, whose processes would prevent this.
    Controllers are then enabled later, on demand.
    """
    if os.path.exists(f"{CGROUPS}/cgroup.type"):
        return "skipped: not the root cgroup"
    with open(f"{CGROUPS}/cgroup.controllers", encoding="utf-8") as file:
        names = file.read().split()
    for name in names:
        do(Write(f"{CGROUPS}/cgroup.subtree_control", f"+{name}"))
    return " ".join(names)
