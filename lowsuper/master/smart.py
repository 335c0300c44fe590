"""Connects smart daemons to the `pidfile` package, which is imported on first use."""

from __future__ import annotations

from lowsuper.core.daemon import Up
from lowsuper.core.errors import KernelError
from lowsuper.core.events import (
    Emptied,
    Exited,
    Reaped,
    Unseen,
)
from lowsuper.core.model import has_smart, is_attended
from lowsuper.core.notes import DaemonReaped
from lowsuper.process.life import Life
from lowsuper.process.spawn import Child

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.events import Absent, DaemonEvent, Found, HeldBy
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.reexec import Snapshot
    from lowsuper.core.units import RunId
    from lowsuper.master.readiness import ReadinessChecks
    from lowsuper.master.run_table import RunTable
    from lowsuper.master.runtime import Runtime
    from lowsuper.pidfile.adopt import Governor
    from lowsuper.pidfile.life import Informant, SmartLife
    from lowsuper.process.killdomain import Domains
    from lowsuper.process.launch import Start


class SmartDaemons:
    """Creates the runs of smart daemons, whether launched or adopted through a pidfile."""

    manager: Governor | None = None
    exit_source: Informant | None = None  # reports exit statuses of non-child processes

    def __init__(
        self,
        runtime: Runtime,
        table: RunTable,
        domains: Domains,
        readiness: ReadinessChecks,
        *,
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
        log_event: Callable[[Note], None],
    ) -> None:
        self._runtime, self._loop, self._table = runtime, runtime.loop, table
        self._domains, self._readiness = domains, readiness
        self._post, self._log_line, self._log_event = post, log_line, log_event

    def get_manager(self) -> Governor:
        """Return the smart daemon manager, importing and creating it on first use."""
        if self.manager is None:
            from lowsuper.pidfile.adopt import Governor

            self.manager = Governor(
                self._loop,
                self._domains,
                self._runtime.watcher,
                children=self._runtime.children,
                begin_life=self._create_run,
                post=self._post,
                say=self._log_line,
                helper=self._runtime.spawner.identify_helper(),
            )
        return self.manager

    def open_records(self, spec: MasterSpec) -> None:
        """Open the directory of pidfile records if the configuration has a smart daemon.

        Raises:
            KernelError: The directory cannot be opened or is not trustworthy.
        """
        if has_smart(spec):
            self.get_manager().open(spec)

    def find_running(self, spec: DaemonSpec, run: RunId) -> Found | Absent | Unseen | HeldBy:
        """Check whether a smart daemon is running and, if so, monitor it."""
        if not self.get_manager().holds(spec.name):
            try:
                self._table.reserve_fds(spec.name)
            except KernelError as error:
                return Unseen(run, f"cannot check whether {spec.name} is running: {error}")
        return self.get_manager().look(spec, run)

    def record_launch(self, spec: DaemonSpec, leaf: Leaf) -> None:
        """Record the cgroup in which a daemon is about to be launched."""
        self.get_manager().launching(spec, leaf)

    def track(
        self, spec: DaemonSpec, run: RunId, start: Start, child: Child, leaf: Leaf | None
    ) -> None:
        """Track the launch command of a smart daemon."""
        smart = self._create_run(spec, run)
        launch = Life(
            self._loop,
            run,
            start.plan,
            child=child,
            leaf=leaf,
            rung=start.rung,
            post=smart.on_launch,
        )
        self._runtime.children[child.pid] = launch.on_exit
        smart.launched(launch)
        self._readiness.track(spec, run, smart)
        self.get_manager().launched(spec, run, smart, launch)

    def _create_run(self, spec: DaemonSpec, run: RunId) -> SmartLife:
        """Add a smart daemon run, still without a process, to the run table and return it."""
        from lowsuper.pidfile.life import SmartLife, find_patience

        name = spec.name

        def post(event: DaemonEvent) -> None:
            self._post(name, event)
            if isinstance(event, Reaped):
                self._log_event(DaemonReaped(name, life.reaped_pid, event.status))
            elif life.over and isinstance(event, Exited | Emptied):
                self._table.defer_release(life)

        before = self._table.current.get(name)
        if before is not None:
            self._table.defer_release(before)
        life = SmartLife(
            self._loop,
            name,
            run,
            post=post,
            patience=find_patience(spec),
            informant=self.exit_source,
        )
        self._table.current[name] = life
        if is_attended(spec):
            self._readiness.get_monitor().begin(spec, run, life, found=True)
        return life

    def resume(self, snapshot: Snapshot, locate: Callable[[str], str]) -> None:
        """Take over the pidfiles of smart daemons. `locate` makes a path absolute."""
        saved = snapshot.saved["runs"]["smart"]
        if saved is not None:
            self.get_manager().resume({spec.name: spec for spec, _ in snapshot.daemons}, saved)
            return
        for spec, state in snapshot.daemons:  # the state is older than version 3
            if spec.pidfile is not None:
                self.get_manager().open(snapshot.spec)
                if isinstance(state, Up):
                    self.get_manager().recall(spec, locate(spec.pidfile), state.pid, snapshot.taken)
