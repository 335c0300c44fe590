"""Executes the boot steps planned by `lowsuper.init.steps`.

This code runs before the event loop exists and may block. Failed steps are logged. Steps that
access a disk run as jobs, and `init.hotplug` takes over those that do not finish in time.

The configuration is read twice: first to mount the disks, and again for the files on them. If the
second reading has no `link` key, as on a blank disk, those of the first apply, so that the device
stays reachable. After an emergency shell, only the steps that are unfinished or have changed run
again.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from select import POLLIN, poll
from time import monotonic_ns

from lowsuper.core.base.errors import LowsuperError, assert_never
from lowsuper.core.base.units import SECOND, Ns, format_duration
from lowsuper.core.spec.fstab import FstabMount
from lowsuper.core.spec.hook import MakeDirectories, Mount, WriteFile
from lowsuper.core.spec.machine import BOOT_RECORD, RUNTIME_DIR, FormatDisk, MachineSpec
from lowsuper.hooks.file_actions import perform_action
from lowsuper.init import check_plan, disk_plan, jobs, mount_points
from lowsuper.init.clock import load_seed, set_clock
from lowsuper.init.disk_state import (
    DAMAGED,
    NEEDS_REBOOT,
    PROTECTED,
    RUNNING,
    SKIPPED,
    JobState,
    check_key,
    disk_key,
    format_key,
    mount_key,
)
from lowsuper.init.disks import DiskManager, read_fstab
from lowsuper.init.hotplug import configure_link
from lowsuper.init.kmod import load
from lowsuper.init.markers import create_marker
from lowsuper.init.steps import (
    AGAIN,
    CGROUPS,
    DONE,
    FAILED,
    FILE_SYSTEMS,
    BringUpLoopback,
    ConfigureDns,
    ConfigureInterface,
    EnableControllers,
    FailStep,
    LoadModules,
    LoadSeed,
    RunCommand,
    SetClock,
    SetHostname,
    SystemState,
    parse_progress,
)
from lowsuper.linux import proc
from lowsuper.linux.files import closing_fd
from lowsuper.linux.pidfd import send_signal
from lowsuper.linux.primitives import _signal, _socket
from lowsuper.network.namespace import bring_up_loopback
from lowsuper.network.resolv_conf import CONFIGURED, update_name_servers
lazy from lowsuper.core.spec.values import Command
lazy from lowsuper.init.channel import InitChannel
lazy from lowsuper.init.check_plan import Scope
lazy from lowsuper.init.disk_state import DiskState
lazy from lowsuper.init.steps import BootAction, BootProgress, BootStep

HOSTNAME = "/etc/hostname"
COMMAND_LINE = "/proc/cmdline"
KILL_TIMEOUT_MS = 5000  # time for a boot command to exit after each signal
UNLIMITED_STEP = 3600 * SECOND  # added to the start timeout for a check that has no timeout
MODULES_TIMEOUT = 60 * SECOND  # a driver may read a disk's partition table while it is loaded


class RebootRequiredError(LowsuperError):
    """The system must reboot before the boot can continue."""


class BootInterruptedError(LowsuperError):
    """A shutdown was requested during boot."""


class BootRunner:
    """Executes boot steps and logs their results."""

    def __init__(self, log_line: Callable[[str], None], channel: InitChannel) -> None:
        """Initialize the runner; shutdown requests from lowsuper-init arrive on `channel`."""
        self._log_line = log_line
        self.channel = channel
        self.is_debug = False
        self.failures: list[str] = []  # logged error messages
        self._machine = MachineSpec()
        self._disks: DiskManager | None = None  # None while the base system is set up
        self._is_resumed = False  # an earlier master has begun this boot
        self._debug_lines: list[str] = []  # success messages, logged only if debugging is enabled

    def configure(self, machine: MachineSpec, system: SystemState) -> None:
        """Prepare for the steps of a [machine] section."""
        self._machine = machine
        self._disks = DiskManager(machine, system.fstab)
        self._is_resumed = system.progress.is_started

    def allow_writes(self) -> None:
        """Stop protecting unused mount points for this boot, in case the master needs them."""
        if self._disks is not None and self._disks.mounts:
            create_marker(mount_points.UNPROTECTED)
            for mount in self._disks.mounts:
                mount_points.unprotect(mount.target)

    def finish_disks(self) -> None:
        """After a failed start, wait for the slow disks, which may hold what the master lacked.

        Otherwise, repeated failures could reboot the system before a long check ever finishes.
        """
        if self._disks is None or self.channel.is_stopping:
            return
        if not os.path.exists(f"{RUNTIME_DIR}/{mount_points.UNPROTECTED}"):
            return
        while keys := [
            k for k, job in self._disks.advance().jobs.items() if job.outcome == RUNNING
        ]:
            self._log_line(f"boot: the master failed to start; waiting for {keys[0]}")
            self._wait(keys[0], None)

    def run_steps(self, steps: Iterable[BootStep]) -> None:
        """Execute steps in order and record their outcomes.

        Raises:
            LowsuperError: An essential step failed, or a shutdown was requested.
        """
        for step in steps:
            if step.key and self.channel.is_stopping:
                raise BootInterruptedError(f"{step.title}: interrupted by shutdown")
            started = monotonic_ns()
            outcome = FAILED
            try:
                detail = self._execute(step.action)
            except RebootRequiredError, BootInterruptedError:
                raise
            except (LowsuperError, OSError, ValueError) as error:  # as for a NUL byte in a file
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

    def _execute(self, action: BootAction) -> str:  # noqa: C901, PLR0911, PLR0912  # dispatch table
        """Execute a boot action and return a detail for the debug log, which may be empty."""
        match action:
            case Mount() | FstabMount():
                return self._mount(action)
            case WriteFile() | MakeDirectories():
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
                jobs.start(key := f"modules {' '.join(names)}", lambda: _load_modules(names))
                return _result_of(self._wait(key, MODULES_TIMEOUT))
            case FormatDisk():
                assert self._disks is not None, "the base system has no mkfs step"
                self._disks.start_format(action, self._disks.read_state())
                return _result_of(self._wait(format_key(action), self._machine.disk_timeout))
            case RunCommand(command=command, is_fsck=True):
                return self._check(command)
            case RunCommand(command=command):
                jobs.start(command.text, lambda: jobs.run_command(command.argv))
                return _result_of(self._wait(command.text, self._machine.disk_timeout))
            case LoadSeed(path=str(path)) | SetClock(timestamp_file=str(path)):
                key = f"{action.wire_name} {path}"
                jobs.start(key, lambda: JobState(DONE, _execute_lazy(action)))
                return _result_of(self._wait(key, self._machine.disk_timeout))
            case ConfigureInterface(link=link):
                return _result_of(configure_link(link, self._machine, waits=True))
            case _:
                return _execute_lazy(action)

    def _check(self, command: Command) -> str:
        """Run an fsck key."""
        assert self._disks is not None, "the base system has no fsck step"
        while tag := check_plan.next_lookup(state := self._disks.read_state(), command):
            self._wait(self._disks.start_step(tag, state), self._machine.disk_timeout)
        if busy := check_plan.find_busy(state, command, is_resumed=self._is_resumed):
            raise LowsuperError(f"skipped because {busy} is mounted")
        self._disks.start_check(command, state)
        return self._finish_check(check_key(command), check_plan.find_scope(state, command), state)

    def _finish_check(self, key: str, scope: Scope, state: DiskState) -> str:
        """Wait for a check. There is no timeout for the root, which every daemon needs."""
        names_root = state.root_disk in scope.disks
        job = self._wait(key, None if names_root else self._machine.disk_timeout)
        if job.outcome == NEEDS_REBOOT:
            if names_root or not scope.disks:
                raise RebootRequiredError(job.detail)
            # No other disk is mounted during its check, so the result could recur at every boot.
            raise LowsuperError("ignoring the reboot request; treating the disk as damaged")
        if job.outcome == SKIPPED:  # the job has told the console
            self.failures.append(f"boot: {job.detail}")
            return job.detail
        return _result_of(job)

    def _prepare_mount(self, disks: DiskManager, mount: Mount | FstabMount) -> DiskState:
        """Find and check a mount's disk, as far as that is possible in time."""
        if self._is_resumed:
            self._resume_check(disks, mount)
        while (step := disk_plan.next_preparation(state := disks.read_state(), mount)) is not None:
            key = disks.start_step(step, state)
            if isinstance(step, check_plan.Lookup):
                self._wait(key, self._machine.disk_timeout)
            else:
                self._await_check(key, check_plan.find_scope(state, step), state, mount.source)
        return state

    def _resume_check(self, disks: DiskManager, mount: Mount | FstabMount) -> None:
        """Take over the check that fstab has made an earlier master start."""
        state = disks.read_state()
        disk = state.disk_of(mount)
        is_unfinished = state.job(disk_key(disk)).outcome in (RUNNING, NEEDS_REBOOT)
        if disk == state.root_disk and is_unfinished:
            self._await_check(disk_key(disk), check_plan.Scope((disk,)), state, mount.source)
        else:
            disks.forget_fault(mount)

    def _await_check(self, key: str, scope: Scope, state: DiskState, source: str) -> None:
        """Wait for the check that precedes a mount. A failure does not prevent the mount."""
        try:
            self._finish_check(key, scope, state)
        except RebootRequiredError, BootInterruptedError:
            raise
        except LowsuperError as error:
            self.report_failure(f"check of {source}: {error}")

    def _mount(self, mount: Mount | FstabMount) -> str:
        """Mount a file system, or else protect its mount point."""
        if self._disks is None:
            assert isinstance(mount, Mount), "the base system does not use fstab"
            mount_points.create(mount.target)
            return perform_action(mount)
        self._disks.start_mount(mount, self._prepare_mount(self._disks, mount))
        job = self._wait(mount_key(mount), self._machine.disk_timeout)
        if job.outcome in (DAMAGED, PROTECTED):
            self.report_failure(job.detail)
            return ""
        if job.outcome != DONE:
            mount_points.protect(mount.target)
        return _result_of(job)

    def _wait(self, key: str, timeout: Ns | None) -> JobState:
        """Return the state of a job once it has finished or the timeout has expired.

        Raises:
            BootInterruptedError: A shutdown request terminated the job.
        """
        if (pidfd := jobs.open_pidfd(key)) >= 0:
            with closing_fd(pidfd):
                self.channel.extend_startup(timeout or UNLIMITED_STEP)
                is_stopped = not wait_for_exit(pidfd, self.channel, timeout)
            if is_stopped:
                raise BootInterruptedError(
                    f"{key}: interrupted by shutdown: {jobs.read(key).detail}"
                )
        return jobs.read(key)


