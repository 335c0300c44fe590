"""The master's interface to readiness probes, health checks and sd_notify(3) messages.

This module is only imported when a daemon uses one of them.
"""

from __future__ import annotations

from lowsuper.core.daemon import Starting
from lowsuper.notify import receive
from lowsuper.notify.namespaces import current_directory
from lowsuper.notify.probers import Probers
from lowsuper.notify.probes import (
    Crew,
    Launch,
)
from lowsuper.notify.receive import Notifications
from lowsuper.process.plan import FdSource
from lowsuper.process.spawn import pack

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedReadiness
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.notify.peers import Life
    from lowsuper.notify.probes import CheckObserver
    from lowsuper.process.plan import Environment, SpawnPlan


_OWN_VARIABLES = (b"NOTIFY_SOCKET=", b"WATCHDOG_USEC=", b"WATCHDOG_PID=")


class Attendance:
    """Owns the probes and the notification sockets."""

    def __init__(
        self,
        crew: Crew,
        *,
        path: str,
        instance: Callable[[], str],
        post: Callable[[str, DaemonEvent], None],
        say: Callable[[str], None],
        changed: Callable[[str], None],
    ) -> None:
        """Create a monitor without opening any socket. See `NotifyServer` for the arguments."""
        self._probers = Probers(crew, post, say)
        self._notifications = Notifications(
            crew.loop, path=path, instance=instance, post=post, say=say, changed=changed
        )
        self._post = post

    def hand_over(self) -> SavedReadiness:
        """Return the state for `resume` after a re-exec."""
        return {
            **self._notifications.hand_over(),
            "output": None if self._probers.relays is None else self._probers.relays.hand_over(),
            "marks": self._probers.list_marks(),
            "pipes": self._probers.list_pipes(),
        }

    def resume(self, known: SavedReadiness) -> None:
        """Restore the state after a re-exec. Call `track_run` next for each running daemon."""
        if output := known.get("output"):
            self._probers.find_relays().resume(output)
        self._notifications.resume(known)
        self._probers.resume(known["marks"])
        self._probers.resume_pipes(known["pipes"])

    def prepare(self) -> None:
        """Open the notification socket before the master drops privileges."""
        self._notifications.prepare()

    # Starting a daemon.

    def equip(self, spec: DaemonSpec, plan: SpawnPlan) -> SpawnPlan:
        """Return the plan with the sd_notify(3) variables added, if the daemon uses them.

        Raises:
            KernelError: No socket that the daemon can reach is available.
        """
        if not receive.asks(spec):
            return plan
        variables = self._notifications.variables(spec)
        kept = (each for each in plan.envp if not each.startswith(_OWN_VARIABLES))
        return plan.replace(envp=(*kept, *variables))

    def open_pipe(self, spec: DaemonSpec, run: RunId, plan: SpawnPlan) -> tuple[int, bytes]:
        """Create the pipe for `ready = fd:N`; return its write end and the packed plan.

        The caller closes the write end after the spawn.

        Raises:
            OSError: No descriptor is available.
        """
        assert spec.ready is not None, "a readiness pipe requires ready = fd:N"
        write_fd = self._probers.open_pipe(spec.name, run)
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
        from lowsuper.notify.output import needs_relay

        if not needs_relay(spec, daemons):
            return plan
        try:
            return self._probers.find_relays().insert(plan, run, opened)
        except OSError:
            return plan  # the probe reads the log instead; the start reports an unusable log

    def look_ahead(self, spec: DaemonSpec) -> None:
        """Record the state of a daemon's readiness target just before the daemon starts."""
        self._probers.look_ahead(spec)

    def begin(self, spec: DaemonSpec, run: RunId, life: Life, *, found: bool) -> None:
        """Start monitoring a run. `adopted` means that another master started it."""
        if spec.ready is not None:
            self._probers.remember(spec, life, found=found)
        if receive.asks(spec):
            self._notifications.expect(spec, run, life, found=found)

    # Running daemons.

    def await_ready(self, spec: DaemonSpec, run: RunId, pid: int, launch: Launch) -> None:
        """Start a daemon's readiness probe, which posts its results as events."""
        self._probers.begin(spec, run, pid, launch)
        if self._notifications.is_ready(spec.name, run):
            # Race: READY=1 arrived before the result of exec.
            self._notifications.tell_ready(spec.name)

    def check(
        self,
        spec: DaemonSpec,
        run: RunId,
        at: Ns,
        find: Callable[[], tuple[int, Launch]],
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
        self._probers.check(spec, run, at, find, observer)

    def moved(self, name: str, state: State) -> None:
        """Update a daemon's probes and watchdog after a state change."""
        is_ready = getattr(state, "ready", None)  # only the Up state has this attribute
        if is_ready is not False:
            self._probers.end(name)
            relays = self._probers.relays
            capture = None if relays is None else relays.captures.get(name)
            if relays and capture and capture.run == state.run and not isinstance(state, Starting):
                relays.stop_capture(name)
        if not is_ready:
            self._probers.end_check(name)
        self._notifications.runs(name, ready=is_ready)

    def awaited_until(self, name: str, run: RunId) -> Ns:
        """Return the time to which a run's start timeout has been extended, or 0."""
        return max(self._notifications.awaited_until(name, run), self._probers.starved_until(name))

    def forget(self, name: str, life: Life) -> None:
        """Stop monitoring a finished run."""
        self._notifications.forget(name, life)
        self._probers.forget(name, life)

    def rename(self, name: str, new: str, life: Life) -> None:
        """Continue monitoring a ready run under a new daemon name."""
        self._notifications.rename(name, new)
        self._probers.forget(name, life)

    def close_pipe(self, name: str) -> None:
        """Close the read end of a daemon's readiness pipe, if it has one."""
        self._probers.close_pipe(name)

    def status_of(self, name: str) -> str | None:
        """Return the daemon's last STATUS= text, or None."""
        return self._notifications.status_of(name)

    def phase_of(self, name: str) -> str:
        """Return "reloading" or "stopping" if the daemon has reported that, otherwise ""."""
        return self._notifications.phase_of(name)

    def close(self) -> None:
        """Cancel all probes and close the notification sockets."""
        self._probers.close()
        self._notifications.close()


def make_launch(environment: Environment, find_plan: Callable[[], SpawnPlan]) -> Launch:
    """Return a launch context with the master's current working directory."""
    return Launch(current_directory(), environment, find_plan)
