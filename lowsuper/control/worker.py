"""Worker processes for control requests that read files.

A configuration or log file may be on an unresponsive file system, which must not block the master.
A worker is a fork without exec, so it has the master's state, privileges, directory and namespaces,
and needs no executable. It keeps only a pipe to the master, and is killed when the master exits.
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
    """A worker's task. It yields output chunks, or `PARK` to wait on its own event loop."""

MOST = 8  # short-lived workers; further requests wait for a free slot
MOST_STREAMS = 32  # workers that run until their client disconnects
PIECE = 64 * 1024
LONGEST = 16 << 20  # limits the result of `gather`
PATIENCE: Ns = 9 * SECOND  # shorter than the lowsuper client's timeout


class Aside:
    """A forked worker process and the pipe that carries its output."""

    __slots__ = ("_loop", "_on_end", "_pidfd", "_read_fd", "_wake")

    def __init__(
        self, loop: Loop, work: Work, wake: Callable[[], None], on_end: Callable[[], None]
    ) -> None:
        """Fork a worker that runs `work`.

        Args:
            wake: Called when output is available to `read`.
            on_exit: Called once after the worker exits.

        Raises:
            KernelError: The pipe or the process cannot be created.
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
        """Return a chunk of output, b"" if none is available yet, or None at end of file."""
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
        """Close the pipe and kill the worker, without waiting for it to exit."""
        if self._read_fd >= 0:
            self._loop.unwatch(self._read_fd)
            os.close(self._read_fd)
            self._read_fd = -1
        if self._pidfd >= 0:
            pidfd.send_signal(self._pidfd, SIGKILL)

    def _on_output(self) -> None:
        self._loop.unwatch(self._read_fd)  # until `read` has drained the pipe
        self._wake()

    def _on_exit(self) -> None:
        # The event loop reaps the worker when it handles SIGCHLD.
        self._loop.unwatch(self._pidfd)
        os.close(self._pidfd)
        self._pidfd = -1
        self._on_end()


def _work_alone(work: Work) -> int:
    """Run a task in the worker process and return the exit status."""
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
    """Starts workers for control requests and limits how many run concurrently."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._count = self._streams = 0
        self._line: list[Callable[[], None]] = []  # called when a slot becomes free

    def stream(self, connection: Connection, work: Work) -> Job:
        """Start a long-running worker and yield its output.

        Raises:
            RequestError: There are too many streams, or the first output timed out.
        """
        if self._streams >= MOST_STREAMS:
            why = f"too many clients are following logs (maximum {MOST_STREAMS}); try again later"
            raise RequestError(TOO_MANY, why)
        aside = Aside(self._loop, work, connection.wake, self._on_stream_end)
        self._streams += 1
        yield from self._pass_on(aside, connection)

    def answer(self, connection: Connection, work: Work) -> Job:
        """Start a short-lived worker and yield its output.

        Raises:
            RequestError: The wait for a free slot or for the first output timed out.
        """
        yield from self._wait_for_room(connection)
        aside = Aside(self._loop, work, connection.wake, self._on_end)
        self._count += 1
        yield from self._pass_on(aside, connection)

    def gather(
        self, connection: Connection, work: Work, patience: Ns = PATIENCE
    ) -> Generator[bytes | int, None, bytes | None]:
        """Return a worker's complete output, or None if it times out or is too large."""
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
                    raise RequestError(TOO_MANY, f"too many blocked file reads (maximum {MOST})")
                self._line.append(connection.wake)
                self._loop.set_timer(key, end, connection.wake)
                yield PARK
        finally:
            self._loop.cancel_timer(key)

    def _pass_on(self, aside: Aside, connection: Connection) -> Job:
        """Yield a worker's output. The timeout applies only to the first chunk."""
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
            raise RequestError(FAILED, "the worker process exited without a response")
        if not last.endswith(b"\n"):
            connection.ends = True  # the worker was killed in the middle of a line

    def _on_end(self) -> None:
        self._count -= 1
        line, self._line = self._line, []
        for wake in line:
            wake()

    def _on_stream_end(self) -> None:
        self._streams -= 1


def late(patience: Ns = PATIENCE) -> str:
    """Return the error message for a file read that timed out."""
    return f"read timed out after {patience // SECOND} s; check that the file system is responding"


def _key(connection: Connection) -> str:
    return f"{KEY}worker {connection.fd}"


# Configuration reloads.


class Loading(Record):
    """The result of rereading the configuration."""

    changes: Changes | None  # None if the configuration is invalid
    lines: list[str]  # errors and warnings
    runs: tuple[tuple[str, RunId], ...] = ()  # the previous run ID of each daemon that will start


class Loadings:
    """The clients that are waiting for the result of a reload."""

    def __init__(self) -> None:
        self._results: dict[Connection, list[Loading]] = {}
        self._told: tuple[Connection, ...] = ()  # clients that were waiting when the read started

    def __bool__(self) -> bool:
        """Return whether any client is waiting."""
        return bool(self._results)

    def begin(self) -> None:
        """Record that a read has started. Later clients wait for the next read."""
        self._told = tuple(self._results)

    def tell(self, loading: Loading) -> None:
        """Deliver the result to the clients that were waiting when the read started."""
        for connection in self._told:
            if connection in self._results:
                self._results[connection].append(loading)
                connection.wake()
        self._told = ()

    def wait(
        self, connection: Connection, post: Callable[[], None], is_over: Callable[[], bool]
    ) -> Generator[bytes | int, None, Loading | None]:
        """Request a reload and return its result, or yield an error response and return None.

        Args:
            post: Queues the reload request.
            is_cancelled: Returns True if this process will not read the configuration after all.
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
            why = "; ".join(lines) or "invalid configuration"
            yield refusal(RequestError(FAILED, why), problems=lines)
            return None
        return results[0]


def preview(read: Callable[[], MasterSpec]) -> MasterSpec:
    """Read the configuration without applying it.

    Raises:
        RequestError: The configuration is invalid or unreadable.
    """
    try:
        return read()
    except (ConfigError, PlanError) as error:
        from lowsuper.config.wording import format_problem  # already imported by the parser

        problems = error.problems if isinstance(error, ConfigError) else (error.problem,)
        why = "; ".join(format_problem(each) for each in problems if each.is_error)
        raise RequestError(FAILED, why) from None
    except (LowsuperError, OSError) as error:
        raise RequestError(FAILED, str(error)) from None
