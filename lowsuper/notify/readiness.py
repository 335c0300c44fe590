"""What daemons of one master tell of themselves, and what is found out: ready, alive, how they are.

Made when the first daemon needs it: with none of the keys `ready`, `watchdog` and `notify_access`
it costs nothing, not even its import.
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
        """Wait for nothing yet, and listen to nobody.

        Args:
            crew: what to work with.
            path: of the notification socket; "": there is no place for it.
            instance: tells how this master's cgroups are named, or "".
            post: takes what happens to a daemon.
            say: tells the operator a line.
            changed: is told the name of a daemon whose status or phase is another one.
        """
        self._probers = Probers(crew, post, say)
        self._notifications = Notifications(
            crew.loop, path=path, instance=instance, post=post, say=say, changed=changed
        )
        self._post = post

    def hand_over(self) -> SavedReadiness:
        """Return what `resume` needs in the program that this process becomes."""
        return {
            **self._notifications.hand_over(),
            "output": None if self._probers.relays is None else self._probers.relays.hand_over(),
            "marks": self._probers.list_marks(),
            "pipes": self._probers.list_pipes(),
        }

    def resume(self, known: SavedReadiness) -> None:
        """Go on listening; `begin` follows for each daemon that runs."""
        if output := known.get("output"):
            self._probers.find_relays().resume(output)
        self._notifications.resume(known)
        self._probers.resume(known["marks"])
        self._probers.resume_pipes(known["pipes"])

    def prepare(self) -> None:
        """Open what only root can."""
        self._notifications.prepare()

    # How a daemon starts.

    def equip(self, spec: DaemonSpec, plan: SpawnPlan) -> SpawnPlan:
        """Return the plan of a daemon with the variables that it needs to notify.

        Raises:
            KernelError: there can be no socket that it could reach.
        """
        if not receive.asks(spec):
            return plan
        variables = self._notifications.variables(spec)
        kept = (each for each in plan.envp if not each.startswith(_OWN_VARIABLES))
        return plan.replace(envp=(*kept, *variables))

    def open_pipe(self, spec: DaemonSpec, run: RunId, plan: SpawnPlan) -> tuple[int, bytes]:
        """Return an end of a pipe for a run with `ready = fd:N`, and its plan with that, packed.

        The caller closes the end when the run was started.

        Raises:
            OSError: out of descriptors.
        """
        assert spec.ready is not None, "only who waits for a line needs a pipe"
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
        """Return the plan for a run with `ready = log:`: see `Relays.insert`."""
        from lowsuper.notify.output import needs_relay

        if not needs_relay(spec, daemons):
            return plan
        try:
            return self._probers.find_relays().insert(plan, run, opened)
        except OSError:
            return plan  # the probe reads the log instead; the start reports an unusable log

    def look_ahead(self, spec: DaemonSpec) -> None:
        """Take note of what is there just before a daemon with `ready` is started."""
        self._probers.look_ahead(spec)

    def begin(self, spec: DaemonSpec, run: RunId, life: Life, *, found: bool) -> None:
        """Listen to a run from now on; with `found` another master has started it."""
        if spec.ready is not None:
            self._probers.remember(spec, life, found=found)
        if receive.asks(spec):
            self._notifications.expect(spec, run, life, found=found)

    # While it runs.

    def await_ready(self, spec: DaemonSpec, run: RunId, pid: int, launch: Launch) -> None:
        """See when a daemon is ready; Unready and Ready follow."""
        self._probers.begin(spec, run, pid, launch)
        if self._notifications.is_ready(spec.name, run):
            # Race: it notified before it was known that it could be executed.
            self._notifications.tell_ready(spec.name)

    def check(
        self,
        spec: DaemonSpec,
        run: RunId,
        at: Ns,
        find: Callable[[], tuple[int, Launch]],
        observer: CheckObserver | None,
    ) -> None:
        """See at a time whether a daemon is well; Checked follows, unless it moves.

        Args:
            spec: the daemon, with `health`.
            run: of the daemon.
            at: when to look.
            find: returns the pid of its main process then, and what it was started with.
            observer: is notified of the check, and may postpone it.
        """
        self._probers.check(spec, run, at, find, observer)

    def moved(self, name: str, state: State) -> None:
        """Take note that a daemon is in another state now."""
        is_ready = getattr(state, "ready", None)  # that of Up; other states have none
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
        """Return until when a run that is not ready has asked to be waited for; 0: it has not."""
        return max(self._notifications.awaited_until(name, run), self._probers.starved_until(name))

    def forget(self, name: str, life: Life) -> None:
        """Listen no more to a life that is over."""
        self._notifications.forget(name, life)
        self._probers.forget(name, life)

    def rename(self, name: str, new: str, life: Life) -> None:
        """Go on listening to a life that is ready, and whose daemon has another name now."""
        self._notifications.rename(name, new)
        self._probers.forget(name, life)

    def close_pipe(self, name: str) -> None:
        """Close our end of a daemon's pipe; there need not be one."""
        self._probers.close_pipe(name)

    def status_of(self, name: str) -> str | None:
        """Return what a daemon last said of its status; None: nothing."""
        return self._notifications.status_of(name)

    def phase_of(self, name: str) -> str:
        """Return "reloading" or "stopping" if a daemon said so, else ""."""
        return self._notifications.phase_of(name)

    def close(self) -> None:
        """Wait for nothing any more, and close everything."""
        self._probers.close()
        self._notifications.close()


def make_launch(environment: Environment, find_plan: Callable[[], SpawnPlan]) -> Launch:
    """Return with what a daemon of this master was started."""
    return Launch(current_directory(), environment, find_plan)
