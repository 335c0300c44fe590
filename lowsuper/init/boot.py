"""Takes the steps of a boot; which ones, and in what order, is `lowsuper.init.steps`'s to decide.

It runs before there is a loop: what waits here, waits for the machine. A step that fails is said.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` takes long to import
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
PATIENCE_MS = 5000  # for a command that is to end at once
FSCK_CORRECTED, FSCK_REBOOT = 1, 2  # bits of the exit status of fsck(8)


class RestartError(LowsuperError):
    """The machine has to start again before it can go on; the text says why."""


class StoppedError(LowsuperError):
    """The machine is to end before it has booted."""


class Boot:
    """Takes steps, and says how they went."""

    def __init__(self, say: Callable[[str], None], channel: Channel) -> None:
        """Do nothing yet.

        Args:
            say: tells the operator a line.
            channel: to lowsuper-init, which may want an end of all this.
        """
        self._say, self._channel = say, channel
        self.is_debug = False
        self.failures: list[str] = []  # as they were said
        self._untold: list[str] = []  # of the first steps, before it is known who wants to see them

    def take(self, steps: Iterable[Step]) -> None:
        """Take steps, one after the other.

        Raises:
            LowsuperError: one failed without which nothing works.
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
        """Say what went well."""
        for line in self._untold:
            self._say(line)
        self._untold.clear()

    def _do(self, deed: Deed) -> str:  # noqa: PLR0911  # a table
        """Do what a step says; return what there is to say of it, or ""."""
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
        """Load modules with modprobe(8), or without where there is none; return who did it."""
        if find_program("modprobe"):
            command = Command("modprobe", ("modprobe", "-a", *names))
            return execute(command, self._channel) + "by modprobe"
        from lowsuper.init.kmod import load

        return load(names)


def _do_rarely(  # noqa: RET503  # a table that ends in assert_never
    deed: LoadSeed | SetClock | Configure | Resolve,
) -> str:
    """Do what takes modules that many a machine does not need."""
    match deed:
        case SetClock(reads_rtc=reads_rtc, witness=witness):
            from lowsuper.init.clock import set_clock

            return set_clock(reads_rtc, witness) or "is as it was"
        case LoadSeed(path=path):
            from lowsuper.init.clock import load_seed

            return load_seed(path)
        case Configure(link=link):
            from lowsuper.network.netlink import configure

            configure(link)
            return ", ".join((*link.addresses, *link.gateways)) or "up"
        case Resolve(servers=servers):
            from lowsuper.network.resolv_conf import CONFIGURED, name_servers

            return f"in {name_servers(CONFIGURED, servers)}"
        case _:
            assert_never(deed)


def find_program(name: str) -> str:
    """Return the path of a program, or ""."""
    for place in os.environ.get("PATH", DEFAULT_PATH).split(":"):
        if os.access(f"{place}/{name}", os.X_OK):
            return f"{place}/{name}"
    return ""


def execute(command: Command, channel: Channel, *, is_fsck: bool = False) -> str:
    """Run a command on the console, and wait for its end; return what there is to say.

    Raises:
        LowsuperError: it failed, or was ended, as the machine is to end. After a fsck that wants
            it the machine starts again.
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
        raise StoppedError(f"{command.text}: {format_status(status)}, as the machine is to end")
    code = os.waitstatus_to_exitcode(status)
    if not code:
        return ""
    if is_fsck and code > 0 and not code & ~(FSCK_CORRECTED | FSCK_REBOOT):
        if code & FSCK_REBOOT:
            raise RestartError("fsck has repaired what is in use")
        return "errors were corrected"
    raise LowsuperError(format_status(status))


def wait_for_end(pidfd: int, channel: Channel) -> bool:
    """Wait until a child has ended; return False if it had to, since the machine is to end."""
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
    """Return what there is; /proc, without which nobody knows, is mounted if it is missing.

    Args:
        machine: what is to be made of it, if that is known.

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
    """Return the MAJOR:MINOR of a block device; "": there is none, so it is not mounted either."""
    try:
        status = os.stat(path)
    except OSError:
        return ""
    if not S_ISBLK(status.st_mode):
        return ""
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def make_directory(path: str) -> None:
    """Make a mount point if it is missing, and those above it.

    Raises:
        KernelError: it cannot be made: the file system is read-only, as a rule.
    """
    if os.path.exists(path):
        return  # perhaps a file, on which another one is to be seen
    try:
        os.makedirs(path)
    except OSError as error:
        advice = "the root file system must have it"
        raise KernelError("mkdir", error.errno or 0, path, advice) from None


def read_command_line() -> str:
    """Return the kernel's command line."""
    with open(COMMAND_LINE, encoding="utf-8", errors="surrogateescape") as file:
        return file.read()


def mark(name: str) -> bool:
    """Make a file in the runtime directory; return whether it is new."""
    os.makedirs(RUNTIME, 0o755, exist_ok=True)
    try:
        fd = os.open(f"{RUNTIME}/{name}", os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    except FileExistsError:
        return False
    os.close(fd)
    return True


def resume() -> None:
    """Let what has failed in this boot have its turn again."""
    if os.path.isdir(RUNTIME):  # else nothing has had it
        write_progress(AGAIN)


def write_progress(word: str, key: str = "") -> None:
    """Add a line to the record of this boot: see `init.steps.parse_progress`."""
    os.makedirs(RUNTIME, 0o755, exist_ok=True)
    with open(BOOTED, "a", encoding="utf-8") as file:
        file.write(f"{word} {key}".rstrip() + "\n")


def read_progress() -> Progress:
    """Return what has been done of this boot."""
    return parse_progress(read_file(BOOTED))


def read_file(path: str) -> str:
    """Return what is in a file; "": it may be missing, too."""
    try:
        with open(path, encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except FileNotFoundError:
        return ""


def set_hostname(name: str) -> str:
    """Set the host name; "": to what /etc/hostname has, if there is one."""
    name = name or parse_hostname(read_file(HOSTNAME))
    if not name:
        return "there is none"
    _socket.sethostname(name)
    return name


def parse_hostname(text: str) -> str:
    """Return what a hostname(5) says, or "": its first line that is neither empty nor a comment."""
    lines = map(str.strip, text.split("\n"))
    return next((line for line in lines if line and not line.startswith("#")), "")


def delegate() -> str:
    """Enable all controllers for the cgroups below the root; return their names.

    Below a root that is not the machine's own, as in a container, what is needed is enabled when
    it is needed: a process must not be in the way.
    """
    if os.path.exists(f"{CGROUPS}/cgroup.type"):
        return "left to whoever made this cgroup"
    with open(f"{CGROUPS}/cgroup.controllers", encoding="utf-8") as file:
        names = file.read().split()
    for name in names:
        do(Write(f"{CGROUPS}/cgroup.subtree_control", f"+{name}"))
    return " ".join(names)
