"""Daemons that the first connection starts (`start = on-demand`), as systemd.socket(5) has them.

While such a daemon does not run the master watches the sockets that it keeps for it; who connects
waits in their queue until the daemon is there. With `idle_stop` it ends when nobody was connected
for that long. Who connects while it ends has it started again.
"""

from __future__ import annotations

import _socket
from contextlib import suppress
from functools import partial
from select import EPOLLET

from lowsuper.core import idleness
from lowsuper.core.daemon import Down, Over, Up
from lowsuper.core.daemon.states import FAILED
from lowsuper.core.errors import KernelError
from lowsuper.core.events import Due, Halt
from lowsuper.core.model import ON_DEMAND
from lowsuper.core.units import SECOND, format_duration
from lowsuper.linux import sockdiag
from lowsuper.linux.latch import Latches
from lowsuper.linux.loop import READ
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, Netlink

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from typing import Protocol

    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.idleness import Idleness
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import Ns
    from lowsuper.linux.listener import Listener
    from lowsuper.linux.loop import Loop

    class Owner(Protocol):
        """What it needs of the master."""

        def post_master(self, event: Due) -> None:
            """Queue an event for the master machine."""

        def post_daemon(self, name: str, event: DaemonEvent) -> None:
            """Queue an event for the machine of a daemon."""

        def say_line(self, line: str) -> None:
            """Tell the operator."""

    class SocketOwner(Protocol):
        """Keeps the sockets of daemons: see `master.daemons`."""

        def find_sockets(self, spec: DaemonSpec) -> Iterable[Listener]:
            """Return a daemon's sockets, or raise KernelError."""

        def repair_sockets(self, spec: DaemonSpec) -> None:
            """Repair a daemon's unusable sockets, or raise KernelError."""


CHECK_KEY = "idle check\0"
KEY = "idle\0"  # of timers; no daemon has a name with such a character


