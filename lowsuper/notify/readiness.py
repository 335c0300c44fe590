"""What daemons of one master tell of themselves, and what is found out: ready, alive, how they are.

Made when the first daemon needs it: with none of the keys `ready`, `watchdog` and `notify_access`
it costs nothing, not even its import.
"""

from __future__ import annotations

import os

from lowsuper.core.errors import KernelError
from lowsuper.core.events import Ready, Unready
from lowsuper.core.units import SECOND
from lowsuper.linux import native
from lowsuper.linux.inotify import Watcher, look_at
from lowsuper.notify import receive
from lowsuper.notify.namespaces import Vantage, find_before, resolve
from lowsuper.notify.probes import (
    HELD,
    PATIENCE,
    Crew,
    FileProbe,
    Launch,
    NotifyProbe,
    Pipe,
    PipeProbe,
    Prober,
)
from lowsuper.notify.receive import Notifications
from lowsuper.process.plan import FdSource
from lowsuper.process.spawn import pack

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedPipe, SavedReadiness
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.core.values import Readiness
    from lowsuper.linux.inotify import Look
    from lowsuper.notify.http import Requests
    from lowsuper.notify.peers import Life
    from lowsuper.notify.probes import Probe
    from lowsuper.notify.rivals import Rivals
    from lowsuper.process.plan import Environment, SpawnPlan

    Before = tuple[Look, Rivals | None]  # of a start: what was there, and who may have been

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
            "marks": self._probers.list_marks(),
            "pipes": self._probers.list_pipes(),
        }

    def resume(self, known: SavedReadiness) -> None:
        """Go on listening; `begin` follows for each daemon that runs."""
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
        self, spec: DaemonSpec, run: RunId, at: Ns, find: Callable[[], tuple[int, Launch]]
    ) -> None:
        """See at a time whether a daemon is well; Checked follows, unless it moves.

        Args:
            spec: the daemon, with `health`.
            run: of the daemon.
            at: when to look.
            find: returns the pid of its main process then, and what it was started with.
        """
        self._probers.check(spec, run, at, find)

    def moved(self, name: str, state: State) -> None:
        """Take note that a daemon is in another state now."""
        is_ready = getattr(state, "ready", None)  # that of Up; other states have none
        if is_ready is not False:
            self._probers.end(name)
        if not is_ready:
            self._probers.end_check(name)
        self._notifications.runs(name, ready=is_ready)

    def awaited_until(self, name: str, run: RunId) -> Ns:
        """Return until when a run that is not ready has asked to be waited for; 0: it has not."""
        return self._notifications.awaited_until(name, run)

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


def make_launch(environment: Environment, plan: SpawnPlan) -> Launch:
    """Return with what a daemon of this master was started."""
    return Launch(os.getcwd(), environment, plan)


