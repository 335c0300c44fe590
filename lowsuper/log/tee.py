"""Control the tee process, which copies plain daemons' output to the master's (`tee.c`).

Each daemon writes to a pipe. If the master's output is a terminal, the daemon gets a pseudoterminal
instead, because programs behave differently on one. The master keeps both ends open, so a killed
tee can be replaced without a broken pipe. If the master is killed, the tee runs until its last
writer exits.

Smart daemons, which outlive the master, bypass the tee, as do daemons that share the master's
standard input. All daemons bypass it if the output is the system console or a socket, because the
journal records the sender of each line.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` is slow to import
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
PIPE_BYTES = 8192  # small, to stay below fs.pipe-user-pages-soft; busy pipes are enlarged
PLACE_BYTES = lib.LOWSUPER_RING_HEAD + lib.LOWSUPER_TEE_BYTES
FIRST_PLACE = 2
COLORS = (36, 33, 35, 32, 34, 96, 93, 95, 92, 94)  # see console_codes(4); red is for errors
WIDEST = 20  # daemon names are padded to at most this width
MOST_LABEL = 64
FILES = 10  # an upper bound
TIMER, LATE = "tee\0", "tee late\0"  # the NUL avoids daemon names
REST: Ns = 1_000_000_000
SOON: Ns = 10_000_000
MOST_WAIT: Ns = 50_000_000
"""The longest time that a master log line waits for earlier daemon output."""
LAST_WAIT_MS = 1000
OUTPUT_NAMES = ("standard output", "standard error")
_SIZE = ffi.sizeof("struct lowsuper_tee_msg")
_passed_fd = ffi.new("int32_t *")


def find_kept(spec: MasterSpec, files: int) -> list[str]:
    """Return the names of the daemons whose output passes through the tee.

    The result is empty if `fd_limit`, the master's descriptor limit, is too low for both the
    daemons and their pipes.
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
"""A message to the tee: op, slot, output, value, label, and a descriptor or -1."""


class Ends:
    """A daemon's pipes to the tee, one per master output (0 is stdout, 1 is stderr)."""

    __slots__ = ("labels", "outputs", "pipes", "place")

    def __init__(self, place: int, outputs: tuple[int, int]) -> None:
        """Record the ring slot, and the master outputs for the daemon's stdout and stderr."""
        self.place, self.outputs = place, outputs
        # Entries are (output, read_fd, write_fd). There may be thousands of these objects, and a
        # dictionary would use four times as much memory.
        self.pipes: tuple[tuple[int, int, int], ...] = ()
        self.labels: Mapping[int, bytes] = _NO_LABELS  # as last sent to the tee

    def open(self, kinds: tuple[str, str], columns: Sequence[int]) -> None:
        """Create the pipes or pseudoterminals.

        Args:
            kinds: The type of each master output.
            columns: The width of the line prefix on each output.

        Raises:
            OSError: A pipe or pseudoterminal cannot be created.
        """
        for output in set(self.outputs):
            if kinds[output] == DIRECT:
                continue
            if kinds[output] == TERMINAL:
                from lowsuper.log.terminal import open_terminal  # rarely needed

                read_fd, write_fd = open_terminal(output + 1, columns[output])
            else:
                read_fd, write_fd = _open_pipe()
            self.pipes += ((output, move_high(read_fd), move_high(write_fd)),)

    @property
    def fds(self) -> tuple[dict[int, int], dict[int, int]]:
        """The read descriptors and the write descriptors, each keyed by output."""
        return (
            {output: read_fd for output, read_fd, _ in self.pipes},
            {output: write_fd for output, _, write_fd in self.pipes},
        )

    def close(self) -> None:
        """Close both ends of every pipe."""
        for _, *fds in self.pipes:
            for fd in fds:
                os.close(fd)


_NO_LABELS: Mapping[int, bytes] = {}


