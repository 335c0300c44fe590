"""Finds out when daemons are ready, and whether they are well, each in the way that is configured.

Where the kernel tells, nothing is asked twice: files and sockets appear by inotify, a pipe by
epoll. Where only trying helps (a TCP port, a command, a socket to which nobody listens yet) it is
tried again after a pause that grows from 20 ms to 1 s. Nothing is left that could wake the master
once a daemon is ready, unless it has checks: each of those is one look.

It is looked from where the daemon is: below its own root, and in its own network namespace. A
look at a file system that does not answer would block, so a path on one is not for this.
"""

from __future__ import annotations

import os
from errno import EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOENT, ENOMEM, ENOTDIR

from lowsuper.core.events import Checked, Ready, Unready
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND
from lowsuper.linux.inotify import look_at
from lowsuper.linux.kept import Kept
from lowsuper.linux.loop import READ

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedPipe
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.inotify import Look, Watcher
    from lowsuper.linux.loop import Loop
    from lowsuper.log.tail import Rings
    from lowsuper.process.life import Life
    from lowsuper.process.plan import Environment, SpawnPlan
    from lowsuper.process.spawn import Spawner

    class Probe(Protocol):
        """One way to be ready; begins when it is made."""

        def close(self) -> None:
            """Stop, and leave nothing that wakes the master."""

    class CheckObserver(Protocol):
        """Distinguishes health checks from clients: see `process.activation`."""

        def begin_check(self, name: str) -> bool:
            """Note that a check is due; return whether it may run."""

        def end_check(self, name: str, *, failed: bool) -> None:
            """Note that no check is running any more."""


PATIENCE: Ns = 10 * SECOND  # with a command, or a server that was asked
SHORTEST_PAUSE: Ns = SECOND // 50
LONGEST_PAUSE: Ns = SECOND
KEY = "ready\0"  # of timers; no daemon has a name with such a character
CHECK_KEY = "health\0"
SHORT = (EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOMEM)
"""What the kernel says when it lacks something that it may have in a moment."""
NOT_THERE = (ENOENT, ENOTDIR)
HELD = " is held by "  # in what is found of an address at which another program listens


class Prober:
    """The wait for one run of one daemon. Closed when it is ready, or by `close`.

    Or `once` a look at it, which is closed by whatever is found first.
    """

    def __init__(
        self,
        loop: Loop,
        name: str,
        run: RunId,
        post: Callable[[str, DaemonEvent], None],
        *,
        once: bool = False,
        patience: Ns = PATIENCE,
        report: Callable[[str, str], None] | None = None,
    ) -> None:
        """Begin without a probe, which is to be set at once.

        Args:
            loop: to wait with.
            name: of the daemon.
            run: of the daemon.
            post: takes Ready and Unready, or Checked.
            once: it is a check of one that is ready.
            patience: with a command, or a server that was asked.
            report: called with the name and the reason when the probe cannot be run.
        """
        self._report = report
        self.starved_at: Ns = 0  # when the master last lacked the resources to run the probe
        self._loop, self.name, self.run, self._post = loop, name, run, post
        self._once, self.patience = once, patience
        self._key = (CHECK_KEY if once else KEY) + name
        self._finding = ""
        self._pause = SHORTEST_PAUSE
        self.probe: Probe | None = None
        self.is_closed = False

    def succeed(self) -> None:
        """It is ready, or well."""
        if not self.is_closed:
            self.close()
            self._post(self.name, Checked(self.run) if self._once else Ready(self.run))

    def find(self, finding: str) -> None:
        """Report evidence that the daemon is not ready, or not healthy. Compare `unknown`."""
        if self._once and not self.is_closed:
            self.close()
            self._post(self.name, Checked(self.run, finding))
        elif not self.is_closed and finding != self._finding:
            self._finding = finding
            self._post(self.name, Unready(self.run, finding))

    def retry(self, call: Callable[[], None]) -> None:
        """Call after a pause, which is longer than the last one."""
        self.wait(self._pause, call)
        self._pause = min(2 * self._pause, self.patience if self._once else LONGEST_PAUSE)

    def hurry(self) -> None:
        """Something has changed: pauses are short again."""
        self._pause = SHORTEST_PAUSE

    def wait(self, span: Ns, call: Callable[[], None]) -> None:
        """Set the only timer."""
        if not self.is_closed:
            self._loop.set_timer(self._key, self._loop.now() + span, call)

    def attempt(self, call: Callable[[], None], again: Callable[[], None]) -> None:
        """Run one step of a probe. An exception is never evidence: the result is `unknown`."""
        try:
            call()
        except OSError as error:
            self.unknown(str(error), again, error.errno)
        except (ValueError, ImportError) as error:
            self.unknown(str(error), again)

    def unknown(self, reason: str, again: Callable[[], None], errno: int | None = 0) -> None:
        """Report that the probe could not be run, and call `again` after a delay.

        No Checked event is posted, so the attempt counts neither as a failure nor as a success.
        """
        if self.is_closed:
            return
        if errno in SHORT:
            self.starved_at = self._loop.now()
        if self._report is not None:
            self._report(self.name, reason)
        if not self._once:
            self.find(reason)  # only shown in the status
        self.retry(again)

    def cancel(self) -> None:
        """Forget the timer."""
        self._loop.cancel_timer(self._key)

    def close(self) -> None:
        """Stop to wait."""
        if self.is_closed:
            return
        self.is_closed = True
        self.cancel()
        if self.probe is not None:
            self.probe.close()


