"""What plain daemons write, on its way to the master's own output: see `tee.c`.

Each gets a pipe, or where that output is a terminal a terminal of its own, since programs write to
one in another way. Both ends stay open here, too: when the tee is killed the next one goes on with
them, so no daemon meets a broken pipe. When the master is killed the tee lives until nobody writes.

Smart daemons, which outlive all this, write to the master's output themselves, and so does whoever
shares its standard input. A socket is left to all daemons, since the journal notes who wrote each
line, and so is the console of a machine.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` takes long to import
import _socket
import os
import stat
from errno import EAGAIN
from fcntl import F_DUPFD_CLOEXEC, fcntl
from resource import RLIM_INFINITY, RLIMIT_AS, RLIMIT_FSIZE, getrlimit
from time import monotonic

from lowsuper.linux import native
from lowsuper.linux.loop import READ
from lowsuper.linux.native import ffi, lib, move_high, reap
from lowsuper.linux.pidfd import send_signal
from lowsuper.process.plan import EXEC, FdSource, SpawnPlan, find_source
from lowsuper.process.spawn import pack, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from lowsuper.core.handover import SavedTee
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop
    from lowsuper.log.drain import Drain
    from lowsuper.process.spawn import Spawner

DIRECT, TERMINAL, PLAIN = "direct", "terminal", "plain"
F_SETPIPE_SZ = 1031
PIPE_BYTES = 8192  # a thousand take little of /proc/sys/fs/pipe-user-pages-soft; busy ones grow
PLACE_BYTES = lib.LOWSUPER_RING_HEAD + lib.LOWSUPER_TEE_BYTES
FIRST_PLACE = 2
COLORS = (36, 33, 35, 32, 34, 96, 93, 95, 92, 94)  # see console_codes(4); red is for errors
WIDEST = 20  # name that others are aligned to
MOST_LABEL = 64
FILES = 10  # descriptors of the master for each daemon, at the most
TIMER, LATE = "tee\0", "tee late\0"  # no daemon has such a name
REST: Ns = 1_000_000_000
SOON: Ns = 10_000_000
MOST_WAIT: Ns = 50_000_000
"""Nanoseconds that a line of the master's waits for what was written before it."""
LAST_WAIT_MS = 1000
OUTPUT_NAMES = ("standard output", "standard error")
_SIZE = ffi.sizeof("struct lowsuper_tee_msg")
_passed_fd = ffi.new("int32_t *")


def find_kept(spec: MasterSpec, files: int) -> list[str]:
    """Return the daemons of a configuration whose output goes this way.

    Args:
        spec: the configuration.
        files: how many descriptors the master may have. Where they are few, daemons come first.
    """
    if spec.daemons_honour_stdin or FILES * len(spec.daemons) > files:
        return []
    return [
        daemon.name
        for daemon in spec.daemons
        if (daemon.log, daemon.pidfile, daemon.tty) == (None,) * 3 and not daemon.stdin
    ]