class Tee:
    """Owns the daemons' output pipes and manages the tee process that reads them."""

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        say: Callable[[str], None],
        null_fd: int,
        known: SavedTee | None = None,
    ) -> None:
        """Set up the shared memory. The tee process is started on first use.

        Args:
            null_fd: A descriptor for /dev/null, owned by the caller.
            saved: The result of `save_state`, when resuming after a re-exec.
        """
        self._loop, self._spawner, self._say, self._null_fd = loop, spawner, say, null_fd
        self._message = ffi.new("struct lowsuper_tee_msg *")
        self._wanted: dict[str, int] = {}  # each daemon's index, which selects its colour
        self._width = 0
        self._has_names: bool | None = None
        self._ends: dict[str, Ends] = {}
        self._queue: list[Word] = []  # not yet sent to the tee
        self._leaving: set[int] = set()  # slots that the tee has not released yet
        places = count_places()
        self._free = list(range(places - 1, FIRST_PLACE - 1, -1))
        self._news: dict[int, list[Callable[[], None]]] = {}
        self._channel: _socket.socket | None = None
        self._pidfd = -1
        self._started = 0.0
        self._rests_until: Ns = 0
        self._waiting: Callable[[], None] | None = None  # called after the latest sync
        self._question = 0
        self._is_open = False  # the terminal shows an unterminated line
        self._look_at_outputs()
        # Spawn plans refer to descriptors by number, and a child inherits only the low ones.
        self._low = [fcntl(null_fd, F_DUPFD_CLOEXEC, 3) for _ in range(2)]
        if known is None:
            self._memory = move_high(native.memfd_create("lowsuper-output"))
            os.ftruncate(self._memory, PLACE_BYTES * places)
        else:
            self._resume(known)

    # Re-exec; see `master.reexec`.

    def hand_over(self) -> SavedTee:
        """Return the state that the constructor needs after a re-exec."""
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
        """Set the daemons whose output is captured.

        The slots of other daemons are freed after their last writer exits. `prefix_names` prefixes
        each line with the daemon's name; None does so only on a terminal.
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
        """Return the sources of stdout and stderr for a daemon that runs as `uid`.

        Call `select_pipes` before each start of the daemon.
        """
        ends = self._ends.get(name) or self._open(name)
        if ends is None:
            return find_source(1, 1), find_source(2, 2)
        if uid != os.geteuid():
            for _, _, fd in ends.pipes:
                os.fchown(fd, uid, -1)  # allow the daemon to open /dev/stdout
        ours = [output for output, _, _ in ends.pipes]
        first, second = (
            self._low[output] if output in ours else target
            for target, output in enumerate(ends.outputs, 1)
        )
        return find_source(1, first), find_source(2, second)

    def aim(self, name: str) -> None:
        """Duplicate a daemon's pipes onto the descriptor numbers that `plan` returned."""
        ends = self._ends.get(name)
        if ends is not None:
            for output, _, fd in ends.pipes:
                os.dup2(fd, self._low[output], inheritable=False)

    def use_pipe(self, name: str, ends: tuple[int, int]) -> None:
        """Replace a daemon's pipe with an existing one, and close the given descriptors.

        Call this in the same loop iteration as `plan`, before the tee reads the original pipe.
        `pipe_fds` holds the read end and the write end.
        """
        for _, *own in self._ends[name].pipes:
            for theirs, fd in zip(ends, own, strict=True):
                os.dup2(theirs, fd, inheritable=False)
        for theirs in ends:
            os.close(theirs)

    def _open(self, name: str) -> Ends | None:
        """Create a daemon's pipes; return None if it must write directly to the master's output."""
        if name not in self._wanted or not self._free:
            return None
        ends = Ends(self._free[-1], self._outputs)
        try:
            columns = [self._make_label(name, output)[1] for output in range(2)]
            ends.open(self._kinds, columns)
        except OSError:
            # Out of descriptors. Starting the daemon matters more than capturing its output.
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
        """Send changed line prefixes to the tee."""
        for name, ends in self._ends.items():
            for output, _, _ in ends.pipes:
                label, columns = self._make_label(name, output)
                if label != ends.labels.get(output, b""):
                    ends.labels = {**ends.labels, output: label}
                    word = (lib.LOWSUPER_TEE_RELABEL, ends.place, output, columns, label, -1)
                    self._queue.append(word)
        self.end_turn()

    def _make_label(self, name: str, output: int) -> tuple[bytes, int]:
        """Return a daemon's line prefix for an output, and its width in columns."""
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
            # The 0 resets any attributes that the previous daemon left enabled.
            color = COLORS[self._wanted.get(name, 0) % len(COLORS)]
            text = f"\x1b[0;{color}m{text}\x1b[0m"
        return f"{text} ".encode(), columns

    # Recent output.

    def has(self, name: str) -> bool:
        """Return whether the tee captures this daemon's output, creating its pipes if needed."""
        return name in self._ends or self._open(name) is not None

    def open_ring(self, name: str) -> tuple[int, int]:
        """Return a descriptor and offset for a daemon's ring buffer. The caller closes it."""
        return os.dup(self._memory), self._ends[name].place * PLACE_BYTES

    def listen(self, name: str, callback: Callable[[], None]) -> None:
        """Register a callback for new output; `request_notification` arms it."""
        self._news.setdefault(self._ends[name].place, []).append(callback)

    def unlisten(self, name: str, callback: Callable[[], None]) -> None:
        """Remove a callback that `subscribe` registered."""
        for callbacks in self._news.values():
            if callback in callbacks:
                callbacks.remove(callback)

    def expect(self, name: str, total: int) -> None:
        """Notify subscribers once when the daemon's total output exceeds `total` bytes."""
        if name in self._ends:
            self._tell(lib.LOWSUPER_TEE_FOLLOW, self._ends[name].place, value=total)

    # Ordering of master log lines and daemon output.

    @property
    def goes_first(self) -> bool:
        """Whether the master must call `sync` before writing a log line."""
        return self._is_open or self.is_awaited

    @property
    def is_awaited(self) -> bool:
        """Whether a `sync` callback is pending."""
        return self._waiting is not None

    def precede(self, write: Callable[[], None], ended: Iterable[str] = ()) -> None:
        """Call `write` once the daemons' output so far is written, or after `SYNC_TIMEOUT`.

        For the daemons in `exited`, a final line without a newline is also flushed.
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
        """Send the master's standard output and error to the tee after a redirection."""
        self._look_at_outputs()
        if self._channel is not None:
            for output in range(2):
                self._tell(lib.LOWSUPER_TEE_OUTPUT, output=output, fd=output + 1)
        self._relabel()

    def _look_at_outputs(self) -> None:
        first, second = os.fstat(1), os.fstat(2)
        self._outputs = (1 if os.path.samestat(first, second) else 0, 1)
        self._kinds = _find_kind(1, first.st_mode), _find_kind(2, second.st_mode)

    # The tee process.

    def end_turn(self) -> None:
        """Send queued messages, starting the tee if necessary. Daemon starts do not wait for it."""
        if not self._queue or self._loop.now() < self._rests_until:
            return
        try:
            if self._channel is None:
                self._start()
            self._send()
        except OSError as error:
            self._say(
                f"cannot start the tee process: {error}; daemon output is delayed, retrying in 1 s"
            )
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
        """Send a message and a copy of `fd` to the tee, or queue them until it is ready."""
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
            if result == -EAGAIN:  # the socket buffer is full
                self._loop.set_timer(TIMER, self._loop.now() + SOON, self.end_turn)
            if result:
                return  # `_on_message` detects that the tee has exited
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
        """Report lost output after the tee dies, and start a replacement with the same pipes."""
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
            self._say("the tee process that forwards daemon output exited; restarting it in 1 s")
            self._rest()
            return
        self._say("the tee process that forwards daemon output exited; restarting it")
        self.end_turn()

    def _rest(self) -> None:
        """Postpone the next start of the tee by `RESTART_DELAY`."""
        self._rests_until = self._loop.now() + REST
        self._loop.set_timer(TIMER, self._rests_until, self.end_turn)

    def _disconnect(self) -> int:
        """Close the channel and return the tee's pidfd, which the caller must close."""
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
