"""The event loop: epoll over whatever has a descriptor, one signalfd, one timerfd.

It owns the clock and decides nothing. It sleeps until something happens: there is no periodic
wake-up, and with no timer set the timerfd is disarmed.

Rule 1: `unwatch` before `close`. After a close alone, epoll may go on to report a descriptor whose
open file something else still holds, under a number that may belong to another file by then.
Rule 2: a callback may unwatch, close and watch whatever it likes; what epoll had reported for a
number that was unwatched in the same turn is dropped.
Rule 3: orders come last in a turn. Who gives one may have seen what else was reported, and counts
on it: to a stop, a daemon that has just been executed is one that runs.
Rule 4: an error that a callback has not foreseen is the end of that callback only, where there is
somebody to tell. Its descriptor rests for a moment, as it would be reported again at once; so does
one that the kernel has no room for in the epoll.
"""

from __future__ import annotations

import select
from _heapq import heappop, heappush
from errno import EEXIST, ENOMEM, ENOSPC
from time import monotonic_ns, sleep

from lowsuper.linux import native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from lowsuper.core.units import Ns

READ, WRITE, URGENT, HANGUP = select.EPOLLIN, select.EPOLLOUT, select.EPOLLPRI, 0
"""What to watch for; HANGUP alone is always reported, so it is the empty mask."""

MAX_EVENTS = 128  # of one turn; what is left comes with the next
FEW = 2  # events of a turn: the end of one child is a pidfd and a signal
GIVEN = 0.001  # seconds
REST: Ns = 1_000_000_000
SILENCE: Ns = 60_000_000_000  # about an error that comes again and again


