"""The master's interface to readiness probes, health checks and sd_notify(3) messages.

This module is only imported when a daemon uses one of them.
"""

from __future__ import annotations

from lowsuper.core.daemon import Starting
from lowsuper.probes.manager import ProbeManager
from lowsuper.probes.runner import (
    LaunchContext,
    ProbeContext,
)
from lowsuper.process.namespaces import current_directory
from lowsuper.process.plan import FdSource
from lowsuper.process.spawn import pack
from lowsuper.sdnotify import receive
from lowsuper.sdnotify.receive import NotifyServer

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.saved_state import SavedReadiness
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.linux.inotify import FileSignature
    from lowsuper.probes.runner import CheckObserver
    from lowsuper.process.plan import Environment, SpawnPlan
    from lowsuper.sdnotify.peers import TrackedRun


_NOTIFY_VARIABLES = (b"NOTIFY_SOCKET=", b"WATCHDOG_USEC=", b"WATCHDOG_PID=")


class ReadinessMonitor:
    """Owns the probes and the notification sockets."""

    def __init__(
        self,
        context: ProbeContext,
        *,
        path: str,
        identity: str,
        instance: Callable[[], str],
        post: Callable[[str, DaemonEvent], None],
        log_line: Callable[[str], None],
        on_change: Callable[[str], None],
    ) -> None:
        """Create a monitor without opening any socket. See `NotifyServer` for the arguments."""
        self._probes = ProbeManager(context, post, log_line)
        self._notifications = NotifyServer(
            context.loop,
            path=path,
            identity=identity,
            instance=instance,
            post=post,
            log_line=log_line,
            on_change=on_change,
        )
        self._post = post

    def save_state(self) -> SavedReadiness:
        """Return the state for `resume` after a re-exec."""
        return {
            **self._notifications.save_state(),
            "output": None if self._probes.relays is None else self._probes.relays.save_state(),
            "marks": self._probes.list_marks(),
            "pipes": self._probes.list_pipes(),
        }

    def resume(self, saved: SavedReadiness) -> None:
        """Restore the state after a re-exec. Call `track_run` next for each running daemon."""
        if output := saved.get("output"):
            self._probes.find_relays().resume(output)
        self._notifications.resume(saved)
        self._probes.resume(saved["marks"])
        self._probes.resume_pipes(saved["pipes"])

    def prepare(self) -> None:
        """Open the notification socket before the master drops privileges."""
        self._notifications.prepare()

    # Starting a daemon.

    def add_notify_variables(self, spec: DaemonSpec, plan: SpawnPlan) -> SpawnPlan:
        """Return the plan with the sd_notify(3) variables added, if the daemon uses them.

        Raises:
            KernelError: No socket that the daemon can reach is available.
        """
        if not receive.uses_notify(spec):
            return plan
        variables = self._notifications.variables(spec)
        kept = (each for each in plan.envp if not each.startswith(_NOTIFY_VARIABLES))
        return plan.replace(envp=(*kept, *variables))

    def open_pipe(self, spec: DaemonSpec, run: RunId, plan: SpawnPlan) -> tuple[int, bytes]:
        """Create the pipe for `ready = fd:N`; return its write end and the packed plan.

        The caller closes the write end after the spawn.

        Raises:
            OSError: No descriptor is available.
        """
        assert spec.ready is not None, "a readiness pipe requires ready = fd:N"
        write_fd = self._probes.open_pipe(spec.name, run)
        number = int(spec.ready.target)
        fds = tuple(source for source in plan.fds if source.target != number)
        return write_fd, pack(plan.replace(fds=(*fds, FdSource(number, write_fd))))

    def relay_output(
        self,
        spec: DaemonSpec,
        run: RunId,
        plan: SpawnPlan,
        daemons: Iterable[DaemonSpec],
        opened: list[int],
    ) -> SpawnPlan:
        """Return the plan for a run with `ready = log:`; see `OutputRelays.insert`."""
        from lowsuper.probes.output import needs_relay

        if not needs_relay(spec, daemons):
            return plan
        try:
            return self._probes.find_relays().insert(plan, run, opened)
        except OSError:
            return plan  # the probe reads the log instead; the start reports an unusable log

    def record_baseline(self, spec: DaemonSpec) -> None:
        """Record the state of a daemon's readiness target just before the daemon starts."""
        self._probes.record_baseline(spec)

    def pending_mark(self, name: str) -> FileSignature:
        """Return the file state from `record_baseline`; valid until `track_run`."""
        return self._probes.pending_mark(name)

    def track_run(
        self,
        spec: DaemonSpec,
        run: RunId,
        daemon_run: TrackedRun,
        *,
        adopted: bool,
        stale_file: FileSignature = None,
    ) -> None:
        """Start monitoring a run. `adopted` means that another master started it."""
        if spec.ready is not None:
            self._probes.attach_run(spec, daemon_run, adopted=adopted, stale_file=stale_file)
        if receive.uses_notify(spec):
            self._notifications.register(spec, run, daemon_run, adopted=adopted)

    # Running daemons.

    def await_ready(self, spec: DaemonSpec, run: RunId, pid: int, launch: LaunchContext) -> None:
        """Start a daemon's readiness probe, which posts its results as events."""
        self._probes.start(spec, run, pid, launch)
        if self._notifications.is_ready(spec.name, run):
            # Race: READY=1 arrived before the result of exec.
            self._notifications.post_ready(spec.name)

    def check(
        self,
        spec: DaemonSpec,
        run: RunId,
        at: Ns,
        find_target: Callable[[], tuple[int, LaunchContext]],
        observer: CheckObserver | None,
    ) -> None:
        """Schedule one health check, which is cancelled if the daemon stops being ready.

        Args:
            spec: A daemon with a `health` setting.
            run: Its current run.
            at: The time of the check.
            find_target: Returns the main pid and the launch context at that time.
            observer: Is notified of the check and may postpone it.
        """
        self._probes.check(spec, run, at, find_target, observer)

    def on_state_change(self, name: str, state: State) -> None:
        """Update a daemon's probes and watchdog after a state change."""
        is_ready = getattr(state, "ready", None)  # only the Up state has this attribute
        if is_ready is not False:
            self._probes.cancel(name)
            relays = self._probes.relays
            capture = None if relays is None else relays.captures.get(name)
            if relays and capture and capture.run == state.run and not isinstance(state, Starting):
                relays.stop_capture(name)
        if not is_ready:
            self._probes.cancel_check(name)
        self._notifications.set_readiness(name, ready=is_ready)

    def extended_deadline(self, name: str, run: RunId) -> Ns:
        """Return the time to which a run's start timeout has been extended, or 0."""
        return max(
            self._notifications.extended_deadline(name, run), self._probes.unknown_until(name)
        )

    def forget(self, name: str, daemon_run: TrackedRun) -> None:
        """Stop monitoring a finished run."""
        self._notifications.forget(name, daemon_run)
        self._probes.forget(name, daemon_run)

    def rename(self, name: str, new: str, daemon_run: TrackedRun) -> None:
        """Continue monitoring a ready run under a new daemon name."""
        self._notifications.rename(name, new)
        self._probes.forget(name, daemon_run)

    def close_pipe(self, name: str) -> None:
        """Close the read end of a daemon's readiness pipe, if it has one."""
        self._probes.close_pipe(name)

    def status_of(self, name: str) -> str | None:
        """Return the daemon's last STATUS= text, or None."""
        return self._notifications.status_of(name)

    def phase_of(self, name: str) -> str:
        """Return "reloading" or "stopping" if the daemon has reported that, otherwise ""."""
        return self._notifications.phase_of(name)

    def close(self) -> None:
        """Cancel all probes and close the notification sockets."""
        self._probes.close()
        self._notifications.close()


def make_launch_context(
    environment: Environment, find_plan: Callable[[], SpawnPlan]
) -> LaunchContext:
    """Return a launch context with the master's current working directory."""
    return LaunchContext(current_directory(), environment, find_plan)
