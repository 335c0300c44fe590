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
from errno import ESRCH
from time import monotonic_ns
from zlib import crc32

from lowsuper.config.network import VETH, format_link
from lowsuper.core.errors import KernelError
from lowsuper.core.events import Exited, SpawnFailed
from lowsuper.core.messages import format_note, format_status
from lowsuper.core.notes import DaemonNotStarted
from lowsuper.core.units import SECOND, Ns
from lowsuper.linux import proc, unix
from lowsuper.network.namespace import has_link
from lowsuper.process.life import Life
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan
from lowsuper.process.spawn import wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Protocol

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.values import Link
    from lowsuper.linux.loop import Loop
    from lowsuper.process.spawn import Spawner

    class Owner(Protocol):
        """The services that `LinkManager` needs from the process that owns the jail."""

        def say_line(self, line: str) -> None:
            """Log a line of text."""

        def put_over(self, life: Life) -> None:
            """Release a run's resources after this event loop iteration."""


MODULE = "lowsuper.network.link_helper"
OPTION = "namespace-net-link"
PREFIX = "lowsuper:"  # prefix of the ownership alias
DEADLINE = Ns(15 * SECOND)
STUCK = Ns(5 * SECOND)  # a helper that survives SIGKILL this long is stuck in a system call
TIMER = "(network)"  # no daemon can have this name
NETNS_FD, RESULT_FD = 3, 4
_LARGEST = 1 << 16


def name_owner(instance: str) -> str:
    """Return the alias that marks this process's links: instance, pid, start time, namespace."""
    start = proc.stat().starttime
    namespace = os.stat("/proc/self/ns/pid").st_ino
    return f"{PREFIX}{instance}:{os.getpid()}.{start}.{namespace}"


def complete(link: Link, instance: str) -> Link:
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
        plain = "".join(char for char in instance if char.isascii() and char.isalnum())
        link = link.replace(host_name=f"{plain[:6] or 'jail'}-{digest:08x}")
    return link


def open_netns(pid: int, pidfd: int) -> int:
    """Open the network namespace of a jail process. The caller closes the descriptor.

    Raises:
        KernelError: The process has exited.
    """
    try:
        fd = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise KernelError("open", error.errno or 0, f"/proc/{pid}/ns/net") from None
    # Race: if the process has exited, its pid may have been reused before the open.
    if wait_readable(pidfd, 0):
        os.close(fd)
        raise KernelError("open", ESRCH, f"/proc/{pid}/ns/net")
    own, its = os.stat("/proc/self/ns/net"), os.fstat(fd)
    if (own.st_dev, own.st_ino) == (its.st_dev, its.st_ino):
        os.close(fd)
        raise AssertionError("a jail with links must have its own network namespace")
    return fd


