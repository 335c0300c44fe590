"""The master's end of the socket to lowsuper-init (PID 1).

Each packet is one struct lowsuper_init_message. The master sends heartbeats, system settings and
the completion of a shutdown. It receives shutdown requests and the wait statuses of reaped orphans.
"""

from __future__ import annotations

import _socket
import os
from errno import EAGAIN, EBADF, ENOTSOCK
from struct import Struct

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.events import Asked
from lowsuper.core.machine import HALT, KINDS, ON_CRASH, Machine
from lowsuper.core.master import BOOTING, ENDED, STOPPING
from lowsuper.core.reexec import find_risk
from lowsuper.core.serialize import to_plain
from lowsuper.core.units import SECOND, Ns
from lowsuper.linux import unix
from lowsuper.linux.loop import READ
from lowsuper.master.shutdown import Ending

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.handover import SavedInit
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.master.early import Early
    from lowsuper.master.process import MasterProcess


VARIABLE = "LOWSUPER_INIT_FD"
MESSAGE = Struct("=iiq")  # struct lowsuper_init_message: op, value, extra
ALIVE, CONFIGURE, WATCHDOG, BUTTON, DOWN, SHELL = range(1, 7)  # enum lowsuper_init_op
PING, REAPED, SHUTDOWN, RESUME, EARLY = range(16, 21)

MILLISECOND = 1_000_000
MOST_REAPED = 1000  # wait statuses to keep; most orphans are not daemons
FEEDS = 4  # keep-alives per watchdog timeout, so that missing a few is harmless

WHO = "lowsuper-init"
TIMER = "(shutdown)"  # no daemon can have this name
UP_TIMER = "(up)"
STEADY: Ns = 30 * SECOND  # a master that runs this long is not in a crash loop
LAST: Ns = 2 * SECOND
"""How long before lowsuper-init's shutdown deadline the master kills remaining daemons."""


class NoInitError(LowsuperError):
    """The master was not started by lowsuper-init."""


def take_channel(environ: dict[str, str] | os._Environ[str]) -> Channel:
    """Open the inherited socket to lowsuper-init and remove its variable from the environment.

    Raises:
        NoInitError: The variable is unset or does not refer to a suitable socket.
    """
    text = environ.pop(VARIABLE, "")
    advice = "only lowsuper-init may run lowsuper boot; use lowsuper FILE to run daemons"
    if not text.isdecimal():
        raise NoInitError(f"boot: {VARIABLE} is unset or invalid: {advice}")
    try:
        channel = _socket.socket(fileno=int(text))
        kind = channel.getsockopt(_socket.SOL_SOCKET, _socket.SO_TYPE)
    except OSError as error:
        if error.errno not in (EBADF, ENOTSOCK):
            raise
        raise NoInitError(f"boot: {VARIABLE}={text} is not a socket: {advice}") from None
    if channel.family != _socket.AF_UNIX or kind != _socket.SOCK_SEQPACKET:
        channel.detach()
        raise NoInitError(f"boot: {VARIABLE}={text} has the wrong socket type: {advice}")
    os.set_inheritable(channel.fileno(), False)
    channel.setblocking(False)
    return Channel(channel)


