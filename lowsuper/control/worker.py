"""Answers that need files, each read by a process of its own.

A configuration or a log may lie on a file server that does not answer, or on a dead disk: the
master would wait with whoever asks. The process is a plain fork of the master: it has the same
privileges, directory and namespaces, knows what the master knows, and needs no program to be
there. It keeps none of the master's descriptors but a pipe, and dies with it.
"""

from __future__ import annotations

import os
from errno import EAGAIN

from lowsuper.control.protocol import FAILED, TOO_MANY, RequestError, refusal
from lowsuper.control.server import KEY, LATER, PARK
from lowsuper.core.errors import ConfigError, KernelError, LowsuperError, PlanError
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, SIGKILL
from lowsuper.linux import pidfd
from lowsuper.linux.fork import CHANNEL_FD, fork_worker
from lowsuper.linux.loop import READ, Loop
from lowsuper.linux.native import move_high

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from lowsuper.control.server import Connection, Job
    from lowsuper.core.changes import Changes
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.units import Ns, RunId

    Work = Callable[[Loop], Iterator[bytes | int]]
    """What the process does: it gives pieces, and `PARK` to wait for the loop that it gets."""

MOST = 8  # processes that come to an end; further ones wait for their turn
MOST_STREAMS = 32  # that end with their client
PIECE = 64 * 1024
LONGEST = 16 << 20  # of what `gather` returns
PATIENCE: Ns = 9 * SECOND  # less than that of our own client


class Aside:
    """One process on its way. `wake` is called when there is something to read."""

    __slots__ = ("_loop", "_on_end", "_pidfd", "_read_fd", "_wake")

    def __init__(
        self, loop: Loop, work: Work, wake: Callable[[], None], on_end: Callable[[], None]
    ) -> None:
        """Begin.

        Args:
            loop: tells of its output and its end.
            work: what it does.
            wake: called when `read` has something.
            on_end: called once, when the process is no more.

        Raises:
            KernelError: there can be no further process.
        """
        self._loop, self._wake, self._on_end = loop, wake, on_end
        try:
            self._read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        except OSError as error:
            raise KernelError("pipe2", error.errno or EAGAIN) from None
        self._read_fd = move_high(self._read_fd)
        os.set_blocking(self._read_fd, False)
        try:
            _, self._pidfd = fork_worker(lambda: _work_alone(work), write_fd)
        except KernelError:
            os.close(self._read_fd)
            raise
        loop.watch(self._pidfd, READ, self._on_exit)
        loop.watch(self._read_fd, READ, self._on_output)

    def read(self) -> bytes | None:
        """Return a piece of its output; b"": there is none yet; None: that was all."""
        if self._read_fd < 0:
            return None
        try:
            data = os.read(self._read_fd, PIECE)
        except BlockingIOError:
            self._loop.unwatch(self._read_fd)
            self._loop.watch(self._read_fd, READ, self._on_output)
            return b""
        return data or None

    def close(self) -> None:
        """Let go of it, and kill it if it is there; one that cannot be killed now ends later."""
        if self._read_fd >= 0:
            self._loop.unwatch(self._read_fd)
            os.close(self._read_fd)
            self._read_fd = -1
        if self._pidfd >= 0:
            pidfd.send_signal(self._pidfd, SIGKILL)

    def _on_output(self) -> None:
        self._loop.unwatch(self._read_fd)  # until all of it was read
        self._wake()

    def _on_exit(self) -> None:
        # It stays a zombie until the loop comes to its SIGCHLD.
        self._loop.unwatch(self._pidfd)
        os.close(self._pidfd)
        self._pidfd = -1
        self._on_end()


def _work_alone(work: Work) -> int:
    """Work in the new process; return its exit status."""
    loop = Loop()
    try:
        for piece in work(loop):
            if isinstance(piece, bytes):
                _write(piece)
            else:
                loop.run_turn(_nothing)
    except RequestError as error:
        _write(refusal(error))
    except (LowsuperError, OSError, ImportError) as error:
        _write(refusal(RequestError(FAILED, str(error))))
    return 0


def _write(data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(CHANNEL_FD, view) :]


def _nothing() -> None:
    return


