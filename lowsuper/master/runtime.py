"""What a process works with that looks after others: its loop, signals, children and log.

The master has one of these, and so has the process outside of a jail.
"""

from __future__ import annotations

import gc
import os
from time import monotonic_ns

from lowsuper.core.units import SIGCHLD, SIGINT
from lowsuper.linux import pidfd
from lowsuper.linux.inotify import Watcher
from lowsuper.linux.loop import Loop, format_traceback
from lowsuper.process.environment import Surroundings
from lowsuper.process.plan import Limit
from lowsuper.process.spawn import Spawner

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.model import MasterSpec
    from lowsuper.core.units import Ns
    from lowsuper.hooks import runner
    from lowsuper.hooks.runner import Hooks
    from lowsuper.log.master import Log

RLIMIT_NOFILE = 7
NICE = -10
SIGNALS = (1, 2, 3, 10, 12, 15, SIGCHLD)  # HUP INT QUIT USR1 USR2 TERM


MOST_FAILURES = 100  # of the event loop, before it is given up
REAPING: Ns = 5_000_000  # so long in one turn
REAP_KEY = "reap\0"  # of a timer; no daemon has a name with such a character
CONTINUE_KEY = "continue\0"
CONTINUE_INTERVAL: Ns = 100_000_000  # rate limit for a process that is stopped again and again
COLLECT_ALL = 100_000  # turns
"""Python's own collector would look at thousands of daemons at any moment, which takes a while, and
finds nothing, as what is given up refers to itself no more. So each turn ends with a look at what
it has made, and in the last of so many all is looked at, for what nobody has foreseen."""


class Runtime:
    """Starts programs and hears what becomes of them, of files, and of signals."""

    _runner: Hooks | None = None  # until there is a hook
    failures = 0  # of the event loop itself
    survive: Callable[[], None] | None = None  # goes on in another way after one, or returns
    wake_guard: Callable[[], None] | None = None  # see `continue_stopped`
    _turns = 0

    def __init__(
        self,
        log: Log,
        owner: runner.Owner,
        on_signal: Callable[[int], None],
        *,
        spawner: Spawner | None = None,
        null_fd: int = -1,
        limits: tuple[Limit, ...] = (),
    ) -> None:
        """Begin with the loop; `close` ends it.

        Args:
            log: where lines go; closed at the end.
            owner: of hooks.
            on_signal: gets the number of each signal but SIGCHLD.
            spawner: where the helper program is out of reach by now; else one is made.
            null_fd: /dev/null, which a jail may not have; -1: to be opened here.
            limits: those that give programs back what this process has changed of its own.

        Raises:
            KernelError: this machine lacks something.
        """
        self._log, self._owner, self._post_signal = log, owner, on_signal
        self.children: dict[int, Callable[[], None]] = {}
        """What is called when a child has ended, by its pid."""
        self.surroundings = Surroundings(log.put)
        self.loop = Loop(log.put)
        self.loop.watch_signals(SIGNALS, self._on_signal)
        log.attach(self.loop)
        self.null_fd = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC) if null_fd < 0 else null_fd
        self.limits = limits
        self.spawner = spawner or Spawner()
        self.watcher = Watcher(self.loop)
        gc.disable()
        gc.freeze()  # what is there by now is no garbage, and need not be looked at

    def _on_signal(self, signal: int) -> None:
        if signal == SIGCHLD:
            self._reap_some()
        else:
            self._post_signal(signal)

    def _reap_some(self) -> None:
        if not self.reap(monotonic_ns() + REAPING):
            self.loop.set_timer(REAP_KEY, self.loop.now(), self._reap_some)

    def _continue_stopped(self) -> None:
        if not pidfd.stopped_child():
            return
        from lowsuper.process.auxiliary import continue_stopped

        if continue_stopped(self._log.put, self.wake_guard):
            at = self.loop.now() + CONTINUE_INTERVAL
            self.loop.set_timer(CONTINUE_KEY, at, self._continue_stopped)

    def reap(self, until: Ns | None = None) -> bool:
        """Reap every child that has ended; among them orphans that were handed to us.

        A child's own callback has seen its end before, if its pidfd came first in this turn.
        Auxiliary processes that were stopped by a signal are continued.

        Args:
            until: when to leave the rest; None: never.

        Returns:
            Whether there is no rest.
        """
        while (pid := pidfd.peek_child()) != 0:
            if until is not None and monotonic_ns() >= until:
                return False
            callback = self.children.pop(pid, None)
            if callback is not None:
                self.loop.attempt(callback)
            try:
                os.waitpid(pid, os.WNOHANG)
            except ChildProcessError:
                continue  # the callback has reaped it
        if not self.loop.time_of(CONTINUE_KEY):
            self.loop.attempt(self._continue_stopped)
        return True

    @property
    def hooks(self) -> Hooks:
        """What runs the hooks; without one it costs nothing, not even its import."""
        if self._runner is None:
            from lowsuper.hooks.runner import Hooks

            self._runner = Hooks(
                self.loop,
                self.spawner,
                self.children,
                self._owner,
                null_fd=self.null_fd,
                limits=self.limits,
            )
        return self._runner

    def run_turn(self, settle: Callable[[], None], *, sleeps: bool = True) -> None:
        """Run a turn of the loop; where that itself fails and we do not `survive`, end in order.

        Args:
            settle: called after each callback.
            sleeps: if nothing has happened.
        """
        try:
            self.loop.run_turn(settle, sleeps=sleeps)
        except Exception as error:
            self.failures += 1
            if self.failures > MOST_FAILURES:
                raise  # there is no orderly end: the guards kill what is there
            if self.failures == 1:
                self._log.put(f"the event loop has failed: {format_traceback(error)}")
                if self.survive is not None:
                    self.loop.attempt(self.survive)
                self._log.put("so this ends")
                self._post_signal(SIGINT)
        self._turns += 1
        gc.collect(0 if self._turns % COLLECT_ALL else 2)

    def attempt(self, *steps: Callable[[], object]) -> None:
        """Take each of these steps, in order; what fails is said, and keeps nothing up."""
        for step in steps:
            self.loop.attempt(step)

    def close(self) -> None:
        """Write the last lines, and close what belongs to this."""
        self.attempt(self.watcher.close, self.spawner.close, self._log.drain, self.loop.close)
        os.close(self.null_fd)


def set_title(spec: MasterSpec) -> None:
    """Set the process title of the master."""
    import prctl

    title = spec.procname_master or "lowsuper master"
    prctl.set_proctitle(f"{spec.procname_prefix}{title}{spec.procname_append}")


def come_before_daemons() -> None:
    """Let the scheduler prefer the master to its daemons, which stay as they would be without it.

    A master that waits for the clone of its next daemon behind those that it has just started,
    or for its turn on a machine that they keep busy, is a slow one. What it starts gets the usual
    priority by itself: see SCHED_RESET_ON_FORK in sched(7), Linux 2.6.32. A priority that someone
    has chosen is left alone.
    """
    if os.getpriority(os.PRIO_PROCESS, 0) != 0 or os.sched_getscheduler(0) != os.SCHED_OTHER:
        return
    try:
        flags = os.SCHED_OTHER | os.SCHED_RESET_ON_FORK
        os.sched_setscheduler(0, flags, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, 0, NICE)
    except PermissionError:
        return  # not root: as good as it was before


def raise_file_limit() -> tuple[Limit, ...]:
    """Let the master open as many files as it may; return what gives daemons their old limit."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return ()
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return (Limit(RLIMIT_NOFILE, soft, hard),)