def count_places() -> int:
    """Return how many rings fit the resource limits. Further daemons bypass the tee."""
    places = lib.LOWSUPER_TEE_RINGS
    # The memory is a file, and the tee maps it into at most half of its address space.
    for resource, cost in ((RLIMIT_FSIZE, PLACE_BYTES), (RLIMIT_AS, 2 * PLACE_BYTES)):
        limit = getrlimit(resource)[0]
        if limit != RLIM_INFINITY:
            places = min(places, limit // cost)
    return places


Word = tuple[int, int, int, int, bytes, int]
"""What the process is told: op, place, output, value, label, and a descriptor or -1."""


class Ends:
    """What a daemon writes to, for each output of the master's: 0 or 1, which is standard error."""

    __slots__ = ("labels", "outputs", "pipes", "place")

    def __init__(self, place: int, outputs: tuple[int, int]) -> None:
        """Begin without descriptors; `outputs` are those of its standard output and error."""
        self.place, self.outputs = place, outputs
        # An output, and what is read from and written to for it: there may be thousands of these,
        # and a dictionary takes four times the room.
        self.pipes: tuple[tuple[int, int, int], ...] = ()
        self.labels: Mapping[int, bytes] = _NO_LABELS  # that the process knows

    def open(self, kinds: tuple[str, str], columns: Sequence[int]) -> None:
        """Make all of them.

        Args:
            kinds: what the master's outputs are.
            columns: that others take of each.

        Raises:
            OSError: they cannot be had.
        """
        for output in set(self.outputs):
            if kinds[output] == DIRECT:
                continue
            if kinds[output] == TERMINAL:
                from lowsuper.log.terminal import open_terminal  # few masters have one

                read_fd, write_fd = open_terminal(output + 1, columns[output])
            else:
                read_fd, write_fd = _open_pipe()
            self.pipes += ((output, move_high(read_fd), move_high(write_fd)),)

    @property
    def fds(self) -> tuple[dict[int, int], dict[int, int]]:
        """Both ends, by output."""
        return (
            {output: read_fd for output, read_fd, _ in self.pipes},
            {output: write_fd for output, _, write_fd in self.pipes},
        )

    def close(self) -> None:
        """Close them."""
        for _, *fds in self.pipes:
            for fd in fds:
                os.close(fd)


_NO_LABELS: Mapping[int, bytes] = {}


class Tee:
    """Has what daemons write to, and the process that reads it."""

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        say: Callable[[str], None],
        null_fd: int,
        known: SavedTee | None = None,
    ) -> None:
        """Start nothing yet.

        Args:
            loop: to hear from the process with.
            spawner: to start it with.
            say: tells the operator a line.
            null_fd: /dev/null; it stays the caller's.
            known: what `hand_over` returned in the program before this one, to go on with.
        """
        self._loop, self._spawner, self._say, self._null_fd = loop, spawner, say, null_fd
        self._message = ffi.new("struct lowsuper_tee_msg *")
        self._wanted: dict[str, int] = {}  # with their numbers, which choose colours
        self._width = 0
        self._has_names: bool | None = None
        self._ends: dict[str, Ends] = {}
        self._queue: list[Word] = []  # for the process
        self._leaving: set[int] = set()  # places that are free when the process says so
        places = count_places()
        self._free = list(range(places - 1, FIRST_PLACE - 1, -1))
        self._news: dict[int, list[Callable[[], None]]] = {}
        self._channel: _socket.socket | None = None
        self._pidfd = -1
        self._started = 0.0
        self._rests_until: Ns = 0
        self._waiting: Callable[[], None] | None = None  # for the answer to the last question
        self._question = 0
        self._is_open = False  # a terminal shows a line without an end
        self._look_at_outputs()
        # A plan names descriptors, and a child gets a copy of the low ones only.
        self._low = [fcntl(null_fd, F_DUPFD_CLOEXEC, 3) for _ in range(2)]
        if known is None:
            self._memory = move_high(native.memfd_create("lowsuper-output"))
            os.ftruncate(self._memory, PLACE_BYTES * places)
        else:
            self._resume(known)

    # Another program takes the place of this one: see `master.reexec`.

    def hand_over(self) -> SavedTee:
        """Return what another object like this one needs to go on."""
        from lowsuper.log.handover import pack

        process = None if self._channel is None else (self._pidfd, self._channel.fileno())
        ends = {name: (each.place, each.outputs, *each.fds) for name, each in self._ends.items()}
        files = pack(self._queue, ends, self._memory, process)
        return {**files, "free": self._free, "leaving": [*self._leaving]}

    def _resume(self, known: SavedTee) -> None:
        from lowsuper.log.handover import unpack

        self._memory, self._free = known["memory"], known["free"]
        self._leaving = {*known["leaving"]}
        self._queue, ends = unpack(known)
        for name, (place, outputs, read_fds, write_fds) in ends.items():
            each = self._ends[name] = Ends(place, outputs)
            each.pipes = tuple((output, fd, write_fds[output]) for output, fd in read_fds.items())
        if known["process"] is not None:
            self._pidfd, channel_fd = known["process"]
            self._connect(channel_fd)

    # Daemons.

    def use(self, names: Collection[str], *, has_names: bool | None = None) -> None:
        """Keep what these write, and forget all others as soon as nobody writes there any more.

        Args:
            names: of the daemons.
            has_names: each line begins with its daemon's name; None: on a terminal it does.
        """
        self._look_at_outputs()
        self._has_names = has_names
        self._wanted = {name: number for number, name in enumerate(names)}
        self._width = min(max(map(len, names), default=0), WIDEST)
        self.end_turn()
        for name in self._ends.keys() - self._wanted.keys():
            ends = self._ends.pop(name)
            self._queue = [each for each in self._queue if each[1] != ends.place]
            self._news.pop(ends.place, None)
            ends.close()
            self._leaving.add(ends.place)
            self._tell(lib.LOWSUPER_TEE_DROP, ends.place)
        for fd in self._low:
            os.dup2(self._null_fd, fd, inheritable=False)
        self._relabel()

    def plan(self, name: str, uid: int) -> tuple[FdSource, FdSource]:
        """Return what a daemon's standard output and error become; `aim` comes before each start.

        Args:
            name: of the daemon.
            uid: the user that it runs as.
        """
        ends = self._ends.get(name) or self._open(name)
        if ends is None:
            return find_source(1, 1), find_source(2, 2)
        if uid != os.geteuid():
            for _, _, fd in ends.pipes:
                os.fchown(fd, uid, -1)  # so that it can open /dev/stdout
        ours = [output for output, _, _ in ends.pipes]
        first, second = (
            self._low[output] if output in ours else target
            for target, output in enumerate(ends.outputs, 1)
        )
        return find_source(1, first), find_source(2, second)

    def aim(self, name: str) -> None:
        """Let the descriptors that `plan` has named be those of this daemon."""
        ends = self._ends.get(name)
        if ends is not None:
            for output, _, fd in ends.pipes:
                os.dup2(fd, self._low[output], inheritable=False)

    def use_pipe(self, name: str, ends: tuple[int, int]) -> None:
        """Read a daemon's output from another pipe, before anything was read of its own.

        Args:
            name: of the daemon, which `plan` was asked for in this turn.
            ends: that to read from, and that to write to; they are closed.
        """
        for _, *own in self._ends[name].pipes:
            for theirs, fd in zip(ends, own, strict=True):
                os.dup2(theirs, fd, inheritable=False)
        for theirs in ends:
            os.close(theirs)

    def _open(self, name: str) -> Ends | None:
        """Make what a daemon writes to; None: it has to write to the master's output itself."""
        if name not in self._wanted or not self._free:
            return None
        ends = Ends(self._free[-1], self._outputs)
        try:
            columns = [self._make_label(name, output)[1] for output in range(2)]
            ends.open(self._kinds, columns)
        except OSError:
            # So few descriptors are left that a daemon is worth more than its last lines.
            ends.close()
            return None
        if not ends.pipes:
            return None
        self._free.pop()
        self._ends[name] = ends
        self._add(name, ends)
        return ends

    def _add(self, name: str, ends: Ends) -> None:
        for output, fd, _ in ends.pipes:
            label, columns = self._make_label(name, output)
            if label:
                ends.labels = {**ends.labels, output: label}
            self._queue.append((lib.LOWSUPER_TEE_ADD, ends.place, output, columns, label, fd))

    def _relabel(self) -> None:
        """Tell the process of labels that are others now."""
        for name, ends in self._ends.items():
            for output, _, _ in ends.pipes:
                label, columns = self._make_label(name, output)
                if label != ends.labels.get(output, b""):
                    ends.labels = {**ends.labels, output: label}
                    word = (lib.LOWSUPER_TEE_RELABEL, ends.place, output, columns, label, -1)
                    self._queue.append(word)
        self.end_turn()

    def _make_label(self, name: str, output: int) -> tuple[bytes, int]:
        """Return what stands before each line of a daemon in an output, and how wide it is."""
        is_terminal = self._kinds[output] == TERMINAL
        if not (is_terminal if self._has_names is None else self._has_names):
            return b"", 0
        text = f"{name:{self._width}} |"[:MOST_LABEL]
        columns = len(text) + 1
        if (
            is_terminal
            and not os.environ.get("NO_COLOR")
            and os.environ.get("TERM", "dumb") != "dumb"
        ):
            # The 0 ends what the daemon before has left on.
            color = COLORS[self._wanted.get(name, 0) % len(COLORS)]
            text = f"\x1b[0;{color}m{text}\x1b[0m"
        return f"{text} ".encode(), columns

    # Its last lines.

    def has(self, name: str) -> bool:
        """Return whether the last lines of a daemon are kept here, also if none have come yet."""
        return name in self._ends or self._open(name) is not None

    def open_ring(self, name: str) -> tuple[int, int]:
        """Return where a daemon's last lines are: a descriptor, the caller's, and an offset."""
        return os.dup(self._memory), self._ends[name].place * PLACE_BYTES

    def listen(self, name: str, callback: Callable[[], None]) -> None:
        """Call back when a daemon has written more than `expect` says."""
        self._news.setdefault(self._ends[name].place, []).append(callback)

    def unlisten(self, name: str, callback: Callable[[], None]) -> None:
        """Take back `listen`."""
        for callbacks in self._news.values():
            if callback in callbacks:
                callbacks.remove(callback)

    def expect(self, name: str, total: int) -> None:
        """Ask for one call of those who listen, as soon as there are more than `total` bytes."""
        if name in self._ends:
            self._tell(lib.LOWSUPER_TEE_FOLLOW, self._ends[name].place, value=total)

    # The master's own lines.

    @property
    def goes_first(self) -> bool:
        """Whether a line of the master's has to wait for what daemons wrote: see `precede`."""
        return self._is_open or self.is_awaited

    @property
    def is_awaited(self) -> bool:
        """Whether `precede` has yet to call."""
        return self._waiting is not None

    def precede(self, write: Callable[[], None], ended: Iterable[str] = ()) -> None:
        """Call `write` when all that daemons wrote by now has gone on, or after a moment.

        Args:
            write: what to call.
            ended: daemons that have; what they wrote last is a line, with or without its end.
        """
        if self._channel is None:
            write()
            return
        if self._waiting is None:
            self._loop.set_timer(LATE, self._loop.now() + MOST_WAIT, self._stop_waiting)
        self._waiting, self._is_open = write, False
        self._question += 1
        for name in ended if self._has_names else ():
            if name in self._ends:
                place = self._ends[name].place
                self._tell(lib.LOWSUPER_TEE_ENDED, place, value=self._question)
        self._tell(lib.LOWSUPER_TEE_ASK, value=self._question)

    def _stop_waiting(self) -> None:
        write, self._waiting = self._waiting, None
        self._loop.cancel_timer(LATE)
        if write is not None:
            write()

    def renew_outputs(self) -> None:
        """Take note that the master's standard output and error are others now."""
        self._look_at_outputs()
        if self._channel is not None:
            for output in range(2):
                self._tell(lib.LOWSUPER_TEE_OUTPUT, output=output, fd=output + 1)
        self._relabel()

    def _look_at_outputs(self) -> None:
        first, second = os.fstat(1), os.fstat(2)
        self._outputs = (1 if os.path.samestat(first, second) else 0, 1)
        self._kinds = _find_kind(1, first.st_mode), _find_kind(2, second.st_mode)

    # The process.

    def end_turn(self) -> None:
        """Let the process hear what is new; the daemons that were just started did not wait."""
        if not self._queue or self._loop.now() < self._rests_until:
            return
        try:
            if self._channel is None:
                self._start()
            self._send()
        except OSError as error:
            self._say(f"{error}; what daemons write has to wait; tried again in 1 s")
            self._rest()

    def _start(self) -> None:
        fds = (self._memory, 1, 2)
        sources = tuple(FdSource(0, fd) for fd in fds)
        plan = SpawnPlan(name="tee", role=EXEC, programs=(), argv=(), envp=(), fds=sources)
        child = self._spawner.start_role(lib.LOWSUPER_ROLE_TEE, pack(plan), "output")
        os.close(child.error_fd)
        self._pidfd, self._started = child.pidfd, monotonic()
        self._connect(child.channel_fd)

    def _connect(self, channel_fd: int) -> None:
        self._channel = _socket.socket(fileno=channel_fd)
        self._loop.watch(channel_fd, READ, self._on_message)

    def _tell(
        self, op: int, place: int = 0, *, output: int = 0, value: int = 0, fd: int = -1
    ) -> None:
        """Say something to the process, with a copy of `fd`, as soon as it is there and hears."""
        self._queue.append((op, place, output, value, b"", fd))
        if self._channel is not None:
            self._send()

    def _send(self) -> None:
        assert self._channel is not None
        message = self._message
        while self._queue:
            op, place, output, value, label, fd = self._queue[0]
            message.op, message.place, message.output = op, place, output
            message.value, message.label = value, label
            result = lib.lowsuper_send(self._channel.fileno(), message, _SIZE, fd)
            if result == -EAGAIN:  # it has much to read
                self._loop.set_timer(TIMER, self._loop.now() + SOON, self.end_turn)
            if result:
                return  # that it has ended is told otherwise
            del self._queue[0]

    def _on_message(self) -> None:
        message = self._message
        while self._channel is not None:
            size = lib.lowsuper_receive(self._channel.fileno(), message, _SIZE, _passed_fd)
            if size == -EAGAIN:
                return
            if size != _SIZE:
                self._on_end()
                return
            self._handle(message.op, message.place, message.value)

    def _handle(self, op: int, place: int, value: int) -> None:
        match op:
            case lib.LOWSUPER_TEE_NEWS:
                for callback in tuple(self._news.get(place, ())):
                    callback()
            case lib.LOWSUPER_TEE_FREE:
                self._leaving.discard(place)
                self._free.append(place)
            case lib.LOWSUPER_TEE_OPEN:
                self._is_open = True
            case lib.LOWSUPER_TEE_ANSWER if value == self._question:
                self._stop_waiting()
            case lib.LOWSUPER_TEE_FAILING:
                name, reason = OUTPUT_NAMES[place], os.strerror(value)
                self._say(f"cannot write to {name}: {reason}; dropping daemon output")
            case lib.LOWSUPER_TEE_RECOVERED:
                name = OUTPUT_NAMES[place]
                self._report_loss(value, f"{name} was not writable")

    def _report_loss(self, lines: int, reason: str) -> None:
        if lines:
            self._say(f"{lines} lines of daemon output were lost: {reason}")

    def _list_pipes(self) -> dict[int, Sequence[int]]:
        """Return the read ends of the pipes for each ring that is in use."""
        pipes: dict[int, Sequence[int]] = dict.fromkeys(self._leaving, ())
        return pipes | {each.place: [*each.fds[0].values()] for each in self._ends.values()}

    def _on_end(self) -> None:
        """Give the next one all that the process had, which was killed."""
        from lowsuper.log.backlog import Backlog

        os.close(self._disconnect())  # the master reaps all its children
        if Backlog(self._memory, self._list_pipes()).cancel_reads():
            self._say("up to 64 KiB of daemon output may be lost: the tee died while reading")
        if Backlog(self._memory, {}).find_pending():  # staged lines
            self._say("up to 64 KiB of daemon output may be repeated: the tee died while writing")
        removed = Backlog(self._memory, dict.fromkeys(self._leaving, ()))
        self._report_loss(removed.discard(), "the tee died")
        self._free += self._leaving
        self._leaving.clear()
        self._queue.clear()
        for name, ends in self._ends.items():
            self._add(name, ends)
        for callbacks in self._news.values():
            for callback in tuple(callbacks):
                callback()
        self._stop_waiting()
        if monotonic() < self._started + 1:
            self._say("what passes on the output of daemons has ended; another starts in 1 s")
            self._rest()
            return
        self._say("what passes on the output of daemons has ended; starting another")
        self.end_turn()

    def _rest(self) -> None:
        """Start no process for a moment, however many turns there are until then."""
        self._rests_until = self._loop.now() + REST
        self._loop.set_timer(TIMER, self._rests_until, self.end_turn)

    def _disconnect(self) -> int:
        """Let go of the process, and return its pidfd, which is the caller's."""
        assert self._channel is not None
        self._loop.unwatch(self._channel.fileno())
        self._channel.close()
        self._channel = None
        return self._pidfd

    def _flush(self, drain: Drain) -> None:
        """Wait until the daemons' output is written, or `drain` gives up; report what is lost.

        The channel stays open meanwhile: without it, the tee of an earlier release exits after 1s.
        """
        from lowsuper.log.backlog import OUTPUTS, Backlog, take_loss

        backlog = Backlog(self._memory, self._list_pipes())
        while (pending := backlog.find_pending()) and drain.wait(pending):
            self._on_message()
            self.end_turn()
            if self._channel is None or self._queue:
                continue
            if drain.is_stalled:
                send_signal(self._pidfd, _signal.SIGCONT)  # in case it was stopped
            if pending.keys().isdisjoint(OUTPUTS):  # release last lines that have no newline
                self._question += 1
                for place in pending:
                    self._tell(lib.LOWSUPER_TEE_ENDED, place, value=self._question)
                self._tell(lib.LOWSUPER_TEE_ASK, value=self._question)
        self._on_message()
        if pending:
            if self._channel is not None:
                send_signal(self._pidfd, _signal.SIGKILL)
                wait_readable(self._pidfd, LAST_WAIT_MS)
            unwritten = Backlog(self._memory, self._list_pipes() | dict.fromkeys(OUTPUTS, ()))
            self._report_loss(unwritten.discard(), drain.reason)
        for output in OUTPUTS:
            lines, err = take_loss(self._memory, output)
            self._report_loss(lines, os.strerror(err))

    def close(self, drain: Drain) -> None:
        """Write the daemons' remaining output, and let the tee exit."""
        self._rests_until = 0
        self.end_turn()
        if self._channel is not None or self._ends:
            self._flush(drain)
        for ends in self._ends.values():
            ends.close()
        self._ends.clear()
        for fd in (*self._low, self._memory):
            os.close(fd)
        self._loop.cancel_timer(TIMER)
        if self._channel is not None:
            pidfd = self._disconnect()
            if wait_readable(pidfd, LAST_WAIT_MS):
                reap(pidfd)
            os.close(pidfd)
        self._stop_waiting()


def _find_kind(fd: int, mode: int) -> str:
    if stat.S_ISSOCK(mode):
        return DIRECT
    if not os.isatty(fd):
        return PLAIN
    try:
        is_console = os.readlink(f"/proc/self/fd/{fd}") == "/dev/console"
    except OSError:
        return DIRECT
    return DIRECT if is_console else TERMINAL


def _open_pipe() -> tuple[int, int]:
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
    os.set_blocking(read_fd, False)
    fcntl(write_fd, F_SETPIPE_SZ, PIPE_BYTES)
    return read_fd, write_fd
