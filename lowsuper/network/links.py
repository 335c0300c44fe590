"""Creates and removes a jail's network links by running `network.link_helper`.

A separate process keeps the import time and memory of pyroute2 out of the master. The helper
receives the links as arguments and the jail's network namespace as descriptor 3. It writes lines of
NUL-separated fields to descriptor 4: `note TEXT`, `failed STEP LINK ERRNO TEXT` or `done`.

The host end of each link carries an alias that identifies its owner. Links left by a killed master
can therefore be removed without touching any others.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from errno import ESRCH
from zlib import crc32

from lowsuper.config.instance.network import VETH, format_link
from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.report.log_events import StartFailed
from lowsuper.core.report.messages import format_log_event, format_status
from lowsuper.linux import proc, unix
from lowsuper.linux.files import kernel_errors
from lowsuper.network.namespace import has_link
from lowsuper.process.command_run import KILL_TIMEOUT, CommandPolicy, CommandRun
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan
from lowsuper.process.python_helper import build_command, build_environment
from lowsuper.process.spawn import wait_readable
lazy from lowsuper.core.spec.values import NetworkLink
lazy from lowsuper.process.command_run import CommandResult
lazy from lowsuper.process.context import ProcessContext

MODULE = "lowsuper.network.link_helper"
OPTION = "namespace-net-link"
PREFIX = "lowsuper:"  # prefix of the ownership alias
HELPER_TIMEOUT = Ns(15 * SECOND)
POLICY = CommandPolicy("kill", awaits_kill=True)
NETNS_FD = 3
RESULT_FD = 4
_MAX_RESULT_SIZE = 1 << 16


def ownership_alias(instance: str) -> str:
    """Return the alias that marks this process's links: instance, pid, start time, namespace."""
    start = proc.stat().starttime
    namespace = os.stat("/proc/self/ns/pid").st_ino
    return f"{PREFIX}{instance}:{os.getpid()}.{start}.{namespace}"


def with_defaults(link: NetworkLink, instance: str) -> NetworkLink:
    """Return the link with a default MAC address and host interface name filled in.

    The defaults are derived from the instance and link names, so they are stable across restarts.
    """
    key = f"{instance}:{link.name}".encode("utf-8", "surrogateescape")
    digest = crc32(key)
    if link.mac is None:
        number = digest << 8 | crc32(key[::-1]) & 0xFF
        mac = ":".join(f"{byte:02x}" for byte in (2, *number.to_bytes(5, "big")))
        link = link.replace(mac=mac)
    if link.kind == VETH and link.host_name is None:
        prefix = "".join(char for char in instance if char.isascii() and char.isalnum())
        link = link.replace(host_name=f"{prefix[:6] or 'jail'}-{digest:08x}")
    return link


def open_netns(pid: int, pidfd: int) -> int:
    """Open the network namespace of a jail process. The caller closes the descriptor.

    Raises:
        KernelError: The process has exited.
    """
    with kernel_errors("open", f"/proc/{pid}/ns/net"):
        fd = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    # Race: if the process has exited, its pid may have been reused before the open.
    if wait_readable(pidfd, 0):
        os.close(fd)
        raise KernelError("open", ESRCH, f"/proc/{pid}/ns/net")
    if os.path.samestat(os.stat("/proc/self/ns/net"), os.fstat(fd)):
        os.close(fd)
        raise AssertionError("a jail with network links must have its own network namespace")
    return fd


class LinkManager:
    """Creates and removes the network links of one jail at a time."""

    def __init__(self, context: ProcessContext, instance: str) -> None:
        """Start no helper yet. `instance` identifies the master, and is stable across restarts."""
        self._context = context
        self._instance = instance
        self._links: tuple[NetworkLink, ...] = ()
        self._helper: CommandRun | None = None
        self._is_killed = False

    def create(
        self, links: Sequence[NetworkLink], netns_fd: int, on_done: Callable[[str], None]
    ) -> None:
        """Create links in the private network namespace of a jail.

        The previous jail's links must have been removed. The caller keeps `netns_fd`.
        `on_done` is called, possibly immediately, with an error message or "". After an error, none
        of the links remain.
        """
        self._links = tuple(with_defaults(link, self._instance) for link in links)
        if links:
            self._start("make", self._links, netns_fd, on_done)
        else:
            on_done("")

    def remove(self, netns_fd: int, on_done: Callable[[str], None]) -> None:
        """Remove the links after the jail has exited.

        The kernel also removes them, but only once nothing refers to the namespace any more.
        `on_done` is called, possibly immediately, with an error message or "".
        """
        links = self._links
        self._links = ()
        remaining = [link for link in links if link.host_name is None or has_link(link.host_name)]
        if remaining:
            self._start("remove", remaining, netns_fd, on_done)
        else:
            on_done("")

    def kill(self) -> None:
        """Send SIGKILL to a running helper; the callback runs even if the helper never exits."""
        if self._helper is not None:
            self._is_killed = self._is_killed or not self._helper.result.timed_out
            self._helper.kill()

    def _start(
        self,
        action: str,
        links: Sequence[NetworkLink],
        netns_fd: int,
        on_done: Callable[[str], None],
    ) -> None:
        assert self._helper is None, "a link helper is already running"
        argv = [*build_command(MODULE), action, ownership_alias(self._instance)]
        argv += map(format_link, links)
        reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        plan = SpawnPlan(
            name=OPTION,
            role=EXEC,
            programs=(os.fsencode(sys.executable),),
            argv=tuple(map(os.fsencode, argv)),
            envp=build_environment(),
            fds=(
                FdSource(0, self._context.null_fd),
                FdSource(1, 2),
                FdSource(2, 2),
                FdSource(NETNS_FD, netns_fd),
                FdSource(RESULT_FD, writer),
            ),
        )

        def on_result(result: CommandResult) -> None:
            self._helper = None
            problem = "" if result.is_abandoned else self._read_result(reader, result.status)
            os.close(reader)
            on_done(self._describe_failure(result) or problem)

        helper = CommandRun(self._context, POLICY, on_result)
        try:
            helper.start(plan, deadline=self._context.loop.now() + HELPER_TIMEOUT)
        except OSError as error:
            os.close(reader)
            on_done(str(error))
        else:
            self._helper = helper
            self._is_killed = False
        finally:
            os.close(writer)

    def _describe_failure(self, result: CommandResult) -> str:
        """Return why the helper could not run to its end, or "" if it did."""
        if self._is_killed:
            text = "the link helper was killed"
        elif result.timed_out:
            text = f"the link helper timed out after {HELPER_TIMEOUT // SECOND} s"
        elif (failure := result.failure) is not None:
            event = StartFailed(OPTION, failure.step, failure.errno, failure.subject, None)
            text = format_log_event(event)
        else:
            return ""
        if result.is_abandoned:
            text += f" and is still running {KILL_TIMEOUT // SECOND} s after SIGKILL"
        return f"{OPTION}: {text}"

    def _read_result(self, reader: int, status: int) -> str:
        """Log the helper's notices and return its error message, or "" on success."""
        try:
            data = os.read(reader, _MAX_RESULT_SIZE)
        except BlockingIOError:
            data = b""  # possible only if a child of the helper holds the pipe open
        for line in data.split(b"\n"):
            match unix.decode_fields(line):
                case ["note", note]:
                    self._context.log_line(note)
                case ["failed", step, link, errno, detail]:
                    reason = detail or os.strerror(int(errno))
                    return f"{OPTION} {link}: cannot {step}: {reason}"
                case ["done"]:
                    return ""
        return f"{OPTION}: the link helper {format_status(status)}"