class Activation:
    """Watches the sockets of those daemons that are started on demand."""

    def __init__(
        self,
        loop: Loop,
        owner: Owner,
        sockets: SocketOwner,
    ) -> None:
        """Begin with no daemon.

        Args:
            loop: tells of connections.
            owner: gets what follows.
            sockets: keeps the sockets of daemons.
        """
        self._loop, self._owner, self._find = loop, owner, sockets.find_sockets
        self._repair = sockets.repair_sockets
        self._arrivals = Latches()
        self._warned: set[str] = set()
        self._specs: dict[str, DaemonSpec] = {}
        self._watched: dict[int, set[str]] = {}  # whom a connection at a socket is of interest to
        self._called: set[str] = set()  # who was, and has not begun to run yet
        self._idle: dict[str, Idleness] = {}  # of those that run and may end
        self._held: tuple[str, ...] = ()
        self._is_settled = False  # nothing has changed since `follow`

    def use(self, spec: MasterSpec | None) -> None:
        """Take a configuration, before sockets that it does not have are closed; None: none."""
        for fd in self._watched:
            self._loop.unwatch(fd)
        self._watched.clear()
        self._called.clear()
        daemons = () if spec is None else spec.daemons
        self._specs = {each.name: each for each in daemons if each.start == ON_DEMAND}
        for name in tuple(self._idle):
            if name not in self._specs or self._specs[name].idle_stop is None:
                self._forget(name)
        self._collect(self._arrivals.cancel)

    def hand_over(self) -> dict[str, tuple[Ns, Ns, bool]]:
        """Return the `idle_stop` deadlines, for `resume` after a re-exec."""
        self._collect(self._arrivals.take)
        return {name: (each.since, each.at, each.is_busy) for name, each in self._idle.items()}

    def resume(self, saved: Mapping[str, tuple[Ns, Ns, bool]]) -> None:
        """Continue with the saved deadlines, after `use`."""
        for name, times in saved.items():
            self._plan(self._specs[name], idleness.Idleness(*times, used=times[0]))

    def release(self, fd: int) -> None:
        """Stop watching a socket that is about to be closed."""
        self._loop.unwatch(fd)
        self._watched.pop(fd, None)
        self._collect(self._arrivals.cancel)

    def _collect(self, take: Callable[[str], bool]) -> None:
        """Move the arrivals from the latches into the states; `follow` arms the latches again."""
        for name, state in self._idle.items():
            if take(name):
                self._idle[name] = state.replace(is_busy=True)
        self._is_settled = False

    def moved(self, name: str) -> None:
        """Take note that a daemon is in another state now."""
        if name in self._specs:
            self._called.discard(name)
            self._is_settled = False

    def follow(self, states: Mapping[str, State], held: tuple[str, ...]) -> None:
        """Watch what there is to be watched after all that has happened in a turn.

        Args:
            states: of all daemons, by name.
            held: those that somebody has stopped, and that nobody calls.
        """
        if self._is_settled and held is self._held:
            return
        self._is_settled, self._held = True, held
        self._called.difference_update(held)  # it was in vain
        for name, spec in self._specs.items():
            if isinstance(states.get(name), Down | Over):
                with suppress(KernelError):  # reported by the next start
                    self._repair(spec)
        wanted: dict[int, set[str]] = {}
        for name, spec in self._specs.items():
            state = states.get(name)
            if not (self._attend(spec) if isinstance(state, Up) else self._awaits(spec, state)):
                continue
            try:
                for listener in self._find(spec):
                    wanted.setdefault(listener.fd, set()).add(name)
            except KernelError:
                self._call((name,))  # its start says what is wrong, and is tried again
        for fd in self._watched.keys() - wanted.keys():
            self._loop.unwatch(fd)
        for fd in wanted.keys() - self._watched.keys():
            # Edge-triggered: a daemon that lets somebody wait is not told of all the time.
            self._loop.watch(fd, READ | EPOLLET, partial(self._on_connection, fd))
        self._watched = wanted

    def _awaits(self, spec: DaemonSpec, state: State | None) -> bool:
        """Return whether a daemon that does not run waits for a connection."""
        self._forget(spec.name)
        is_idle = isinstance(state, Down) or (isinstance(state, Over) and state.outcome != FAILED)
        return is_idle and spec.name not in self._held and spec.name not in self._called

    def _on_connection(self, fd: int) -> None:
        """Call those that do not run, and let the others know; none is told of the next one."""
        self._loop.unwatch(fd)
        names = self._watched.pop(fd)
        for name in names & self._idle.keys():
            self._plan(self._specs[name], self._idle[name].replace(is_busy=True))
        absent = tuple(name for name in self._specs if name in names and name not in self._idle)
        if absent:
            self._call(absent)

    def _call(self, names: tuple[str, ...]) -> None:
        self._called.update(names)
        self._owner.post_master(Due(names))

    # Those that run.

    def _attend(self, spec: DaemonSpec) -> bool:
        """See whether anybody needs a daemon that runs; return if the next connection matters."""
        if spec.idle_stop is None:
            self._forget(spec.name)
            return False
        if spec.name not in self._idle:
            self._plan(spec, idleness.begin(self._loop.now(), spec.idle_stop))
        return not self._arm(spec) and not self._idle[spec.name].is_busy

    def _arm(self, spec: DaemonSpec) -> bool:
        """Record the next connection. If this returns false, epoll is the fallback."""
        try:
            self._arrivals.arm(spec.name, [each.fd for each in self._find(spec)])
        except KernelError as error:
            self._warn_once(f"{spec.name}: {error}; idle_stop may overlook short connections")
            return False
        return True

    def _warn_once(self, line: str) -> None:
        if line not in self._warned:
            self._warned.add(line)
            self._owner.say_line(line)

    def _plan(self, spec: DaemonSpec, known: Idleness) -> None:
        self._idle[spec.name] = known
        self._loop.set_timer(KEY + spec.name, known.at, partial(self._look, spec.name))
        self._is_settled = False

    def _forget(self, name: str) -> None:
        if self._idle.pop(name, None) is not None:
            self._loop.cancel_timer(KEY + name)
            self._loop.cancel_timer(CHECK_KEY + name)
            self._arrivals.cancel(name)

    def _sample(self, name: str) -> tuple[Idleness, Ns, Ns]:
        """Sample a daemon's sockets; return the new state, the time and the timeout."""
        spec, now = self._specs[name], self._loop.now()
        assert spec.idle_stop is not None
        has_arrived = self._arrivals.take(name)
        self._arm(spec)
        try:
            is_connected = _is_connected(self._find(spec))
        except OSError as error:
            has_arrived, is_connected = True, False  # unknown, so assume that it is in use
            self._warn_once(f"{name}: cannot list connections: {error}; idle_stop is delayed")
        state = idleness.sample(
            self._idle[name],
            now,
            spec.idle_stop,
            has_arrived=has_arrived,
            is_connected=is_connected,
        )
        self._plan(spec, state)
        return state, now, spec.idle_stop

    def _look(self, name: str) -> None:
        """Stop a daemon if it has been idle for long enough."""
        state, now, timeout = self._sample(name)
        if idleness.is_idle(state, now, timeout):
            self._forget(name)
            why = f"nobody was connected for {format_duration(now - state.since)}"
            self._owner.post_daemon(name, Halt(why))

    def begin_check(self, name: str) -> bool:
        """Note that a health check is due; return whether it may run."""
        if name not in self._idle:
            return True
        self._loop.cancel_timer(CHECK_KEY + name)
        state, now, timeout = self._sample(name)
        may_run = idleness.allows_check(state, now, timeout)
        self._idle[name] = state.replace(is_checking=may_run)
        return may_run

    def end_check(self, name: str, *, failed: bool) -> None:
        """Note that a check has finished. The daemon gets time to close the connection."""
        if name not in self._idle or not self._idle[name].is_checking:
            return

        def settle() -> None:
            self._idle[name] = self._sample(name)[0].replace(is_checking=False)

        now = self._loop.now()
        if failed:  # let the next checks run, to reach a verdict
            self._idle[name] = self._idle[name].replace(used=now)
        delay = min(SECOND, (self._specs[name].health_every or 2 * SECOND) // 2)
        self._loop.set_timer(CHECK_KEY + name, now + delay, settle)

    def close(self) -> None:
        """Watch nothing any more."""
        self.use(None)


def _is_connected(listeners: Iterable[Listener]) -> bool:
    """Return whether anybody is connected by way of one of these sockets.

    Raises:
        OSError: the kernel does not tell.
    """
    kind = _socket.SOCK_RAW | _socket.SOCK_CLOEXEC
    netlink = Netlink(_socket.socket(NETLINK, kind, SOCK_DIAG))
    try:
        return any(sockdiag.is_connected(netlink, each.socket, each.file) for each in listeners)
    finally:
        netlink.close()
