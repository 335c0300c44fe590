"""The master's half of `lowsuper exec`: start a command in a daemon's context.

The master creates the command's pipes and pseudoterminal, so that no descriptor of the client
reaches the daemon. Once the command runs, the client gets their other ends and the channel of the
command's shim. The master keeps no state, so a session survives a re-exec. The shim kills the
command when the client or the master exits, or when a legion's lease ends (see `command_fences`).
See `commands.execute` for the client's half.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from errno import ENOENT, ENOTDIR, EPERM
from fcntl import ioctl
from stat import S_ISCHR
from struct import pack
from termios import TIOCSWINSZ

from lowsuper.core.base.errors import (
    EXIT_FAILED,
    EXIT_NOT_EXECUTABLE,
    EXIT_NOT_FOUND,
    KernelError,
)
from lowsuper.core.base.record import Record
from lowsuper.linux import mount
from lowsuper.linux.files import close_with
from lowsuper.linux.loop import HANGUP
from lowsuper.linux.native import RESOLVE_IN_ROOT, openat2
from lowsuper.process.command_run import spawn_command
from lowsuper.process.plan import FdSource, describe_step
from lowsuper.process.spawn import ExecOk, StepFailed, read_outcome
lazy from lowsuper.process.context import ProcessContext
lazy from lowsuper.process.namespaces import NamespaceView
lazy from lowsuper.process.plan import SpawnPlan

# See ioctl_tty(2); Linux 4.13.
TIOCSPTLCK = 0x40045431
TIOCGPTPEER = 0x5441

PTMX = os.makedev(5, 2)
_TERMINAL_FLAGS = os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC


class ExecOptions(Record):
    """What a client asks to run."""

    argv: tuple[str, ...]
    streams: tuple[str, ...]  # for descriptors 0 to 2: "pipe", "terminal" or, for 2, "stdout"
    term: str = ""
    size: tuple[int, int] = (0, 0)  # rows and columns


class ExecSession:
    """A command that is being started for a client. Call `close` in any case."""

    def __init__(self, context: ProcessContext, on_outcome: Callable[[], None]) -> None:
        """`on_outcome` is called when the command has been executed or has failed to start."""
        self._context = context
        self._on_outcome = on_outcome
        self._stack = ExitStack()
        self.fds: list[int] = []  # for the client: the shim's channel, then each distinct stream
        self.pid = 0  # of the shim
        self.is_pending = True
        self.failure: tuple[int, str] | None = None  # exit code and message

    def start(
        self, plan: SpawnPlan, view: NamespaceView, options: ExecOptions, legion: str | None
    ) -> None:
        """Start the command, given the plan and the legion of the daemon; or raise OSError."""
        fences = self._context.command_fences
        fence = fences.prepare(legion) if fences and legion else (0, -1)
        variables = (f"TERM={options.term}",) if options.term else ()
        command = view.plan_command(plan, options.argv, variables)
        is_outside = view.pid and plan.new_pid_ns and not command.joins & mount.NEWPID
        if is_outside and view.is_in_own_pid_namespace():
            raise KernelError("setns", EPERM, plan.name, "the master needs CAP_SYS_PTRACE")
        with ExitStack() as theirs:
            fds = self._open_streams(view.pid, options, theirs)
            for source in fds if plan.uid is not None else ():
                with suppress(OSError):  # allows the command to open /dev/stdout
                    os.fchown(source.fd, plan.uid or 0, -1)
            command = command.replace(fds=fds, log=None, has_pty="terminal" in options.streams)
            command, child = spawn_command(self._context.spawner, command, view.pid, *fence)
        if fences and legion:
            fences.track(legion, child.pid)
        os.close(child.pidfd)  # the master reaps the shim like an orphan
        self.pid = child.pid
        self.fds.insert(0, child.channel_fd)
        self._stack.callback(os.close, child.channel_fd)
        self._stack.callback(os.close, child.error_fd)
        loop = self._context.loop
        loop.watch(child.error_fd, HANGUP, lambda: self._read_outcome(command, child.error_fd))
        self._stack.callback(loop.unwatch, child.error_fd)

    def _open_streams(
        self, pid: int, options: ExecOptions, theirs: ExitStack
    ) -> tuple[FdSource, ...]:
        """Return the command's descriptors, which `theirs` closes, and collect the other ends."""
        fds: list[int] = []
        for target, kind in enumerate(options.streams):
            first = 1 if kind == "stdout" else options.streams.index(kind)
            if kind != "pipe" and first < target:
                fds.append(fds[first])
                continue
            if kind == "terminal":
                ours, fd = _open_terminal(pid, options.size)
            else:
                ours, fd = os.pipe() if target else os.pipe()[::-1]
            self._stack.callback(os.close, ours)
            theirs.callback(os.close, fd)
            self.fds.append(ours)
            fds.append(fd)
        return tuple(FdSource(target, fd) for target, fd in enumerate(fds))

    def _read_outcome(self, plan: SpawnPlan, error_fd: int) -> None:
        self._context.loop.unwatch(error_fd)
        self.is_pending = False
        self.failure = EXIT_FAILED, "the command was killed before it started"
        self._on_outcome()
        match read_outcome(error_fd):
            case ExecOk():
                self.failure = None
            case StepFailed(step=step, errno=errno, arg=arg, refusal=refusal):
                code = EXIT_NOT_FOUND if errno in (ENOENT, ENOTDIR) else EXIT_NOT_EXECUTABLE
                error = KernelError(step, errno, describe_step(plan, step, arg), refusal)
                self.failure = code if step == "execve" else EXIT_FAILED, str(error)

    def close(self) -> None:
        """Close the master's descriptors. This kills the command unless the client has them."""
        self._stack.close()


def _open_terminal(pid: int, size: tuple[int, int]) -> tuple[int, int]:
    """Return the master and the slave side of a new pseudoterminal."""
    fd = _open_ptmx(pid)
    try:
        ioctl(fd, TIOCSPTLCK, pack("i", 0))
        ioctl(fd, TIOCSWINSZ, pack("4H", *size, 0, 0))
        return fd, ioctl(fd, TIOCGPTPEER, _TERMINAL_FLAGS)
    except OSError:
        os.close(fd)
        raise


def _open_ptmx(pid: int) -> int:
    """Allocate a pseudoterminal, preferably one that has a name in the daemon's /dev/pts."""
    with ExitStack() as stack:
        with suppress(OSError):
            root_fd = close_with(stack, os.open(f"/proc/{pid}/root", os.O_PATH))
            flags = os.O_PATH | os.O_CLOEXEC
            fd = openat2(root_fd, "/dev/pts/ptmx", flags, resolve=RESOLVE_IN_ROOT)
            stack.callback(os.close, fd)
            status = os.fstat(fd)
            if S_ISCHR(status.st_mode) and status.st_rdev == PTMX:  # the daemon controls the path
                return os.open(f"/proc/self/fd/{fd}", _TERMINAL_FLAGS)
        with suppress(FileNotFoundError):
            return os.open("/dev/ptmx", _TERMINAL_FLAGS)
        fd = mount.create_filesystem("devpts", options=(("ptmxmode", "0600"),))  # in a bare jail
        stack.callback(os.close, fd)
        return os.open("ptmx", _TERMINAL_FLAGS, dir_fd=fd)