def _result_of(job: JobState) -> str:
    """Return the detail of a successful job, or raise LowsuperError."""
    if job.outcome == RUNNING:
        raise LowsuperError("timed out; continuing in the background")
    if job.outcome != DONE:
        raise LowsuperError(job.detail)
    return job.detail


def _load_modules(names: tuple[str, ...]) -> JobState:
    """Load kernel modules, with modprobe(8) if available."""
    if jobs.find_program("modprobe"):
        job = jobs.run_command(("modprobe", "-a", *names))
        return job.replace(detail=job.detail or "loaded by modprobe")
    return JobState(DONE, load(names))


def _execute_lazy(  # noqa: RET503  # ends in assert_never
    action: LoadSeed | SetClock | ConfigureDns,
) -> str:
    """Execute a boot action whose implementation is imported on demand."""
    match action:
        case SetClock(reads_rtc=reads_rtc, timestamp_file=timestamp_file):
            return set_clock(reads_rtc, timestamp_file) or "unchanged"
        case LoadSeed(path=path):
            return load_seed(path)
        case ConfigureDns(servers=servers):
            return f"wrote {update_name_servers(CONFIGURED, servers)}"
        case _:
            assert_never(action)


def wait_for_exit(pidfd: int, channel: InitChannel, timeout: Ns | None) -> bool:
    """Wait for an exit or the timeout; on a shutdown request, end the process and return False."""
    started = monotonic_ns()

    def remaining_ms() -> float | None:
        return None if timeout is None else max(0, started + timeout - monotonic_ns()) / 1e6

    poller = poll()
    poller.register(pidfd, POLLIN)
    poller.register(channel.fd, POLLIN)
    while (ready := dict(poller.poll(remaining_ms()))) and pidfd not in ready:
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

    With `machine`, also look up the paths and fstab entries that its settings refer to.

    Raises:
        LowsuperError: /proc cannot be mounted.
    """
    if not os.path.exists(proc.MOUNTINFO):
        procfs = next(mount for mount, _ in FILE_SYSTEMS if mount.target == "/proc")
        mount_points.create(procfs.target)
        perform_action(procfs)
    mounts = tuple(map(mount_points.describe_mount, proc.mounts()))
    system = SystemState(mounts, progress=read_progress())
    if machine is None:
        return system
    fstab = read_fstab(machine)
    return system.replace(fstab=fstab, real_paths=DiskManager(machine, fstab).resolve_paths())


def read_command_line() -> str:
    """Return the kernel's command line."""
    with open(COMMAND_LINE, encoding="utf-8", errors="surrogateescape") as file:
        return file.read()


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
    return parse_progress(proc.read_optional(BOOT_RECORD))


def set_hostname(name: str) -> str:
    """Set the host name; if `name` is empty, use /etc/hostname if it exists."""
    name = name or parse_hostname(proc.read_optional(HOSTNAME))
    if not name:
        return "not configured"
    if "\0" in name:
        raise LowsuperError(f"{HOSTNAME} contains NUL bytes; write the host name to it again")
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
