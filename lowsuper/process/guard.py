"""The guard: a process that cleans up after a killed master and enforces kill deadlines.

The master starts it before the first daemon with a cgroup kill domain and controls it over a
socket.
"""

# When uWSGI's master is killed, the children of its daemons survive.

from __future__ import annotations

import os
import select
from errno import EAGAIN, ECONNRESET

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.record import Record
from lowsuper.linux.files import closing_fd, kernel_errors
from lowsuper.linux.native import ffi, lib, poll_fd
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan
from lowsuper.process.spawn import ChannelClosed, pack, wait_readable
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.process.spawn import ChildProcess, Spawner

_SIZE = ffi.sizeof("struct lowsuper_guard_msg")
_passed_fd = ffi.new("int32_t *")
_CLOSED = ChannelClosed()
_NAME_MAX = 255
MAX_DOMAINS = lib.LOWSUPER_GUARD_DOMAINS_MAX
TIMEOUT_MS = 1000  # for the guard to read or acknowledge a request
_DEADLINE_XATTR = "trusted.lowsuper.until"  # LOWSUPER_GUARD_XATTR


class GuardReady(Record):
    """The guard has started monitoring the master."""


class GuardFull(Record):
    """The guard rejected a kill domain because it is at capacity."""

    id: int


class GuardAdded(Record):
    """The guard has registered a kill domain with the requested settings."""

    id: int


class KillDeadlineExpired(Record):
    """The guard killed and unregistered a domain whose deadline expired."""

    id: int


class GuardProcess:
    """Handle to the process that kills daemons and removes cgroups when the master dies.

    The guard kills everything in dumb/ and the domains added without `survives`, removes the empty
    cgroups and exits. A domain is also killed when its deadline expires, even while the master
    runs. A surviving domain with a deadline keeps the guard running.
    """

    __slots__ = ("_message", "channel_fd", "pid", "pidfd")

    def __init__(self, child: ChildProcess) -> None:
        """Take ownership of the child's pidfd and channel."""
        self.pid = child.pid
        self.pidfd = child.pidfd
        self.channel_fd = child.channel_fd
        self._message = ffi.new("struct lowsuper_guard_msg *")

    def wait_ready(self, timeout_ms: int = 5000) -> bool:
        """Wait until the guard monitors the master; return False if it times out or dies.

        Daemons that rely on the guard must not be started earlier.
        """
        return wait_readable(self.channel_fd, timeout_ms) and isinstance(self.receive(), GuardReady)

    def receive(
        self,
    ) -> GuardReady | GuardFull | GuardAdded | KillDeadlineExpired | ChannelClosed | None:
        """Return the guard's next message, or None if none is pending."""
        message = self._message
        size = lib.lowsuper_receive(self.channel_fd, message, _SIZE, _passed_fd)
        if size == -EAGAIN:
            return None
        if size in (0, -ECONNRESET):
            return _CLOSED
        if size < 0:
            raise KernelError("recvmsg", -size, "guard")
        match message.op:
            case lib.LOWSUPER_GUARD_READY:
                return GuardReady()
            case lib.LOWSUPER_GUARD_FULL:
                return GuardFull(message.id)
            case lib.LOWSUPER_GUARD_GUARDED:
                return GuardAdded(message.id)
            case lib.LOWSUPER_GUARD_EXPIRED:
                return KillDeadlineExpired(message.id)
        raise AssertionError(f"unexpected guard message {message.op}")

    def add(
        self,
        domain: int,
        kill_fd: int,
        *,
        survives: bool = False,
        deadline: Ns = 0,
        published: bool = False,
        acknowledge: bool = False,
    ) -> None:
        """Register a kill domain, in addition to the cgroups in dumb/.

        Args:
            domain: An ID chosen by the caller. Replaces any domain with the same ID.
            kill_fd: The domain's cgroup.kill, open for writing. The caller keeps ownership.
            survives: Do not kill the domain when the master dies.
            deadline: CLOCK_BOOTTIME at which the domain is killed unless renewed, or 0 for never.
            published: `publish_deadline` has stored the deadline, so a later master can extend it.
            acknowledge: Request a GuardAdded reply. GuardFull is sent regardless.

        Raises:
            KernelError: The guard is dead or is not reading requests.
        """
        flags = _flags(survives, published, acknowledge)
        self._send(lib.LOWSUPER_GUARD_ADD, domain, flags, deadline, kill_fd)

    def renew(
        self,
        domain: int,
        *,
        survives: bool = False,
        deadline: Ns = 0,
        published: bool = False,
        acknowledge: bool = False,
    ) -> None:
        """Update the deadline and flags of a registered domain; see `add`."""
        flags = _flags(survives, published, acknowledge)
        self._send(lib.LOWSUPER_GUARD_RENEW, domain, flags, deadline)

    def drop(self, domain: int) -> None:
        """Unregister a domain without killing it. An unknown ID is ignored."""
        self._send(lib.LOWSUPER_GUARD_DROP, domain)

    def remove_leaf(self, name: str) -> bool:
        """Request the removal of an empty cgroup in dumb/, without waiting for the guard.

        Returns:
            False if the request was not sent, for example because the guard is busy or dead.
        """
        encoded = os.fsencode(name)
        if len(encoded) > _NAME_MAX:
            return False
        self._message.op = lib.LOWSUPER_GUARD_REMOVE
        packet = bytes(ffi.buffer(self._message)) + encoded
        return not lib.lowsuper_send(self.channel_fd, packet, len(packet), -1)

    def disable_controllers(self) -> None:
        """Make the guard disable the unused cgroup controllers, and wait briefly for that."""
        self._send(lib.LOWSUPER_GUARD_DISABLE, 0)
        self.wait_ready()

    def quit(self) -> None:
        """Make the guard exit immediately without killing anything."""
        self._send(lib.LOWSUPER_GUARD_QUIT, 0)

    def close(self) -> None:
        """Close the descriptors; the guard keeps monitoring the master."""
        os.close(self.pidfd)
        os.close(self.channel_fd)

    def _send(self, op: int, domain: int, flags: int = 0, deadline: Ns = 0, fd: int = -1) -> None:
        message = self._message
        message.op = op
        message.id = domain
        message.deadline_ns = deadline
        message.flags = flags
        result = lib.lowsuper_send(self.channel_fd, message, _SIZE, fd)
        if result == -EAGAIN and poll_fd(self.channel_fd, select.POLLOUT, TIMEOUT_MS):
            # A burst of requests had filled the socket buffer.
            result = lib.lowsuper_send(self.channel_fd, message, _SIZE, fd)
        if result:
            raise KernelError("sendmsg", -result, "guard")


