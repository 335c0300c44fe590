"""Performs the actions of the daemon state machines, and reports results as events.

This module makes no decisions. It connects the components that do the work: `starter`,
`signaller`, `readiness`, `smart` and `run_table`.
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.core.daemon import Awaiting, Looking, Starting, Up
from lowsuper.core.events import (
    SpawnFailed,
    Timer,
    Unseen,
)
from lowsuper.core.model import has_smart, is_attended
from lowsuper.linux.pidfd import peek_child_status
from lowsuper.master.prepare import Preparer
from lowsuper.master.readiness import ReadinessChecks
from lowsuper.master.run_table import RunTable
from lowsuper.master.signaller import RunSignaller
from lowsuper.master.smart import SmartDaemons
from lowsuper.master.starter import DaemonStarter
from lowsuper.process.life import Life

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from lowsuper.control.instance import Claim
    from lowsuper.core.daemon import State
    from lowsuper.core.events import Absent, DaemonEvent, Found, HeldBy, NotNamed
    from lowsuper.core.handover import SavedRuns
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.units import Ns, RunId
    from lowsuper.master.logs import Logs
    from lowsuper.master.runtime import Runtime
    from lowsuper.pidfile.life import SmartLife
    from lowsuper.process.killdomain import Domains
    from lowsuper.process.plan import Environment, Identity


class Runs:
    """Routes daemon actions to the components that start, signal and check daemons."""

    def __init__(
        self,
        runtime: Runtime,
        domains: Domains,
        logs: Logs,
        claim: Claim | None,
        *,
        get_spec: Callable[[], MasterSpec],
        legion_deadline: Callable[[str], Ns],
        legion_environment: Callable[[DaemonSpec, Environment], Environment],
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
        log_event: Callable[[Note], None],
        on_status: Callable[[str], None],
    ) -> None:
        self._runtime, self._loop, self._post = runtime, runtime.loop, post
        self.table: RunTable = RunTable(
            runtime,
            log_line,
            count_smart=lambda: 0 if self.smart.manager is None else self.smart.manager.count,
            on_release=self._on_release,
        )
        self.preparer: Preparer = Preparer(
            logs,
            domains,
            runtime.surroundings,
            lambda: self._readiness.get_monitor(),  # noqa: PLW0108
            get_spec=get_spec,
            legion_environment=legion_environment,
            null_fd=runtime.null_fd,
            limits=runtime.limits,
            find_place=lambda: "" if claim is None else claim.directory,
        )
        self.signaller = RunSignaller(runtime.loop, self.table, post, log_line)
        self._readiness: ReadinessChecks = ReadinessChecks(
            runtime,
            self.table,
            self.preparer,
            domains,
            logs,
            claim=claim,
            post=post,
            log_line=log_line,
            on_status=on_status,
        )
        self.smart: SmartDaemons = SmartDaemons(
            runtime,
            self.table,
            domains,
            self._readiness,
            post=post,
            log_line=log_line,
            log_event=log_event,
        )
        self.starter = DaemonStarter(
            runtime,
            self.table,
            self.preparer,
            domains,
            readiness=self._readiness,
            smart=self.smart,
            signaller=self.signaller,
            get_spec=get_spec,
            legion_deadline=legion_deadline,
            post=post,
            log_line=log_line,
        )

    # Actions of the daemon state machine.

    def spawn(self, spec: DaemonSpec, run: RunId) -> SpawnFailed | None:
        """Start a daemon. An immediate failure is returned; later results are events."""
        return self.starter.start(spec, run)

    def signal(
        self, name: str, run: RunId, signal: int, *, group: bool = True, wakes: bool = False
    ) -> None:
        """Send a signal to a daemon: see `RunSignaller.signal`."""
        self.signaller.signal(name, run, signal, group=group, wakes=wakes)

    def kill(self, name: str, run: RunId) -> None:
        """Send SIGKILL to every process of a daemon."""
        self.signaller.kill(name, run)

    def await_ready(self, spec: DaemonSpec, run: RunId) -> None:
        """Probe a daemon until its state changes, posting Unready and Ready events."""
        self._readiness.await_ready(spec, run)

    def check(self, spec: DaemonSpec, run: RunId, at: Ns) -> None:
        """Schedule a health check. A change of the daemon's state cancels the check."""
        self._readiness.check(spec, run, at, self.starter.activation)

    def look(self, spec: DaemonSpec, run: RunId) -> Found | Absent | Unseen | HeldBy:
        """Check whether a smart daemon is running and, if so, monitor it."""
        return self.smart.find_running(spec, run)

    def name(self, spec: DaemonSpec, run: RunId) -> Found | NotNamed:
        """Write a pidfile on behalf of a running daemon."""
        return self.smart.get_manager().name(spec, run)

    def unname(self, spec: DaemonSpec, run: RunId) -> None:
        """Remove a pidfile that the master wrote, unless it has been replaced."""
        self.smart.get_manager().unname(spec, run)

    def leave(self, spec: DaemonSpec, run: RunId) -> None:
        """Stop supervising a smart daemon, leaving its processes running."""
        self.smart.get_manager().leave(spec)
        self.table.detach(spec.name, run)

    def set_timer(self, name: str, run: RunId, at: Ns) -> None:
        """Set a daemon's timer, replacing the previous one."""
        self._loop.set_timer(name, at, lambda: self._on_timer(name, run))

    def _on_timer(self, name: str, run: RunId) -> None:
        if self._readiness.monitor is not None:
            later = self._readiness.monitor.awaited_until(name, run)
            if later > monotonic_ns():
                self.set_timer(name, run, later)
                return
        self._post(name, Timer(run))

    def cancel_timer(self, name: str) -> None:
        """Cancel a daemon's timer."""
        self._loop.cancel_timer(name)

    # Client requests.

    def leaf_of(self, name: str) -> str | None:
        """Return the path of a daemon's cgroup, or None if it has no cgroup."""
        life = self.table.current.get(name)
        leaf = None if life is None or life.over else life.leaf
        return None if leaf is None else leaf.path

    def status_of(self, name: str) -> str | None:
        """Return the last STATUS= text that a daemon sent with sd_notify(3), or None."""
        return None if self._readiness.monitor is None else self._readiness.monitor.status_of(name)

    def vouch(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Register a PID as a smart daemon's process, for `lowsuper adopt`."""
        return self.smart.get_manager().vouch(spec, pid, uid)

    def withdraw(self, name: str) -> None:
        """Discard the manual adoption request for a smart daemon."""
        self.smart.get_manager().withdraw(name)

    # Changes that affect several components.

    def use(self, spec: MasterSpec, identities: Mapping[str, Identity]) -> None:
        """Apply a configuration and the resolved users of its daemons."""
        running = (each.name for each in spec.daemons if each.name in self.table.current)
        self.table.reserve.hold(running, len(self.table.current), self.table.count_stop_fds())
        self.preparer.use(spec, identities)
        if has_smart(spec):
            self.smart.get_manager().use(
                spec, identities, self._runtime.surroundings.environment.path
            )
        self.starter.configure(spec)

    def forget_plans(self, legion: str | None = None) -> None:
        """Discard the cached spawn plans of all daemons, or of one legion's daemons."""
        self.preparer.forget(legion)
        if self.starter.spares is not None:
            self.starter.spares.renew()

    def prepare_for(self, spec: MasterSpec, identity: Identity) -> None:
        """Set up the pidfile and readiness resources that require the master's privileges."""
        if has_smart(spec):
            self.smart.get_manager().prepare_for(spec, identity)
        if any(map(is_attended, spec.daemons)):
            self._readiness.get_monitor().prepare()

    def moved(self, name: str, state: State) -> None:
        """Update a daemon's checks and spare process after a state change."""
        self._readiness.on_state_change(name, state)
        if self.starter.spares is not None:
            self.starter.spares.moved(name, state)

    def rename(self, name: str, new: str) -> None:
        """Move a daemon's current run, spawn plan and timer to a new name."""
        self.table.reserve.release(name)  # the old process keeps its descriptors
        life = self.table.current.pop(name)
        if self._readiness.monitor is not None:
            self._readiness.monitor.rename(name, new, life)
        self.preparer.move_plan(name, new)
        life.name = new
        self.table.current[new] = life
        limit = self._loop.time_of(name)
        if limit:
            self._loop.cancel_timer(name)
            self.set_timer(new, life.run, limit)

    def _on_release(self, life: Life | SmartLife) -> None:
        if self._readiness.monitor is not None:
            self._readiness.monitor.forget(life.name, life)
        if isinstance(life, Life) and life.name not in self.table.current:
            self.preparer.move_plan(life.name, None)

    def close(self) -> None:
        """Release all runs, spare processes and sockets."""
        if self.starter.spares is not None:
            self.starter.spares.close()
        self.table.close()
        self.preparer.close()
        for held in (self.smart.manager, self._readiness.monitor):
            if held is not None:
                held.close()

    # Re-exec: see `master.reexec`.

    def hand_over(self) -> SavedRuns:
        """Return the state for the `resume` methods of the next program."""
        self.table.release_all_finished()
        return {
            "told": None
            if self._readiness.monitor is None
            else self._readiness.monitor.hand_over(),
            "smart": None if self.smart.manager is None else self.smart.manager.hand_over(),
            "checks": self._readiness.next_checks,
            "environments": self.preparer.hand_over(),
            "lives": {
                name: life.hand_over()
                for name, life in self.table.current.items()
                if isinstance(life, Life) and not life.over
            },
        }

    def prepare_exec(self) -> None:
        """Detach from the keepers of smart daemons, and terminate the spare processes."""
        if self.smart.manager is not None:
            self.smart.manager.prepare_exec()
        if self.starter.spares is not None:
            self.starter.spares.close()

    def resume_readiness(self, saved: SavedRuns) -> None:
        """Take over the notification sockets and readiness pipes."""
        self.preparer.resume(saved.get("environments", {}))
        if saved["told"] is not None:
            self._readiness.get_monitor().resume(saved["told"])

    def resume(self, spec: DaemonSpec, state: State, saved: SavedRuns) -> None:
        """Take over the descriptors and timers of a daemon; `reactivate` follows."""
        run = state.run
        self.starter.resume(spec, run, saved)
        if spec.listen:
            self.preparer.resume_sockets(spec)
        if isinstance(state, Up) and state.ready and spec.health is not None:
            self.check(spec, run, saved["checks"].get(spec.name) or self._loop.now())
        self.moved(spec.name, state)

    def reactivate(self, spec: DaemonSpec, state: State) -> None:
        """Find a smart daemon's processes again, and restart a readiness probe."""
        from lowsuper.core import reexec

        if spec.pidfile is not None and isinstance(state, Up | Awaiting | Looking):
            result = self.look(spec, state.run)
            status = None if isinstance(state, Looking) else peek_child_status(state.pid)
            event = reexec.catch_up(state, result, status, left=spec.name in self.table.current)
            self._post(spec.name, event)
            self.moved(spec.name, state)
        life = self.table.current.get(spec.name)
        if isinstance(state, Starting) and isinstance(life, Life):
            life.use_plan(self.preparer.prepare(spec).plan)
        if reexec.needs_probe(spec, state):
            self.await_ready(spec, state.run)
