"""Sends signals to daemons, and renews the kill deadlines of legion daemons."""

from __future__ import annotations

from errno import EAGAIN, EIO, EMFILE, ENFILE, ENOBUFS, ENOMEM

from lowsuper.core.events import (
    Halt,
)
from lowsuper.process.life import Life

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.loop import Loop
    from lowsuper.master.run_table import RunTable
    from lowsuper.pidfile.life import SmartLife


TRANSIENT_ERRORS = (EAGAIN, EIO, EMFILE, ENFILE, ENOBUFS, ENOMEM)
RETRY_DELAY: Ns = 100_000_000


class RunSignaller:
    """Signals and kills daemon runs, retrying when the kernel is short of resources."""

    def __init__(
        self,
        loop: Loop,
        table: RunTable,
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
    ) -> None:
        self._loop, self._table, self._post, self._log_line = loop, table, post, log_line

    def signal(
        self, name: str, run: RunId, signal: int, *, group: bool = True, wakes: bool = False
    ) -> None:
        """Signal a daemon's main process, or its remaining processes if that has exited.

        `group` includes the process group. `wakes` also continues processes stopped by SIGSTOP.
        """

        def tell(life: Life | SmartLife) -> None:
            life.signal(signal, group=group)
            if wakes:
                life.wake()

        self._act(name, run, "signal", tell)

    def kill(self, name: str, run: RunId) -> None:
        """Send SIGKILL to every process of a daemon."""
        self._act(name, run, "kill", lambda life: life.kill())

    def _act(
        self,
        name: str,
        run: RunId,
        what: str,
        act: Callable[[Life | SmartLife], None],
        told: str = "",
    ) -> None:
        """Apply an operation to a run that is still active, retrying after transient errors.

        An error is logged only if it differs from `last_error`.
        """
        life = self._table.current.get(name)
        if life is None or life.run != run or life.over:
            return
        try:
            act(life)
        except OSError as error:
            why = str(error)
            if why != told:
                self._log_line(f"{name}: cannot {what} the daemon: {why}")
            if error.errno in TRANSIENT_ERRORS:
                at = self._loop.now() + RETRY_DELAY
                self._loop.set_timer(
                    f"{what}\0{name}", at, lambda: self._act(name, run, what, act, why)
                )

    def fence(self, is_member: Callable[[str], bool], until: Ns) -> None:
        """Arrange for a legion's daemons to be killed by a CLOCK_BOOTTIME deadline."""
        for name, life in self._table.current.items():
            if life.over or not is_member(name):
                continue
            try:
                is_fenced = life.fence(until)
            except OSError as error:
                # A transient error is no reason to stop the daemon. A deadline remains in force,
                # and the next renewal repeats the check.
                self._log_line(f"{name}: cannot verify the legion deadline: {error}")
                is_fenced = error.errno in TRANSIENT_ERRORS
            if not is_fenced:
                self._post(name, Halt("the legion deadline cannot be enforced if the master dies"))
