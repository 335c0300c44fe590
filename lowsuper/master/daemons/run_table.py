"""Tracks the current run of each daemon, and releases the resources of finished runs."""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.core.base.errors import KernelError
from lowsuper.process.launch import FdReserve
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.core.base.aliases import make_alias
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.pidfile.smart_run import SmartDaemonRun
lazy from lowsuper.process.context import ProcessContext
lazy from lowsuper.process.daemon_run import DaemonRun

RELEASE_BATCH = 64  # runs per event loop iteration
RELEASE_TIMER = "close"


class RunTable:
    """The current and finished daemon runs, and the descriptors reserved for them."""

    def __init__(
        self,
        context: ProcessContext,
        *,
        count_smart: Callable[[], int],
        on_release: Callable[[DaemonRun | SmartDaemonRun], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._count_smart = count_smart
        self._on_release = on_release
        self.reserve = FdReserve()
        self.current: dict[str, DaemonRun | SmartDaemonRun] = {}
        self.kept: dict[str, DaemonRun | SmartDaemonRun] = {}  # by alias; see `daemons.kept`
        self._finished: list[DaemonRun | SmartDaemonRun] = []

    def reserve_fds(self, name: str) -> None:
        """Ensure that enough descriptors remain to start this daemon and to stop all daemons.

        Raises:
            KernelError: Too few descriptors are available (EMFILE).
        """
        # A daemon takes two to six descriptors, and more for logs. At the master's hard limit,
        # further starts are postponed.
        while True:
            try:
                self.reserve.admit(name, self.current, self.count_stop_fds())
            except KernelError:
                if not self._context.release_finished() and not self._finished:
                    raise
                # After many simultaneous restarts, finished runs hold most of the descriptors.
                self.release_batch()
            else:
                return

    def count_stop_fds(self) -> int:
        """Return the number of descriptors needed to stop all runs: one or two each."""
        return len(self.current) + len(self.kept) + self._count_smart()

    def list_kept(self, name: str) -> list[DaemonRun | SmartDaemonRun]:
        """Return a daemon's kept runs that still have processes."""
        return [each for each in self.kept.values() if each.name == name and not each.over]

    def retire(self, spec: DaemonSpec, *, takes_leaf: bool) -> LeafCgroup | None:
        """Remove a daemon's previous run, and return its cgroup if that can be reused."""
        previous = self.current.pop(spec.name, None)
        if previous is None:
            return None
        leaf = previous.take_leaf() if takes_leaf and spec.pidfile is None else None
        if not previous.over:
            self._finished.append(previous)  # abandoned because it survived SIGKILL
        return leaf

    def defer_release(self, daemon_run: DaemonRun | SmartDaemonRun) -> None:
        """Release a run's resources after this event loop iteration."""
        self._finished.append(daemon_run)
        if isinstance(daemon_run, DaemonRun):
            self._context.note_exit(daemon_run)

    def release_batch(self) -> None:
        """Release a batch of finished runs, leaving the rest for later loop iterations."""
        if not self._finished:
            return
        count = max(RELEASE_BATCH, len(self._finished) - len(self.current))  # bounds the backlog
        batch, self._finished = self._finished[:count], self._finished[count:]
        if self._finished:
            # The timer only forces another iteration.
            self._loop.set_timer(RELEASE_TIMER, self._loop.now(), lambda: None)
        # A run is listed twice if it finished and was replaced in the same iteration.
        for daemon_run in dict.fromkeys(batch):
            if self.current.get(daemon_run.name) is daemon_run:
                if not daemon_run.over:
                    continue  # the run has adopted a new process in the meantime
                del self.current[daemon_run.name]
            elif self.kept:
                alias = make_alias(daemon_run.name, daemon_run.run)
                if self.kept.get(alias) is daemon_run:
                    del self.kept[alias]
            self._release(daemon_run)

    def release_all_finished(self) -> None:
        """Release every finished run and command immediately."""
        self._context.release_finished()
        while self._finished:
            self.release_batch()

    def detach(self, name: str, run: RunId) -> None:
        """Stop tracking a run, leaving its processes running."""
        daemon_run = self.current.get(name)
        if daemon_run is not None and daemon_run.run == run and not daemon_run.over:
            del self.current[name]
            self._finished = [each for each in self._finished if each is not daemon_run]
            self._release(daemon_run)

    def close(self) -> None:
        """Release every run."""
        self.release_all_finished()
        for daemon_run in (*self.current.values(), *self.kept.values()):
            self._release(daemon_run)

    def _release(self, daemon_run: DaemonRun | SmartDaemonRun) -> None:
        for pid in daemon_run.pids:
            callback = self._context.children.find_callback(pid)
            if callback is not None and daemon_run.owns(callback):
                self._context.children.forget(pid)
        self._on_release(daemon_run)
        try:
            daemon_run.release()
        except OSError as error:
            self._context.log_line(str(error))