class Wiring:
    """Creates and removes the network links of one jail at a time."""

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        owner: Owner,
        *,
        instance: str,
        null_fd: int,
    ) -> None:
        """Initialize the manager without starting a helper.

        `children` is this process's table of exit callbacks by pid. `instance` identifies the
        lowsuper instance and must be stable across restarts.
        """
        self._loop, self._spawner, self._children = loop, spawner, children
        self._owner, self._instance, self._null_fd = owner, instance, null_fd
        self._links: tuple[Link, ...] = ()
        self._life: Life | None = None
        self._reader = -1
        self._problem = ""  # error detected before the helper exited
        self._done: Callable[[str], None] = _nobody

    def make(
        self, links: Sequence[Link], pid: int, pidfd: int, done: Callable[[str], None]
    ) -> None:
        """Create links in the private network namespace of a jail process.

        The previous jail's links must have been removed. The caller keeps ownership of `pidfd`.
        `on_done` is called, possibly immediately, with an error message or "". After an error, none
        of the links remain.
        """
        self._links = tuple(complete(link, self._instance) for link in links)
        try:
            netns_fd = open_netns(pid, pidfd)
        except KernelError as error:
            done(str(error))
            return
        try:
            self._start("make", self._links, netns_fd, done)
        finally:
            os.close(netns_fd)

    def remove(self, done: Callable[[str], None]) -> None:
        """Remove the host ends of the links after the jail has exited.

        The kernel also removes them, but asynchronously, so they could conflict with a new jail.
        `on_done` is called, possibly immediately, with an error message or "".
        """
        links, self._links = self._links, ()
        left = [link for link in links if link.host_name is not None and has_link(link.host_name)]
        if left:
            self._start("remove", left, self._null_fd, done)
        else:
            done("")

    def kill(self) -> None:
        """Send SIGKILL to a running helper; the callback runs even if the helper never exits."""
        self._kill("was killed")

    def _kill(self, why: str) -> None:
        if self._life is None:
            return
        self._problem = self._problem or f"the link helper {why}"
        self._life.kill()
        self._loop.set_timer(TIMER, Ns(monotonic_ns() + STUCK), self._give_up)

    def _give_up(self) -> None:
        """Stop waiting for a helper that has survived SIGKILL."""
        self._problem += f" and is still running {STUCK // SECOND} s after SIGKILL"
        if self._life is not None:
            self._children[self._life.pid] = lambda: None  # only reap it
        self._end("")

    def _start(
        self, deed: str, links: Sequence[Link], netns_fd: int, done: Callable[[str], None]
    ) -> None:
        assert self._life is None, "a link helper is already running"
        words = [sys.executable, "-I", "-m", MODULE, deed, name_owner(self._instance)]
        words += map(format_link, links)
        self._reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        plan = SpawnPlan(
            name=OPTION,
            role=EXEC,
            programs=(os.fsencode(sys.executable),),
            argv=tuple(map(os.fsencode, words)),
            envp=(),
            fds=(
                FdSource(0, self._null_fd),
                FdSource(1, 2),
                FdSource(2, 2),
                FdSource(NETNS_FD, netns_fd),
                FdSource(RESULT_FD, writer),
            ),
        )
        self._done, self._problem = done, ""
        try:
            child = self._spawner.spawn(plan)
        except OSError as error:
            os.close(self._reader)
            done(str(error))
            return
        finally:
            os.close(writer)
        life = Life(
            self._loop, 1, plan, child=child, leaf=None, rung="", post=lambda e: self._post(life, e)
        )
        self._life = life
        self._children[child.pid] = life.on_exit
        deadline = Ns(monotonic_ns() + DEADLINE)
        why = f"timed out after {DEADLINE // SECOND} s"
        self._loop.set_timer(TIMER, deadline, lambda: self._kill(why))

    def _post(self, life: Life, event: DaemonEvent) -> None:
        if self._life is not life:
            return  # this helper was abandoned
        match event:
            case SpawnFailed():
                note = DaemonNotStarted(OPTION, event.step, event.errno, event.subject, None)
                self._problem = self._problem or format_note(note)
            case Exited(status=status):
                self._end(self._read_result(status or 0))
            case _:
                pass  # still running

    def _read_result(self, status: int) -> str:
        """Log the helper's notices and return its error message, or "" on success."""
        try:
            data = os.read(self._reader, _LARGEST)
        except BlockingIOError:
            data = b""  # possible only if a child of the helper holds the pipe open
        for line in data.split(b"\n"):
            match unix.decode_fields(line):
                case ["note", note]:
                    self._owner.say_line(note)
                case ["failed", step, link, errno, words]:
                    reason = words or os.strerror(int(errno))
                    return f"{OPTION} {link}: cannot {step}: {reason}"
                case ["done"]:
                    return ""
        return f"{OPTION}: the link helper {format_status(status)}"

    def _end(self, problem: str) -> None:
        self._loop.cancel_timer(TIMER)
        os.close(self._reader)
        life, self._life = self._life, None
        if life is not None:
            self._owner.put_over(life)
        done, self._done = self._done, _nobody
        done(f"{OPTION}: {self._problem}" if self._problem else problem)


def _nobody(_problem: str) -> None:
    raise AssertionError("no link helper is running")
