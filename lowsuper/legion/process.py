"""Starts the legion agent from the master and exchanges messages with it."""

from __future__ import annotations

import _socket
import os
import sys
from errno import EAGAIN, EPIPE
from zlib import crc32

from lowsuper.core.errors import KernelError
from lowsuper.core.events import ExecOk, Exited, SpawnFailed
from lowsuper.core.notes import DaemonNotStarted
from lowsuper.legion import messages
from lowsuper.legion.start import CHANNEL_FD, MEMORY_FD, ORDERS_FD, encode_orders
from lowsuper.linux import native, passwd
from lowsuper.linux.loop import READ
from lowsuper.process.life import Life
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan
from lowsuper.process.spawn import Child
from lowsuper.process.user import resolve_identity

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Protocol

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedAgent
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.record import Record
    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop
    from lowsuper.process.spawn import Spawner

    class Owner(Protocol):
        """The master services that `AgentProcess` uses."""

        def say(self, note: Note) -> None:
            """Log an event."""

        def say_line(self, line: str) -> None:
            """Log a line of text."""

        def put_over(self, life: Life) -> None:
            """Release a run's resources after this event loop iteration."""

        def open_memory(self) -> int:
            """Open the promise file, or return -1 if it is unavailable. The caller closes it."""


MODULE = "lowsuper.legion.agent"
NAME = "legion agent"
FREE_UIDS = range(61184, 65520)  # the range that systemd uses for DynamicUser=
AT_ONCE = 16  # messages per loop iteration, so that the agent cannot starve the master