class Asides:
    """The processes of one master that make answers."""

    def __init__(self, loop: Loop) -> None:
        """Begin without any."""
        self._loop = loop
        self._count = self._streams = 0
        self._line: list[Callable[[], None]] = []  # whom to wake when there is room

    def stream(self, connection: Connection, work: Work) -> Job:
        """Give what a process gives, for as long as it goes on.

        Raises:
            RequestError: there are too many, or there is nothing in time.
        """
        if self._streams >= MOST_STREAMS:
            why = f"{MOST_STREAMS} logs are followed already; end one, or try again"
            raise RequestError(TOO_MANY, why)
        aside = Aside(self._loop, work, connection.wake, self._on_stream_end)
        self._streams += 1
        yield from self._pass_on(aside, connection)

    def answer(self, connection: Connection, work: Work) -> Job:
        """Give what a process gives, which soon comes to an end.

        Raises:
            RequestError: there is nothing in time.
        """
        yield from self._wait_for_room(connection)
        aside = Aside(self._loop, work, connection.wake, self._on_end)
        self._count += 1
        yield from self._pass_on(aside, connection)

    def gather(
        self, connection: Connection, work: Work, patience: Ns = PATIENCE
    ) -> Generator[bytes | int, None, bytes | None]:
        """Return all that a process gives, which soon comes to an end; None: it did not."""
        yield from self._wait_for_room(connection)
        aside = Aside(self._loop, work, connection.wake, self._on_end)
        self._count += 1
        key, end = _key(connection), self._loop.now() + patience
        self._loop.set_timer(key, end, connection.wake)
        parts: list[bytes] = []
        size = 0
        try:
            while (data := aside.read()) is not None:
                parts.append(data)
                size += len(data)
                if self._loop.now() >= end or size > LONGEST:
                    return None
                yield b"" if data else PARK
        finally:
            self._loop.cancel_timer(key)
            aside.close()
        return b"".join(parts)

    def _wait_for_room(self, connection: Connection) -> Job:
        key, end = _key(connection), self._loop.now() + PATIENCE
        try:
            while self._count >= MOST:
                if self._loop.now() >= end:
                    raise RequestError(TOO_MANY, f"{MOST} files are being read, and do not come")
                self._line.append(connection.wake)
                self._loop.set_timer(key, end, connection.wake)
                yield PARK
        finally:
            self._loop.cancel_timer(key)

    def _pass_on(self, aside: Aside, connection: Connection) -> Job:
        """Give what comes; the first of it has to come soon."""
        key, end = _key(connection), self._loop.now() + PATIENCE
        self._loop.set_timer(key, end, connection.wake)
        last = b""
        try:
            while (data := aside.read()) is not None:
                if data:
                    self._loop.cancel_timer(key)
                    last = data
                    yield data
                    continue
                if not last and self._loop.now() >= end:
                    raise RequestError(FAILED, late())
                yield PARK
        finally:
            self._loop.cancel_timer(key)
            aside.close()
        if not last:
            raise RequestError(FAILED, "the process that was to answer this has ended")
        if not last.endswith(b"\n"):
            connection.ends = True  # it was killed amid a line

    def _on_end(self) -> None:
        self._count -= 1
        line, self._line = self._line, []
        for wake in line:
            wake()

    def _on_stream_end(self) -> None:
        self._streams -= 1


def late(patience: Ns = PATIENCE) -> str:
    """Return the words for what did not come to an end."""
    return f"it was not read in {patience // SECOND} s: does its file system answer?"


def _key(connection: Connection) -> str:
    return f"{KEY}aside {connection.fd}"


# The configuration.


class Loading(Record):
    """What came of reading the configuration again."""

    changes: Changes | None  # None: it is wrong
    lines: list[str]  # that were said about it
    runs: tuple[tuple[str, RunId], ...] = ()  # of what starts for that, the last lives so far


class Loadings:
    """Who waits for the configuration to be read again."""

    def __init__(self) -> None:
        """Begin with nobody."""
        self._results: dict[Connection, list[Loading]] = {}
        self._told: tuple[Connection, ...] = ()  # of them, those whom the reading under way is for

    def __bool__(self) -> bool:
        """Return whether there is anybody."""
        return bool(self._results)

    def begin(self) -> None:
        """Take note that the files are being read: who comes later gets what comes of the next."""
        self._told = tuple(self._results)

    def tell(self, loading: Loading) -> None:
        """Tell those who have waited when it began."""
        for connection in self._told:
            if connection in self._results:
                self._results[connection].append(loading)
                connection.wake()
        self._told = ()

    def wait(
        self, connection: Connection, post: Callable[[], None], is_over: Callable[[], bool]
    ) -> Generator[bytes | int, None, Loading | None]:
        """Have the files read; return what came of it, or None if that was answered.

        Args:
            connection: who wants it.
            post: asks for it.
            is_over: returns whether nobody will read them any more.
        """
        results = self._results[connection] = []
        try:
            post()
            yield LATER
            while not results:
                if is_over():
                    return Loading(None, [])
                yield PARK
        finally:
            del self._results[connection]
        if results[0].changes is None:
            lines = results[0].lines
            why = "; ".join(lines) or "the configuration is not good"
            yield refusal(RequestError(FAILED, why), problems=lines)
            return None
        return results[0]


def preview(read: Callable[[], MasterSpec]) -> MasterSpec:
    """Read the configuration again.

    Raises:
        RequestError: it is wrong, or cannot be read.
    """
    try:
        return read()
    except (ConfigError, PlanError) as error:
        from lowsuper.config.wording import format_problem  # who has read the files has it

        problems = error.problems if isinstance(error, ConfigError) else (error.problem,)
        why = "; ".join(format_problem(each) for each in problems if each.is_error)
        raise RequestError(FAILED, why) from None
    except (LowsuperError, OSError) as error:
        raise RequestError(FAILED, str(error)) from None