class Loop:
    """Calls back for descriptors, signals and timers. Closes only what it made itself."""

    def __init__(self, tell: Callable[[str], None] | None = None) -> None:
        """Make the epoll and the timer.

        Args:
            tell: gets a line about each error of a callback, after which the loop goes on; None:
                such an error ends `run_turn`.
        """
        self._tell = tell
        self._epoll = select.epoll(sizehint=MAX_EVENTS, flags=select.EPOLL_CLOEXEC)
        self._callbacks: dict[int, tuple[Callable[[], None], int]] = {}  # with their masks
        self._resting: dict[int, Ns] = {}  # descriptors that are in no epoll, and until when
        self._told: tuple[str, Ns] = "", 0  # the last error, and until when it is not told again
        self._unwatched: set[int] = set()
        self._orders: set[int] = set()
        self._timers: dict[str, tuple[Ns, Callable[[], None]]] = {}
        self._heap: list[tuple[Ns, str]] = []
        self._armed: Ns = 0
        self.max_timers: int | None = None  # fired in one turn, earliest first; None: no limit
        self._has_time = True  # there is little else to do, and nothing was given away yet
        self._timer_fd = native.timerfd_create()
        self._signal_fd = -1
        self.watch(self._timer_fd, READ, self._on_timer)

    def now(self) -> Ns:
        """Return CLOCK_MONOTONIC in nanoseconds."""
        return monotonic_ns()

    def watch(
        self, fd: int, mask: int, callback: Callable[[], None], *, orders: bool = False
    ) -> None:
        """Call back when `fd` is ready for `mask`, hangs up or fails; it stays the caller's.

        Args:
            fd: what is watched.
            mask: READ and so on.
            callback: called in each turn in which it is ready.
            orders: somebody gives orders there.
        """
        try:
            self._epoll.register(fd, mask)
        except OSError as error:
            if self._tell is None or error.errno not in (ENOMEM, ENOSPC):
                raise
            self._tell(f"{_name(callback)} has to wait: epoll: {error.strerror}; tried again")
            self._resting[fd] = monotonic_ns() + REST
        self._callbacks[fd] = callback, mask
        if orders:
            self._orders.add(fd)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`, which the caller may close now. Not being watched is no error."""
        if self._callbacks.pop(fd, None) is not None:
            if self._resting.pop(fd, None) is None:
                self._forget(fd)
            self._unwatched.add(fd)
            self._orders.discard(fd)

    def _forget(self, fd: int) -> None:
        try:
            self._epoll.unregister(fd)
        except OSError as error:
            if error.errno not in (ENOMEM, ENOSPC):
                raise  # else its close does it, or the next turn

    def watch_signals(self, signals: Iterable[int], callback: Callable[[int], None]) -> None:
        """Block `signals` for good and call back with the number of each that arrives."""
        self._signal_fd = native.signalfd_create(signals)

        left: list[int] = []

        def take() -> None:
            callback(left.pop(0))

        def on_signals() -> None:
            left.extend(native.signalfd_read(self._signal_fd))
            while left:
                self.attempt(take)

        self.watch(self._signal_fd, READ, on_signals, orders=True)

    def set_timer(self, key: str, at: Ns, callback: Callable[[], None]) -> None:
        """Call back once at the time `at`; a timer of the same key is replaced."""
        self._timers[key] = (at, callback)
        heappush(self._heap, (at, key))

    def time_of(self, key: str) -> Ns:
        """Return when a timer is due; 0: there is none."""
        timer = self._timers.get(key)
        return 0 if timer is None else timer[0]

    def cancel_timer(self, key: str) -> None:
        """Forget a timer; there need not be one."""
        self._timers.pop(key, None)

    def run_turn(self, after: Callable[[], None], *, sleeps: bool = True) -> None:
        """Sleep until something happens, then call back for all that has happened.

        Args:
            after: called after each callback, so that what follows from the first event does not
                wait for the others.
            sleeps: if nothing has happened; else the turn is over at once.
        """
        self._arm()
        if self._resting:
            self._end_rests()
        patience = REST / 1e9 if self._resting else -1
        events = self._epoll.poll(patience if sleeps else 0, MAX_EVENTS)
        self._unwatched.clear()
        self._has_time = sleeps and len(events) <= FEW
        if len(events) > 1:
            events.sort(key=lambda event: event[0] in self._orders)
        for fd, _ in events:
            if fd in self._unwatched:
                continue
            if fd not in self._callbacks:
                self._forget(fd)  # what `unwatch` could not do
                continue
            if not self.attempt(self._callbacks[fd][0]):
                self._let_rest(fd)
            after()

    def give_way(self) -> None:
        """Let a process that was just started have the processor, if little else has happened.

        It may be behind us on our own while another one is idle: of an idle processor the kernel of
        a virtual machine believes that the host has taken it away. To wait for its program to be
        executed is not enough, since we would go on before the first instruction of that.
        """
        if self._has_time:
            self._has_time = False
            sleep(GIVEN)

    def attempt(self, step: Callable[..., object], *arguments: object) -> bool:
        """Take a step, and tell what it has not foreseen; return whether it came to its end."""
        if self._tell is None:
            step(*arguments)
            return True
        try:
            step(*arguments)
        except Exception as error:  # whatever it is, others have to be served, too
            line = f"{_name(step)} has failed, the rest goes on: {format_traceback(error)}"
            now = monotonic_ns()
            if line != self._told[0] or now >= self._told[1]:
                self._told = line, now + SILENCE
                self._tell(line)
            return False
        return True

    def _let_rest(self, fd: int) -> None:
        """Leave a descriptor alone for a while, unless it is what ends this."""
        if fd in self._callbacks and fd not in (self._timer_fd, *self._resting):
            self._forget(fd)
            self._resting[fd] = monotonic_ns() + REST

    def _end_rests(self) -> None:
        """Watch again what has rested for long enough."""
        now = monotonic_ns()
        for fd, until in tuple(self._resting.items()):
            if until > now:
                continue
            try:
                self._epoll.register(fd, self._callbacks[fd][1])
            except OSError as error:
                if error.errno in (ENOMEM, ENOSPC):
                    self._resting[fd] = now + REST
                    continue
                if error.errno != EEXIST:  # it could not be taken out before
                    raise
            del self._resting[fd]

    def close(self) -> None:
        """Close what the loop made."""
        self._epoll.close()
        native.close(self._timer_fd)
        if self._signal_fd >= 0:
            native.close(self._signal_fd)

    def _arm(self) -> None:
        """Set the timerfd to the earliest timer that is still wanted."""
        heap, timers = self._heap, self._timers
        while heap:
            at, key = heap[0]
            timer = timers.get(key)
            if timer is not None and timer[0] == at:
                break
            heappop(heap)
        earliest = heap[0][0] if heap else 0
        if earliest != self._armed:
            native.timerfd_settime(self._timer_fd, earliest)
            self._armed = earliest

    def _on_timer(self) -> None:
        native.timerfd_read(self._timer_fd)
        self._armed = 0
        now = monotonic_ns()
        heap, timers = self._heap, self._timers
        fired = 0
        while heap and heap[0][0] <= now and fired != self.max_timers:
            at, key = heappop(heap)
            timer = timers.get(key)
            if timer is not None and timer[0] == at:
                del timers[key]
                fired += 1
                self.attempt(timer[1])


def _name(step: Callable[..., object]) -> str:
    """Return what a step is, for those who look for it: `Life.on_exit of web`."""
    owner = getattr(getattr(step, "__self__", None), "name", "")
    what = getattr(step, "__qualname__", "").replace(".<locals>", "").replace(".<lambda>", "")
    return f"{what} of {owner}" if isinstance(owner, str) and owner else what


def format_traceback(error: BaseException) -> str:
    """Return where an exception comes from, in one line, reading no file."""
    places = []
    where = error.__traceback__
    while where is not None:
        code = where.tb_frame.f_code
        places.append(f"{code.co_filename.rpartition('/')[2]}:{where.tb_lineno} {code.co_name}")
        where = where.tb_next
    return f"{type(error).__name__}: {error} ({', '.join(places)})"