def _flags(survives: bool, published: bool, acknowledge: bool) -> int:
    return (
        (lib.LOWSUPER_GUARD_SURVIVES if survives else 0)
        | (lib.LOWSUPER_GUARD_HAS_XATTR if published else 0)
        | (lib.LOWSUPER_GUARD_WANTS_ACK if acknowledge else 0)
    )


def publish_deadline(kill_fd: int, deadline: Ns) -> bool:
    """Store a deadline in an extended attribute, where earlier masters' guards read it.

    Call this before sending the deadline to the current guard. See xattr(7).

    Args:
        kill_fd: The cgroup.kill of a domain that outlives the master; must not be O_PATH.
        deadline: See `GuardProcess.add`.

    Returns:
        False on failure (EPERM without root). Earlier guards then enforce the old deadline, which
        is safe.
    """
    try:
        os.setxattr(kill_fd, _DEADLINE_XATTR, b"%d" % max(0, deadline))
    except OSError:
        return False
    return True


def start_guard(spawner: Spawner, instance_fd: int, parent_fd: int, name: str) -> GuardProcess:
    """Start the guard for this master. The caller keeps ownership of all descriptors.

    Args:
        spawner: The master's spawner.
        instance_fd: The instance's cgroup, which contains `dumb` and `smart`; may be O_PATH.
        parent_fd: Its parent directory, needed to remove it.
        name: The name of the instance's cgroup in that directory.

    Raises:
        KernelError: dumb/cgroup.kill (Linux 5.14) cannot be opened, or the spawn failed.
    """
    with kernel_errors("open", f"{name}/dumb/cgroup.kill"):
        kill_fd = os.open("dumb/cgroup.kill", os.O_WRONLY | os.O_CLOEXEC, dir_fd=instance_fd)
    plan = SpawnPlan(
        name="guard",
        role=EXEC,
        programs=(os.fsencode(name),),
        argv=(),
        envp=(),
        fds=(FdSource(0, instance_fd), FdSource(0, kill_fd), FdSource(0, parent_fd)),
    )
    with closing_fd(kill_fd):
        child = spawner.start_role(lib.LOWSUPER_ROLE_GUARD, pack(plan), name)
    os.close(child.error_fd)
    return GuardProcess(child)
