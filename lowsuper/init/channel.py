"""The master's end of the channel to lowsuper-init, the process 1 that has started it.

Packets of one struct lowsuper_init_message each: see csrc/spawn.h and csrc/init.c. The master says
that it lives, when everything is down, and what the machine is configured to do; it is told of a
shutdown and of the orphans that were reaped.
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
MOST_REAPED = 1000  # orphans, of which few are daemons
FEEDS = 4  # of a watchdog, in its time: the master may miss some

WHO = "lowsuper-init"
TIMER = "(shutdown)"  # no daemon can have this name
UP_TIMER = "(up)"
STEADY: Ns = 30 * SECOND  # a master that lives so long is no crashing one
LAST: Ns = 2 * SECOND
"""How long before lowsuper-init goes on alone the master kills what has not ended."""


class NoInitError(LowsuperError):
    """Nobody is there who could be process 1 for us."""


def take_channel(environ: dict[str, str] | os._Environ[str]) -> Channel:
    """Return the channel, and take it out of the environment: no daemon ever sees it.

    Raises:
        NoInitError: there is none.
    """
    text = environ.pop(VARIABLE, "")
    advice = "lowsuper boot is what lowsuper-init runs; use lowsuper FILE for the daemons of a file"
    if not text.isdecimal():
        raise NoInitError(f"boot: there is no {VARIABLE}: {advice}")
    try:
        channel = _socket.socket(fileno=int(text))
        kind = channel.getsockopt(_socket.SOL_SOCKET, _socket.SO_TYPE)
    except OSError as error:
        if error.errno not in (EBADF, ENOTSOCK):
            raise
        raise NoInitError(f"boot: {VARIABLE}={text} is no socket: {advice}") from None
    if channel.family != _socket.AF_UNIX or kind != _socket.SOCK_SEQPACKET:
        channel.detach()
        raise NoInitError(f"boot: {VARIABLE}={text} is another socket: {advice}")
    os.set_inheritable(channel.fileno(), False)
    channel.setblocking(False)
    return Channel(channel)


class Channel:
    """Has the place of `run.master.Teller` for a master that lowsuper-init has started."""

    is_machine = True

    def __init__(self, channel: _socket.socket) -> None:
        """Say nothing yet; the socket is ours from now on."""
        self._socket = channel
        self.fd = channel.fileno()
        self._kind = 0  # of the shutdown; 0: none was asked for
        self.is_resumed = False  # this master is the first after an emergency shell
        self.early: Early | None = None  # daemons that lowsuper-init has started
        self.failures: list[str] = []  # of this boot, which the console has been told
        self._world: MasterProcess | None = None
        self._machine: Machine | None = None
        self._supervisor: Supervisor
        self._is_up = False
        self._is_known = False  # lowsuper-init has the devices already
        self._watchdog: Ns = 0  # its time; 0: there is none
        self._ending: Ending | None = None
        self._reaped: dict[int, int] = {}  # raw wait statuses by pid, the last ones
        self._awaited: dict[int, Callable[[int | None], None]] = {}

    # Another program takes the place of the master: see `master.reexec`.

    def find_unfinished(self) -> str:
        """Return what has to come to its end first, in words; "": nothing."""
        if self._kind:
            return "the machine is to end"
        return "the end of a daemon is being told" if self._awaited else ""

    def find_risk(self, took: Ns) -> str:
        """Return why a master may not be silent for so long; "": it may."""
        return find_risk(took, self._watchdog)

    def hand_over(self) -> SavedInit:
        """Return what `resume` needs in the program that the master becomes."""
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
        """Return the channel of the program before this one."""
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
        """Whether the machine is to end."""
        return bool(self._kind)

    def send(self, op: int, value: int = 0, extra: int = 0, fd: int = -1) -> None:
        """Tell lowsuper-init something, with a descriptor that stays ours.

        If it is dead, so are we in a moment.
        """
        passed = unix.pack_fds([fd]) if fd >= 0 else []
        try:
            self._socket.sendmsg([MESSAGE.pack(op, value, extra)], passed)
        except OSError:
            return

    # What a master asks of those that it tells: see `cli`.

    def rename(self, name: str) -> bool:
        """There is only one master of a machine."""
        return False

    def adapt(self, spec: MasterSpec) -> MasterSpec:
        """Return a configuration as it is to be for the master of a machine.

        Raises:
            LowsuperError: it cannot be that of one.
        """
        if spec.jail is not None:
            raise LowsuperError(
                "boot: the master of a machine lives in no jail; let a daemon be: lowsuper FILE"
            )
        machine = spec.machine or Machine()
        if self._machine is None:
            self._machine = machine
        elif self._machine != machine and self._world is not None:
            self._world.say_line("[machine] has changed, which counts from the next boot on")
        return spec.replace(daemonize=None, daemonize2=None)

    def begin_jailed(self) -> None:
        """See `adapt`."""
        raise AssertionError("the master of a machine lives in no jail")

    def relay(self, _words: list[str]) -> None:
        """See `adapt`."""
        raise AssertionError("the master of a machine lives in no jail")

    def attach(self, world: MasterProcess, supervisor: Supervisor, _jail_fd: int = -1) -> None:
        """Speak for a master from now on, whose loop is about to begin."""
        self._world, self._supervisor = world, supervisor
        world.observer, world.runs.informant, world.partner = self._look, self, self
        world.loop.watch(self.fd, READ, self.take, orders=True)
        if self.failures and (supervisor.spec.logto or supervisor.spec.logto2):
            # The file may be on what the boot has mounted; a machine without a console has only it.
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
        """Give lowsuper-init the devices that it looks after."""
        from lowsuper.init.devices import open_buttons, open_watchdog

        for fd in open_buttons() if machine.power_button in KINDS else ():
            self.send(BUTTON, KINDS[machine.power_button], fd=fd)
            os.close(fd)
        if machine.watchdog is not None:
            fd, timeout = open_watchdog(machine.watchdog)
            self._watchdog = timeout
            interval = timeout // FEEDS // MILLISECOND
            # It asks the device itself: what an earlier master has set may be another time.
            self.send(WATCHDOG, interval, machine.watchdog // SECOND, fd)
            if fd >= 0:
                os.close(fd)

    def _look(self) -> None:
        """See whether the start is complete, or the end."""
        if self._ending is not None:
            self._ending.look()
        if not self._is_up and self._supervisor.master.phase not in (BOOTING, STOPPING, ENDED):
            self._be_up()

    def _be_up(self) -> None:
        """Say once that the start is complete, also if a daemon is never ready."""
        if not self._is_up and self._world is not None:
            self._is_up = True
            self._world.loop.cancel_timer(UP_TIMER)
            self.send(ALIVE)

    def take(self) -> None:
        """Take what lowsuper-init says."""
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

    # The ends of adopted daemons: see `pidfile.life.Informant`.

    def await_status(self, pid: int, patience: Ns, tell: Callable[[int | None], None]) -> None:
        """Tell the raw wait status of a process that has ended, or None, after `patience`."""
        if pid in self._reaped:
            tell(self._reaped.pop(pid))
            return
        assert self._world is not None, "a master waits for it"
        loop = self._world.loop
        self._awaited[pid] = tell
        loop.set_timer(
            f"(reaped {pid})", Ns(loop.now() + patience), lambda: self._answer(pid, None)
        )

    def forget(self, pid: int) -> None:
        """Take no earlier process of this number for the one that has it now."""
        self._reaped.pop(pid, None)

    def _take_status(self, pid: int, status: int) -> None:
        """Take note of a process that was reaped: its pidfd may come only after this."""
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
        """Stop everything, smart daemons too, before lowsuper-init goes on alone."""
        is_first, self._kind = not self._kind, kind
        world = self._world
        if world is None:
            return  # it was told before there was anything to stop
        now = world.loop.now()
        world.loop.set_timer(TIMER, Ns(now + left - min(LAST, left // 4)), self._kill)
        if not is_first:
            return
        word = next((name for name, number in KINDS.items() if number == kind), str(kind))
        world.say_line(f"{WHO}: {word}: stopping everything")
        self._ending = Ending(world.loop, self._supervisor, f"{WHO}: {word}")

    def _kill(self) -> None:
        self._supervisor.post(Asked("kill", (), f"{WHO}: there is no time left"))

    def _lose(self) -> None:
        """Process 1 is dead, which only a test survives."""
        if self._world is None:
            self._kind = self._kind or HALT
            return
        self._world.loop.unwatch(self.fd)
        self._supervisor.post(Asked("shutdown", (), f"{WHO} is dead"))

    def finish(self) -> None:
        """Say that everything is down, if the machine is to end; the master has ended."""
        if self._machine is not None and self._machine.random_seed and self._kind:
            self._save_seed(self._machine.random_seed)
        self._world = None
        self.take()  # perhaps it was told and the master came to its end without looking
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