class Probers:
    """Looks whether the daemons of one master are ready, and whether they are well."""

    def __init__(
        self,
        crew: Crew,
        post: Callable[[str, DaemonEvent], None],
        say: Callable[[str], None],
    ) -> None:
        """Wait for nothing yet.

        Args:
            crew: what to work with.
            post: takes Ready and Unready of a daemon.
            say: tells the operator a line.
        """
        self._crew, self._post, self._say = crew, post, say
        self._loop = crew.loop
        self._watcher = Watcher(crew.loop)
        self._probers: dict[str, Prober] = {}
        self._checks: dict[str, Prober] = {}
        self._requests: Requests | None = None
        self._pipes: dict[str, Pipe] = {}
        self._ahead: dict[str, Before] = {}  # of those that are just being started
        self._before: dict[str, tuple[Life, Before]] = {}
        self._resumed: dict[str, Look] = {}  # marks of smart daemons, from before a re-exec
        self._held: dict[str, str] = {}  # what was said of who holds their addresses

    def look_ahead(self, spec: DaemonSpec) -> None:
        """Take note of what a run that begins now could be taken for."""
        if spec.ready is not None and spec.ready.kind == "log":
            from lowsuper.notify.output import find_end

            self._ahead[spec.name] = find_end(spec, self._crew.find_output(spec)[0]), None
        else:
            self._ahead[spec.name] = look_around(spec)

    def remember(self, spec: DaemonSpec, life: Life, *, found: bool) -> None:
        """Keep what was there before a life; of one that is found that is not known."""
        if found:
            look, rivals = self._resumed.pop(spec.name, None), look_around(spec)[1]
        else:
            look, rivals = self._ahead.pop(spec.name, (None, None))
        if rivals is not None:
            rivals.attend(life, found=found)
        self._before[spec.name] = life, (look, rivals)

    def list_pipes(self) -> dict[str, SavedPipe]:
        """Return the readiness pipes, for `resume_pipes` after a re-exec."""
        return {name: pipe.hand_over() for name, pipe in self._pipes.items()}

    def resume_pipes(self, saved: Mapping[str, SavedPipe]) -> None:
        """Take over the readiness pipes of the previous program."""
        self._pipes = {name: Pipe(self._loop, *pipe) for name, pipe in saved.items()}

    def list_marks(self) -> dict[str, Sequence[int]]:
        """Return what was there before the lives of daemons, as far as `resume` needs it."""
        return {name: look for name, (_, (look, _)) in self._before.items() if look is not None}

    def resume(self, marks: Mapping[str, Sequence[int]]) -> None:
        """Take what `list_marks` has returned; `remember` follows for each daemon that runs."""
        self._resumed = {name: tuple(mark) for name, mark in marks.items()}
        self._ahead |= {name: (tuple(mark), None) for name, mark in marks.items()}

    def forget(self, name: str, life: Life) -> None:
        """Forget what was there before a life."""
        if name in self._before and self._before[name][0] is life:
            del self._before[name]

    def open_pipe(self, name: str, run: RunId) -> int:
        """Return the end of a pipe for a run that is about to start; the caller closes it.

        Raises:
            OSError: out of descriptors.
        """
        self.close_pipe(name)
        # Not O_NONBLOCK on the end of the daemon, which does not expect that.
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(read_fd, False)
        self._pipes[name] = Pipe(self._loop, run, native.move_high(read_fd))
        return write_fd

    def close_pipe(self, name: str) -> None:
        """Close our end of the pipe of a daemon; there need not be one."""
        pipe = self._pipes.pop(name, None)
        if pipe is not None:
            pipe.close()

    def begin(
        self,
        spec: DaemonSpec,
        run: RunId,
        pid: int,
        launch: Launch,
    ) -> None:
        """Begin to wait for a run.

        Args:
            spec: the daemon, with `ready`.
            run: of the daemon.
            pid: of its main process; 0: unknown.
            launch: what it was started with.
        """
        self.end(spec.name)
        prober = Prober(self._loop, spec.name, run, self._tell)
        self._probers[spec.name] = prober
        assert spec.ready is not None, "nothing to wait for"
        _, before = self._before.get(spec.name, (None, (None, None)))
        self._look(prober, spec, spec.ready, before, lambda: (pid, launch))

    def check(
        self, spec: DaemonSpec, run: RunId, at: Ns, find: Callable[[], tuple[int, Launch]]
    ) -> None:
        """Look once, at a time: see `Attendance.check`."""
        self.end_check(spec.name)
        health = spec.health
        assert health is not None, "nothing to look at"
        patience = min(max(spec.health_every or PATIENCE, SECOND), PATIENCE)
        prober = Prober(self._loop, spec.name, run, self._post, once=True, patience=patience)
        self._checks[spec.name] = prober
        # Who has the address instead does not matter: the daemon is not well then.
        prober.wait(
            at - self._loop.now(),
            lambda: self._look(prober, spec, health, (None, None), find),
        )

    def _look(
        self,
        prober: Prober,
        spec: DaemonSpec,
        how: Readiness,
        before: Before,
        find: Callable[[], tuple[int, Launch]],
    ) -> None:
        """Begin to look at a daemon in one of the ways."""
        try:
            pid, launch = find()
            probe = self._make(prober, Vantage(spec, pid), spec, how, before, launch)
        except (OSError, ValueError) as error:
            if isinstance(error, OSError) and prober.forgives(error):
                prober.retry(lambda: self._look(prober, spec, how, before, find))
            else:
                prober.find(str(error))
            return
        prober.probe = probe
        if prober.is_closed:  # at the first look
            probe.close()

    def _make(  # noqa: PLR0917  # a table
        self,
        prober: Prober,
        place: Vantage,
        spec: DaemonSpec,
        how: Readiness,
        before: Before,
        launch: Launch,
    ) -> Probe:
        target, (look, rivals) = how.target, before
        match how.kind:
            case "file":
                path = place.locate(resolve(spec, launch.directory, target))
                return FileProbe(prober, self._watcher, path, target, before=look)
            case "tcp" | "unix" | "http":
                if rivals is not None:  # else it was started when nobody asked for readiness
                    rivals.settle(place, launch.plan)
                return self._connect(prober, place, spec, how, launch.directory, rivals=rivals)
            case "exec":
                from lowsuper.notify.command import ExecProbe, build_probe_plan

                probe_plan = build_probe_plan(target, launch)
                return ExecProbe(prober, self._crew, place, probe_plan)
            case "fd":
                pipe = self._pipes.get(spec.name)
                if pipe is None or pipe.run != prober.run:
                    raise KernelError("pipe", 0, spec.name, "it was started without one")
                return PipeProbe(prober, pipe, target)
            case "notify":
                return NotifyProbe(prober)
            case "log":
                from lowsuper.notify.output import OutputProbe

                return OutputProbe(prober, self._crew, spec, target, mark=look)
            case _:
                raise AssertionError(f"nothing to wait for: {how}")

    def _connect(
        self,
        prober: Prober,
        place: Vantage,
        spec: DaemonSpec,
        how: Readiness,
        directory: str,
        *,
        rivals: Rivals | None,
    ) -> Probe:
        """Begin to look at a socket."""
        from lowsuper.notify.sockets import TcpProbe, UnixProbe

        target = how.target
        if how.kind != "unix":
            requests = self._find_requests() if how.kind == "http" else None
            return TcpProbe(prober, self._loop, place, target, rivals=rivals, requests=requests)
        path = target
        if not target.startswith("@"):
            path = place.locate(resolve(spec, directory, target))
        return UnixProbe(prober, self._watcher, place, path, target, rivals=rivals)

    def _find_requests(self) -> Requests:
        if self._requests is None:
            from lowsuper.notify.http import Requests

            self._requests = Requests(self._loop)
        return self._requests

    def _tell(self, name: str, event: DaemonEvent) -> None:
        """Post what was found; who holds an address is said, as the daemon may end of it."""
        finding = event.finding if isinstance(event, Unready) else ""
        if isinstance(event, Ready):
            self._held.pop(name, None)
        elif HELD in finding and self._held.get(name) != finding:
            self._held[name] = finding
            self._say(f"{name}: {finding}")
        self._post(name, event)

    def end(self, name: str) -> None:
        """Wait no more for a daemon."""
        prober = self._probers.pop(name, None)
        if prober is not None:
            prober.close()

    def end_check(self, name: str) -> None:
        """Look no more whether a daemon is well."""
        prober = self._checks.pop(name, None)
        if prober is not None:
            prober.close()

    def close(self) -> None:
        """Wait for nothing any more."""
        for name in list(self._probers):
            self.end(name)
        for name in list(self._checks):
            self.end_check(name)
        if self._requests is not None:
            self._requests.close()
        for name in list(self._pipes):
            self.close_pipe(name)
        self._watcher.close()


def look_around(spec: DaemonSpec) -> Before:
    """Return what is there that a daemon which is not started yet could be taken for."""
    ready = spec.ready
    assert ready is not None, "nothing to wait for"
    if ready.kind == "file":
        return look_at(find_before(spec, resolve(spec, os.getcwd(), ready.target))), None
    if ready.kind not in ("tcp", "unix", "http"):
        return None, None
    from lowsuper.notify.rivals import Rivals, remember

    rivals = Rivals(Vantage(spec, 0))
    remember(rivals, spec, ready)
    return None, rivals