class AgentProcess:
    """The master's handle on the legion agent process and its socket."""

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        owner: Owner,
        null_fd: int,
    ) -> None:
        """Initialize the handle; `children` is the master's table of exit callbacks by pid."""
        self._loop, self._spawner, self._children = loop, spawner, children
        self._owner, self._null_fd = owner, null_fd
        self._life: Life | None = None
        self._wanted: tuple[str | None, str] | None = None  # cache key for `_user`
        self._user = 0, 0
        self._channel: _socket.socket | None = None
        self.has_begun = False  # exec succeeded
        self._is_understood = True
        self._take: Callable[[Record], None]
        self._ended: Callable[[int], None]

    @property
    def is_there(self) -> bool:
        """Whether an agent process exists."""
        return self._life is not None

    def start(
        self,
        spec: MasterSpec,
        patience: Mapping[str, Ns],
        take: Callable[[Record], None],
        ended: Callable[[int], None],
    ) -> None:
        """Start the agent.

        Args:
            spec: Master configuration.
            stop_timeouts: Longest daemon stop timeout, by legion name.
            on_message: Called with each message from the agent.
            on_exit: Called with the wait status, after the last message.

        Raises:
            OSError: The process cannot be spawned.
            PlanError: The configured user does not exist.
        """
        self._take, self._ended = take, ended
        self.has_begun, self._is_understood = False, True
        life = self._life = self._spawn(spec, patience)
        self._children[life.pid] = life.on_exit

    def hand_over(self) -> SavedAgent | None:
        """Return the state that `resume` needs after a re-exec, or None if no agent is running."""
        from lowsuper.linux.kept import Kept

        if self._life is None:
            return None
        channel = -1 if self._channel is None else self._channel.fileno()
        return {"life": self._life.hand_over(), "channel": Kept(channel)}

    def resume(
        self,
        known: SavedAgent,
        take: Callable[[Record], None],
        ended: Callable[[int], None],
        *,
        is_understood: bool,
    ) -> None:
        """Reconnect to the running agent after a re-exec.

        The callbacks are the same as for `start`. If `is_compatible` is false, the agent's messages
        are discarded.
        """
        self._take, self._ended = take, ended
        self.has_begun, self._is_understood = True, is_understood
        plan = SpawnPlan(name=NAME, role=EXEC, programs=(), argv=(), envp=(), fds=())
        child = Child(*known["life"]["child"])
        life = Life(self._loop, 1, plan, child=child, leaf=None, rung="", post=self._on_life)
        life.resume(known["life"])
        self._life, self._children[life.pid] = life, life.on_exit
        if known["channel"] >= 0:
            self._channel = _socket.socket(fileno=known["channel"])
            self._channel.setblocking(False)
            self._loop.watch(known["channel"], READ, self._on_channel)

    def _spawn(self, spec: MasterSpec, patience: Mapping[str, Ns]) -> Life:
        wanted = spec.legion_user, spec.name
        if wanted != self._wanted:  # cached, because a user lookup may need the network
            self._user, self._wanted = find_agent_user(spec), wanted
        uid, gid = self._user
        orders = encode_orders(
            spec.legions,
            patience,
            name=os.uname().nodename,
            pid=os.getpid(),
            uid=uid,
            gid=gid,
        )
        orders_fd = make_sealed(orders)
        memory_fd = self._owner.open_memory()
        kind = _socket.SOCK_SEQPACKET | _socket.SOCK_CLOEXEC | _socket.SOCK_NONBLOCK
        ours, theirs = _socket.socketpair(_socket.AF_UNIX, kind)
        fds = [
            FdSource(0, self._null_fd),
            FdSource(1, 2),
            FdSource(2, 2),
            FdSource(CHANNEL_FD, theirs.fileno()),
            FdSource(ORDERS_FD, orders_fd),
        ]
        if memory_fd >= 0:
            fds.append(FdSource(MEMORY_FD, memory_fd))
        plan = SpawnPlan(
            name=NAME,
            role=EXEC,
            programs=(os.fsencode(sys.executable),),
            argv=tuple(map(os.fsencode, (sys.executable, "-I", "-m", MODULE))),
            envp=(),
            fds=tuple(fds),
        )
        try:
            child = self._spawner.spawn(plan)
        except OSError:
            ours.close()
            raise
        finally:
            theirs.close()
            os.close(orders_fd)
            if memory_fd >= 0:
                os.close(memory_fd)
        self._channel = ours
        self._loop.watch(ours.fileno(), READ, self._on_channel)
        return Life(self._loop, 1, plan, child=child, leaf=None, rung="", post=self._on_life)

    def _on_life(self, event: DaemonEvent) -> None:
        match event:
            case SpawnFailed():
                self._owner.say(
                    DaemonNotStarted(NAME, event.step, event.errno, event.subject, None)
                )
            case ExecOk():
                self.has_begun = True
            case Exited(status=status):
                while self._channel is not None and self._hear_one():
                    pass
                self.close_channel()
                life, self._life = self._life, None
                assert life is not None, "the agent must have been started"
                self._owner.put_over(life)
                self._ended(status or 0)
            case _:
                pass

    def kill(self) -> None:
        """Send SIGKILL to the agent if it is running."""
        if self._life is not None:
            self._life.kill()

    def send(self, message: messages.Busy | messages.HookFailed | messages.Quit) -> None:
        """Send a message to the agent if it is connected."""
        if self._channel is None:
            return
        try:
            self._channel.send(messages.encode(message))
        except OSError as error:
            # A stuck agent soon loses its lease, and the pidfd reports a dead one.
            if error.errno not in (EAGAIN, EPIPE):
                self._owner.say_line(f"{NAME}: cannot send message: {error.strerror}")

    def close_channel(self) -> None:
        """Close the socket to the agent."""
        channel, self._channel = self._channel, None
        if channel is not None:
            self._loop.unwatch(channel.fileno())
            channel.close()

    def _on_channel(self) -> None:
        for _ in range(AT_ONCE):
            if self._channel is None or not self._hear_one():
                break

    def _hear_one(self) -> bool:
        """Receive and dispatch one message; return False if none is available."""
        assert self._channel is not None, "the channel must be open"
        try:
            data = self._channel.recv(messages.MESSAGE_MAX)
        except BlockingIOError:
            return False
        except OSError as error:
            self._owner.say_line(f"{NAME}: cannot receive message: {error.strerror}")
            data = b""
        if not data:
            self.close_channel()
            return False
        if not self._is_understood:
            return True
        try:
            message = messages.decode(data, messages.FROM_AGENT)
        except ValueError as error:
            self._owner.say_line(f"{NAME}: ignoring invalid message: {error}")
        else:
            self._take(message)
        return True


def find_agent_user(spec: MasterSpec) -> tuple[int, int]:
    """Return the agent's UID and GID: those of `legion-user`, or else an unused ID.

    An unprivileged master returns its own IDs.

    Raises:
        PlanError: The configured user does not exist.
    """
    if os.geteuid() != 0:
        return os.geteuid(), os.getegid()
    if spec.legion_user is not None:
        origin = next(each for each in reversed(spec.origins) if each.key == "legion-user")
        identity = resolve_identity(spec.legion_user, None, origin)
        assert identity is not None
        return identity.uid, identity.gid
    first = crc32(spec.name.encode("utf-8", "surrogateescape"))
    for step in range(len(FREE_UIDS)):
        uid = FREE_UIDS[(first + step) % len(FREE_UIDS)]
        if passwd.find_user_by_number(uid) is None:
            return uid, uid
    raise KernelError("getpwuid", EAGAIN, "", "no free UID from 61184 to 65519; set legion-user")


def make_sealed(data: bytes) -> int:
    """Return a sealed (immutable) memfd containing `data`. The caller closes it."""
    fd = native.memfd_create("lowsuper-legion", sealable=True)
    os.write(fd, data)
    os.lseek(fd, 0, os.SEEK_SET)
    native.seal(fd)
    return fd
