"""The resources that every component needs to start and track processes."""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.process.children import Children
from lowsuper.process.env.environment import ExecContext
lazy from lowsuper.core.report.log_events import LogEvent
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.process.command_fences import CommandFences
lazy from lowsuper.process.daemon_run import DaemonRun
lazy from lowsuper.process.plan import SpawnLimit
lazy from lowsuper.process.spawn import Spawner


class ProcessContext:
    """The event loop, log and children of a process. `master.runtime` extends this class."""

    def __init__(
        self,
        loop: EventLoop,
        spawner: Spawner,
        log_line: Callable[[str], None],
        log_event: Callable[[LogEvent], None],
        *,
        null_fd: int,
        limits: tuple[SpawnLimit, ...] = (),
    ) -> None:
        """Store the resources, which the caller closes.

        Args:
            null_fd: A descriptor for /dev/null, which a jail may lack.
            limits: This process's original resource limits, to be restored in its children.
        """
        self.loop = loop
        self.spawner = spawner
        self.null_fd = null_fd
        self.limits = limits
        self.log_line = log_line
        self.log_event = log_event
        self.find_log_path: Callable[[], str | None] = lambda: None
        self.exec_context = ExecContext(log_line)
        self.children = Children(loop)
        self.exited: set[int] = set()
        """Children whose exit a pidfd has reported. They can be reaped without a search."""
        self.command_fences: CommandFences | None = None  # exists if a legion is configured
        self.is_run = False  # the master serves a command of `run`, or `launch`
        self._finished: list[DaemonRun] = []

    def note_exit(self, run: DaemonRun) -> None:
        """Add the child of a run to `exited` if the run is over."""
        # Without its callback, the child has been reaped and the PID may have been reused.
        if run.over and self.children.find_callback(run.pid) == run.on_exit:
            self.exited.add(run.pid)

    def defer_release(self, run: DaemonRun) -> None:
        """Have `release_finished` release a command, which its own callbacks must not do."""
        self._finished.append(run)
        self.note_exit(run)

    def release_finished(self) -> bool:
        """Close the descriptors of finished commands; return whether there were any."""
        finished = self._finished
        self._finished = []
        for run in finished:
            if self.children.find_callback(run.pid) == run.on_exit:
                self.children.forget(run.pid)
            try:
                run.release()
            except OSError as error:
                self.log_line(str(error))
        return bool(finished)