class Channel:
    """The master's connection to lowsuper-init, used in place of a `FrontChannel`."""

    is_machine = True

    def __init__(self, channel: _socket.socket) -> None:
        """Take ownership of the socket."""
        self._socket = channel
        self.fd = channel.fileno()
        self._kind = 0  # 0 until a shutdown is requested
        self.is_resumed = False  # this master is the first after an emergency shell
        self.early: Early | None = None  # daemons that lowsuper-init has started
        self.failures: list[str] = []  # boot errors already printed on the console
        self._world: MasterProcess | None = None
        self._machine: Machine | None = None
        self._supervisor: Supervisor
        self._is_up = False
        self._is_known = False  # lowsuper-init already has the settings and devices
        self._watchdog: Ns = 0  # watchdog timeout, or 0
        self._ending: Ending | None = None
        self._reaped: dict[int, int] = {}  # recent wait statuses by pid
        self._awaited: dict[int, Callable[[int | None], None]] = {}

    # Re-exec support; see `master.reexec`.

    def find_unfinished(self) -> str:
        """Describe the operation that must finish before a re-exec; empty if there is none."""
        if self._kind:
            return "the system is shutting down"
        return "a daemon's exit status is pending" if self._awaited else ""

    def find_risk(self, took: Ns) -> str:
        """Return an error if a pause of this length could trigger the watchdog, or else ""."""
        return find_risk(took, self._watchdog)

    def hand_over(self) -> SavedInit:
        """Return the state that `resume` needs after a re-exec."""
        from lowsuper.linux.kept import Kept

        return {
            "fd": Kept(self.fd),
            "machine": to_plain(self._machine),
            "is_up": self._is_up,
            "watchdog": self._watchdog,
            "reaped": [*self._reaped.items()],
        }

    @classmethod
    def resume(cls, known: SavedInit) -> Channel:
        """Restore the channel from saved state after a re-exec."""
        from lowsuper.core.serialize import find_classes, to_value
        from lowsuper.master.resume import MODULES

        channel = _socket.socket(fileno=known["fd"])
        channel.setblocking(False)
        made = cls(channel)
        made._machine = to_value(known["machine"], find_classes(MODULES))
        made._is_up, made._is_known = bool(known["is_up"]), True
        made._reaped, made._watchdog = dict(known["reaped"]), known["watchdog"]
        return made

    @property
    def is_stopping(self) -> bool:
        """Whether a system shutdown has been requested."""
        return bool(self._kind)

    def send(self, op: int, value: int = 0, extra: int = 0, fd: int = -1) -> None:
        """Send a message to lowsuper-init, optionally with a copy of descriptor `fd`.

        Errors are ignored, because the master does not outlive PID 1.
        """
        passed = unix.pack_fds([fd]) if fd >= 0 else []
        try:
            self._socket.sendmsg([MESSAGE.pack(op, value, extra)], passed)
        except OSError:
            return

    # Interface shared with `FrontChannel`; see `cli`.

    def rename(self, name: str) -> bool:
        """Decline to rename the instance, because a system has only one boot master."""
        return False

    def adapt(self, spec: MasterSpec) -> MasterSpec:
        """Validate a configuration for `lowsuper boot` and disable daemonizing.

        Raises:
            LowsuperError: The configuration specifies a jail.
        """
        if spec.jail is not None:
            raise LowsuperError(
                "boot: the boot master cannot run in a jail; run a jailed lowsuper FILE "
                "as a daemon instead"
            )
        machine = spec.machine or Machine()
        if self._machine is None:
            self._machine = machine
        elif self._machine != machine and self._world is not None:
            self._world.say_line("changes to [machine] take effect at the next boot")
        return spec.replace(daemonize=None, daemonize2=None)

    def begin_jailed(self) -> None:
        """Fail, because the boot master never runs in a jail."""
        raise AssertionError("the boot master cannot run in a jail")

    def relay(self, _words: list[str]) -> None:
        """Fail, because the boot master has no jail to relay messages from."""
        raise AssertionError("the boot master cannot run in a jail")

    def attach(self, world: MasterProcess, supervisor: Supervisor, _jail_fd: int = -1) -> None:
        """Register with the master's event loop and send the system settings to lowsuper-init."""
        self._world, self._supervisor = world, supervisor
        world.observer, world.runs.smart.exit_source, world.partner = self._look, self, self
        world.loop.watch(self.fd, READ, self.take, orders=True)
        if self.failures and (supervisor.spec.logto or supervisor.spec.logto2):
            # Repeat the errors: the log file was not open earlier, and there may be no console.
            for line in self.failures:
                world.say_line(line)
        if not self._is_up:
            world.loop.set_timer(UP_TIMER, Ns(world.loop.now() + STEADY), self._be_up)
        if self._is_known:
            return
        machine = self._machine or Machine()
        if machine.on_crash is not None or machine.shutdown_timeout is not None:
            crash = -1 if machine.on_crash is None else ON_CRASH.index(machine.on_crash)
            self.send(CONFIGURE, crash, (machine.shutdown_timeout or 0) // MILLISECOND)
        try:
            self._hand_over(machine)
        except OSError as error:
            world.say_line(str(error))

    def _hand_over(self, machine: Machine) -> None:
        """Pass the power button and watchdog descriptors to lowsuper-init."""
        from lowsuper.init.devices import open_buttons, open_watchdog

        for fd in open_buttons() if machine.power_button in KINDS else ():
            self.send(BUTTON, KINDS[machine.power_button], fd=fd)
            os.close(fd)
        if machine.watchdog is not None:
            fd, timeout = open_watchdog(machine.watchdog)
            self._watchdog = timeout
            interval = timeout // FEEDS // MILLISECOND
            # lowsuper-init queries the device, as an earlier master may have set another timeout.
            self.send(WATCHDOG, interval, machine.watchdog // SECOND, fd)
            if fd >= 0:
                os.close(fd)

    def _look(self) -> None:
        """Advance a shutdown in progress, and detect the completion of startup."""
        if self._ending is not None:
            self._ending.look()
        if not self._is_up and self._supervisor.master.phase not in (BOOTING, STOPPING, ENDED):
            self._be_up()

    def _be_up(self) -> None:
        """Report once to lowsuper-init that startup is complete, even if a daemon is not ready."""
        if not self._is_up and self._world is not None:
            self._is_up = True
            self._world.loop.cancel_timer(UP_TIMER)
            self.send(ALIVE)

    def take(self) -> None:
        """Process all pending messages from lowsuper-init."""
        while True:
            try:
                packet = self._socket.recv(MESSAGE.size)
            except OSError as error:
                if error.errno == EAGAIN:
                    return
                packet = b""
            if len(packet) != MESSAGE.size:
                self._lose()
                return
            self._hear(*MESSAGE.unpack(packet))

    def _hear(self, op: int, value: int, extra: int) -> None:
        if op == PING:
            self.send(ALIVE, value)
        elif op == REAPED:
            self._take_status(value, extra)
        elif op == SHUTDOWN:
            self._shut_down(value, extra * MILLISECOND)
        elif op == RESUME:
            self.is_resumed = True
        elif op == EARLY:
            from lowsuper.master.early import Early

            self.early = Early(value)

    # Exit statuses of adopted daemons; implements `ExitStatusSource`.

    def await_status(self, pid: int, patience: Ns, tell: Callable[[int | None], None]) -> None:
        """Call back with an exited process's wait status, or with None after `timeout`."""
        if pid in self._reaped:
            tell(self._reaped.pop(pid))
            return
        assert self._world is not None, "the channel must be attached to a master"
        loop = self._world.loop
        self._awaited[pid] = tell
        loop.set_timer(
            f"(reaped {pid})", Ns(loop.now() + patience), lambda: self._answer(pid, None)
        )

    def forget(self, pid: int) -> None:
        """Discard any wait status saved for an earlier process with this pid."""
        self._reaped.pop(pid, None)

    def _take_status(self, pid: int, status: int) -> None:
        """Deliver or save a wait status, which may arrive before the pidfd reports the exit."""
        if pid in self._awaited:
            self._answer(pid, status)
            return
        self._reaped.pop(pid, None)
        self._reaped[pid] = status
        if len(self._reaped) > MOST_REAPED:
            del self._reaped[next(iter(self._reaped))]

    def _answer(self, pid: int, status: int | None) -> None:
        tell = self._awaited.pop(pid, None)
        if tell is not None and self._world is not None:
            self._world.loop.cancel_timer(f"(reaped {pid})")
            tell(status)

    def _shut_down(self, kind: int, left: Ns) -> None:
        """Stop all daemons, including smart daemons, before lowsuper-init's deadline."""
        is_first, self._kind = not self._kind, kind
        world = self._world
        if world is None:
            return  # no daemons have been started yet
        now = world.loop.now()
        world.loop.set_timer(TIMER, Ns(now + left - min(LAST, left // 4)), self._kill)
        if not is_first:
            return
        word = next((name for name, number in KINDS.items() if number == kind), str(kind))
        world.say_line(f"{WHO}: {word}: stopping all daemons")
        self._ending = Ending(world.loop, self._supervisor, f"{WHO}: {word}")

    def _kill(self) -> None:
        self._supervisor.post(Asked("kill", (), f"{WHO}: shutdown timed out"))

    def _lose(self) -> None:
        """Shut down after lowsuper-init has exited, which is possible only in tests."""
        if self._world is None:
            self._kind = self._kind or HALT
            return
        self._world.loop.unwatch(self.fd)
        self._supervisor.post(Asked("shutdown", (), f"{WHO} exited"))

    def finish(self) -> None:
        """Save the random seed and notify lowsuper-init, if the master stopped for a shutdown."""
        if self._machine is not None and self._machine.random_seed and self._kind:
            self._save_seed(self._machine.random_seed)
        self._world = None
        self.take()  # a shutdown request may still be unread
        if self._kind:
            self.send(DOWN, self._kind)

    def close(self) -> None:
        """Close the channel."""
        self._socket.close()

    def _save_seed(self, path: str) -> None:
        from lowsuper.init.clock import save_seed

        try:
            save_seed(path)
        except KernelError as error:
            os.write(2, f"lowsuper: {error}\n".encode("utf-8", "backslashreplace"))
