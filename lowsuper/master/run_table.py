"""Tracks the current run of each daemon, and releases the resources of finished runs."""

from __future__ import annotations

from lowsuper.core.errors import KernelError
from lowsuper.process.launch import Reserve
from lowsuper.process.life import Life

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import RunId
    from lowsuper.master.runtime import Runtime
    from lowsuper.pidfile.life import SmartLife


RELEASE_BATCH = 64  # runs per event loop iteration
RELEASE_TIMER = "close\0"  # NUL cannot occur in a daemon name


class RunTable:
    """The current and finished daemon runs, and the descriptors reserved for them."""

    def __init__(
        self,
        runtime: Runtime,
        log_line: Callable[[str], None],
        *,
        count_smart: Callable[[], int],
        on_release: Callable[[Life | SmartLife], None],
    ) -> None:
        self._runtime, self._loop, self._log_line = runtime, runtime.loop, log_line
        self._count_smart, self._on_release = count_smart, on_release
        self.reserve = Reserve()
        self.current: dict[str, Life | SmartLife] = {}
        self._finished: list[Life | SmartLife] = []

    def reserve_fds(self, name: str) -> None:
        """Ensure that enough descriptors remain to start this daemon and to stop all daemons.

        Raises:
            KernelError: Too few descriptors are available (EMFILE).
        """
        while True:
            try:
                self.reserve.admit(name, self.current, self.count_stop_fds())
            except KernelError:
                if not self._finished:
                    raise
                # After many simultaneous restarts, finished runs hold most of the descriptors.
                self.release_batch()
            else:
                return

    def count_stop_fds(self) -> int:
        """Return the number of descriptors needed to stop all runs: one or two each."""
        return len(self.current) + self._count_smart()

    def retire(self, spec: DaemonSpec, *, takes_leaf: bool) -> Leaf | None:
        """Remove a daemon's previous run, and return its cgroup if that can be reused."""
        before = self.current.pop(spec.name, None)
        if before is None:
            return None
        leaf = before.take_leaf() if takes_leaf and spec.pidfile is None else None
        if not before.over:
            self._finished.append(before)  # abandoned because it survived SIGKILL
        return leaf

    def defer_release(self, life: Life | SmartLife) -> None:
        """Release a run's resources after this event loop iteration."""
        self._finished.append(life)

    def release_batch(self) -> None:
        """Release a batch of finished runs, leaving the rest for later loop iterations."""
        if not self._finished:
            return
        count = max(RELEASE_BATCH, len(self._finished) - len(self.current))  # bounds the backlog
        over, self._finished = self._finished[:count], self._finished[count:]
        if self._finished:
            # The timer only forces another iteration.
            self._loop.set_timer(RELEASE_TIMER, self._loop.now(), lambda: None)
        # A run is listed twice if it finished and was replaced in the same iteration.
        for life in dict.fromkeys(over):
            if self.current.get(life.name) is life:
                if not life.over:
                    continue  # the run has adopted a new process in the meantime
                del self.current[life.name]
            self._release(life)

    def release_all_finished(self) -> None:
        """Release every finished run immediately."""
        while self._finished:
            self.release_batch()

    def detach(self, name: str, run: RunId) -> None:
        """Stop tracking a run, leaving its processes running."""
        life = self.current.get(name)
        if life is not None and life.run == run and not life.over:
            del self.current[name]
            self._finished = [each for each in self._finished if each is not life]
            self._release(life)

    def close(self) -> None:
        """Release every run."""
        self.release_all_finished()
        for life in self.current.values():
            self._release(life)

    def _release(self, life: Life | SmartLife) -> None:
        for pid in life.pids:
            callback = self._runtime.children.get(pid)
            if callback is not None and life.owns(callback):
                del self._runtime.children[pid]
        self._on_release(life)
        try:
            life.release()
        except OSError as error:
            self._log_line(str(error))
