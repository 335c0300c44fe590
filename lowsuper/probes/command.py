"""Readiness and health probes that run a command in the daemon's context."""

from __future__ import annotations

import os

from lowsuper.core.base.units import format_duration
from lowsuper.core.events import Exited, KillDomainEmpty, SpawnFailed
from lowsuper.core.spec.command import parse_command
from lowsuper.linux import native
from lowsuper.linux.loop import READ
from lowsuper.process.daemon_run import DaemonRun
from lowsuper.process.plan import NAMESPACES, SHIM, Environment, FdSource, build_plan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.events import DaemonEvent
    from lowsuper.probes.runner import LaunchContext, ProbeContext, ProbeRunner
    from lowsuper.process.namespaces import NamespaceView
    from lowsuper.process.plan import SpawnPlan
    from lowsuper.process.spawn import ChildProcess

MAX_STDERR_BYTES = 200  # bytes of standard error kept for the failure message
NOT_EXECUTED = (126, 127)  # exit codes of a shell that cannot find or execute its command
_NOTIFY_VARIABLES = (b"NOTIFY_SOCKET=", b"WATCHDOG_USEC=", b"WATCHDOG_PID=")


class ExecProbe:
    """A probe that succeeds when a command exits with status 0."""

    def __init__(
        self, prober: ProbeRunner, context: ProbeContext, view: NamespaceView, plan: SpawnPlan
    ) -> None:
        """Start the command; results are reported to `prober`."""
        self._prober, self._context, self._view = prober, context, view
        self._plan = plan
        self._run: DaemonRun | None = None
        self._error_fd = -1
        self._stderr = b""
        self._failure = ""
        self._spawn_errno: int | None = None
        self._start()

    @property
    def _title(self) -> str:
        return os.fsdecode(self._plan.argv[0].rpartition(b"/")[2] or self._plan.argv[0])

    def _start(self) -> None:
        self._stderr = b""
        self._failure, self._spawn_errno = "", None
        try:
            child = self._spawn()
        except OSError as error:
            self._close_stderr()
            self._prober.unknown(f"{self._title}: {error}", self._start)
            return
        context = self._context

        def post(event: DaemonEvent) -> None:
            self._on_event(command_run, event)

        command_run = DaemonRun(
            context.loop, 1, self._plan, child=child, leaf=None, domain_type="shim", post=post
        )
        self._run = command_run
        context.children[child.pid] = command_run.on_exit
        self._prober.wait(self._prober.timeout, self._on_timeout)

    def _spawn(self) -> ChildProcess:
        """Spawn the command and watch its standard error."""
        context = self._context
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        mount_fd = -1
        try:
            self._error_fd = native.move_high(read_fd)
            context.loop.watch(self._error_fd, READ, self._on_stderr)
            null_fd = context.null_fd
            os.fchmod(write_fd, 0o622)  # allows the probe to open /dev/stderr
            fds = (FdSource(0, null_fd), FdSource(1, null_fd), FdSource(2, write_fd))
            self._plan = plan = self._plan.replace(fds=fds)
            plan = self._view.join_mounts(plan)
            if plan.credentials:
                from lowsuper.process.credentials import mount_credentials

                plan, mount_fd = mount_credentials(plan, self._view.pid)
            return self._view.call_inside(self._view.shared, lambda: context.spawner.spawn(plan))
        finally:
            os.close(write_fd)
            if mount_fd >= 0:
                os.close(mount_fd)

    def _on_stderr(self) -> None:
        """Drain the command's standard error, keeping only the beginning."""
        try:
            data = os.read(self._error_fd, 4096)
        except BlockingIOError:
            return
        if len(self._stderr) < MAX_STDERR_BYTES:
            self._stderr += data[:MAX_STDERR_BYTES]
        if not data:
            self._close_stderr()

    def _close_stderr(self) -> None:
        if self._error_fd >= 0:
            self._context.loop.unwatch(self._error_fd)
            os.close(self._error_fd)
            self._error_fd = -1

    def _on_event(self, command_run: DaemonRun, event: DaemonEvent) -> None:
        match event:
            case SpawnFailed():
                self._spawn_errno = event.errno
                self._failure = f"{event.step} {event.subject}: {os.strerror(event.errno)}"
            case Exited(status=status, has_processes=left):
                if left:
                    command_run.kill()  # leftovers must not disturb the daemon or the next probe
                if command_run is self._run:
                    self._report_result(status or 0)
                if not left:
                    self._context.defer_release(command_run)
            case KillDomainEmpty():
                self._context.defer_release(command_run)
            case _:
                pass

    def _report_result(self, status: int) -> None:
        if self._error_fd >= 0:
            self._on_stderr()
        self._close_stderr()
        self._run = None
        if status == 0 and not self._failure:
            self._prober.succeed()
            return
        signal = status & 0x7F
        outcome = f"was killed by signal {signal}" if signal else f"exited with {status >> 8}"
        first_line = self._stderr.decode("utf-8", "replace").strip().partition("\n")[0]
        first_line = "".join(char if char.isprintable() else "?" for char in first_line)
        detail = f"{outcome}: {first_line}" if first_line else outcome
        reason = f"{self._title}: {self._failure or detail}"
        is_shell = self._title in ("sh", "bash")
        if self._spawn_errno is not None or (is_shell and status >> 8 in NOT_EXECUTED):
            self._prober.unknown(reason, self._start)
        else:
            self._prober.fail(reason)
            self._prober.retry(self._start)

    def _on_timeout(self) -> None:
        timeout = format_duration(self._prober.timeout)
        self._failure = f"timed out after {timeout} and was killed"
        self._prober.fail(f"{self._title}: {self._failure}")
        if self._run is not None:
            self._run.kill()

    def close(self) -> None:
        """Stop the probe and kill its command."""
        command_run, self._run = self._run, None
        self._close_stderr()
        if command_run is not None:
            command_run.kill()


def build_probe_plan(text: str, launch: LaunchContext) -> SpawnPlan:
    """Return a plan that runs a probe command under a shim, with the daemon's settings.

    Raises:
        ValueError: The command cannot be parsed.
    """
    plan = launch.find_plan()
    command = build_plan(plan.name, parse_command(text), launch.environment)
    variables = tuple(each for each in plan.envp if not each.startswith(_NOTIFY_VARIABLES))
    # The daemon's PATH is searched first, then the master's.
    path = {"PATH": os.fsdecode(each[5:]) for each in variables if each.startswith(b"PATH=")}  # noqa: B035
    programs = Environment(path).locate(os.fsdecode(command.argv[0])) + command.programs
    return plan.replace(
        role=SHIM,
        programs=tuple(dict.fromkeys(programs)),
        argv=command.argv,
        envp=variables,
        new_pid_ns=False,
        own_proc=False,
        # The root and mounts are set up again; the other namespaces are joined or shared.
        namespaces=plan.namespaces & NAMESPACES["mount"],
        hostname=None,
        log=None,
        has_tty=False,
        dies_with_master=True,
    )