# The ways.


class FileProbe:
    """Something was put at a path, or has changed there, since the daemon was started."""

    def __init__(
        self, prober: Prober, watcher: Watcher, path: str, title: str, *, before: Look
    ) -> None:
        """Begin to look; the prober is told what is found.

        Args:
            prober: to tell.
            watcher: of files.
            path: as it is seen from here.
            title: as the configuration has it.
            before: what was there before the daemon was started; None: nothing that matters.
        """
        self._prober, self._watcher, self._path, self._title = prober, watcher, path, title
        self._before = before
        self._number = watcher.expect(path, self._look)
        self._look()

    def _look(self) -> None:
        try:
            os.stat(self._path)
        except OSError as error:
            if error.errno in NOT_THERE:
                self._prober.find(f"{self._title} is not there")
            else:
                self._prober.find(f"{self._title}: {error.strerror}")
            return
        if self._before is not None and look_at(self._path) == self._before:
            self._prober.find(f"{self._title} has not changed since before it was started")
        else:
            self._prober.succeed()

    def close(self) -> None:
        """Look no more."""
        self._watcher.remove(self._number)


class PipeProbe:
    """The daemon writes a newline to a descriptor that it was started with."""

    def __init__(self, prober: Prober, pipe: Pipe, number: str) -> None:
        """Begin to look; the prober is told what is found."""
        self._prober, self._pipe, self._number = prober, pipe, number
        pipe.on_change = self._look
        self._look()

    def _look(self) -> None:
        if self._pipe.is_ready:
            self._prober.succeed()
        elif self._pipe.is_closed:
            self._prober.find(f"it has closed descriptor {self._number} without a line")
        else:
            self._prober.find(f"nothing came over descriptor {self._number}")

    def close(self) -> None:
        """Look no more."""
        self._pipe.on_change = None


class NotifyProbe:
    """The daemon notifies; whoever listens to it posts Ready."""

    def __init__(self, prober: Prober) -> None:
        """Begin to look; the prober is told what is found."""
        prober.find("it has not notified")

    def close(self) -> None:
        """Look no more."""


class Pipe:
    """Our end of a pipe of which a daemon has the other; closes itself when it has told."""

    __slots__ = ("_fd", "_loop", "is_closed", "is_ready", "on_change", "run")

    def __init__(self, loop: Loop, run: RunId, fd: int, is_ready: bool = False) -> None:
        """Watch the read end; after a re-exec, -1 stands for a pipe that is already closed."""
        self._loop, self.run, self._fd = loop, run, fd
        self.is_ready, self.is_closed = is_ready, fd < 0
        self.on_change: Callable[[], None] | None = None
        if fd >= 0:
            loop.watch(fd, READ, self._on_readable)

    def hand_over(self) -> SavedPipe:
        """Return the constructor's arguments for the next program."""
        return self.run, Kept(self._fd), self.is_ready

    def _on_readable(self) -> None:
        try:
            data = os.read(self._fd, 4096)
        except BlockingIOError:
            return
        self.is_ready = b"\n" in data
        if self.is_ready or not data:
            self.close()
            if self.on_change is not None:
                self.on_change()

    def close(self) -> None:
        """Look no more."""
        if self._fd >= 0:
            self.is_closed = True
            self._loop.unwatch(self._fd)
            os.close(self._fd)
            self._fd = -1


# All of them.


class Crew:
    """What probes need of the master that they belong to."""

    __slots__ = ("children", "find_output", "loop", "null_fd", "put_over", "spawner")

    def __init__(
        self,
        loop: Loop,
        spawner: Spawner,
        children: dict[int, Callable[[], None]],
        put_over: Callable[[Life], None],
        *,
        null_fd: int,
        find_output: Callable[[DaemonSpec], tuple[Rings | None, int]],
    ) -> None:
        """Take what it is made of.

        Args:
            loop: to wait with.
            spawner: to start commands with.
            children: whom to call when a child of the master has ended.
            put_over: releases a life after this turn.
            null_fd: /dev/null.
            find_output: returns who has the last lines of a daemon in memory, and its user.
        """
        self.loop, self.spawner, self.children = loop, spawner, children
        self.put_over, self.null_fd = put_over, null_fd
        self.find_output = find_output


class Launch(Record):
    """With what a daemon was started."""

    directory: str  # the master's, absolute
    environment: Environment  # of all daemons
    find_plan: Callable[[], SpawnPlan]  # can raise OSError for an adopted daemon
