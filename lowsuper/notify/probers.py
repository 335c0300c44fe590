"""Create and track the readiness probes and health checks of all daemons."""

from __future__ import annotations

import os

from lowsuper.core.errors import KernelError
from lowsuper.core.events import Checked, Ready, Unready
from lowsuper.core.units import SECOND
from lowsuper.linux import native
from lowsuper.linux.inotify import Watcher, look_at
from lowsuper.notify.namespaces import Vantage, current_directory, find_before, resolve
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

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedPipe
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.core.values import Readiness
    from lowsuper.linux.inotify import Look
    from lowsuper.notify.http import Requests
    from lowsuper.notify.output import Matcher
    from lowsuper.notify.peers import Life
    from lowsuper.notify.probes import CheckObserver, Probe
    from lowsuper.notify.relay import Relays
    from lowsuper.notify.rivals import Rivals

    Before = tuple[Look, Rivals | None]  # file state and listeners before a start

REPORT_INTERVAL: Ns = 60 * SECOND  # per daemon, for probes that cannot be run
STARVED_GRACE: Ns = 3 * SECOND  # extends start_timeout while the master lacks resources


class Probers:
    """Runs the readiness probes and health checks of one master's daemons."""

    def __init__(
        self,
        crew: Crew,
        post: Callable[[str, DaemonEvent], None],
        say: Callable[[str], None],
    ) -> None:
        self._crew, self._post, self._say = crew, post, say
        self._loop = crew.loop
        self._watcher = Watcher(crew.loop)
        self._probers: dict[str, Prober] = {}
        self._checks: dict[str, Prober] = {}
        self._requests: Requests | None = None
        self._pipes: dict[str, Pipe] = {}
        self._ahead: dict[str, Before] = {}  # for daemons that are being started
        self._before: dict[str, tuple[Life, Before]] = {}
        self._resumed: dict[str, Look] = {}  # marks of smart daemons, from before a re-exec
        self._held: dict[str, str] = {}  # the last logged address conflict per daemon
        self._matchers: dict[bool, Matcher] = {}
        self._reported: dict[str, Ns] = {}
        self.relays: Relays | None = None

    def find_relays(self) -> Relays:
        """Return the output relays, importing them on first use."""
        if self.relays is None:
            from lowsuper.notify.relay import Relays

            self.relays = Relays(self._loop, self._say)
        return self.relays

    def starved_until(self, name: str) -> Ns:
        """Return until when a start must not time out because the master could not probe it."""
        prober = self._probers.get(name)
        return prober.starved_at + STARVED_GRACE if prober and prober.starved_at else 0

    def _report_unknown(self, name: str, reason: str) -> None:
        now = self._loop.now()
        if now >= self._reported.get(name, 0):
            self._reported[name] = now + REPORT_INTERVAL
            self._say(f"{name}: cannot run probe: {reason}; result unknown, retrying")

    def look_ahead(self, spec: DaemonSpec) -> None:
        """Record existing files, output or listeners that could be mistaken for readiness."""
        if spec.ready is not None and spec.ready.kind == "log":
            from lowsuper.notify.output import find_end

            self._ahead[spec.name] = find_end(spec, self._crew.find_output(spec)[0]), None
        else:
            self._ahead[spec.name] = look_around(spec)

    def remember(self, spec: DaemonSpec, life: Life, *, found: bool) -> None:
        """Associate the pre-start baseline with a run. An adopted run may have none."""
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
        """Restore the readiness pipes after a re-exec."""
        self._pipes = {name: Pipe(self._loop, *pipe) for name, pipe in saved.items()}

    def list_marks(self) -> dict[str, Sequence[int]]:
        """Return each daemon's pre-start file or log position, for `resume`."""
        return {name: look for name, (_, (look, _)) in self._before.items() if look is not None}

    def resume(self, marks: Mapping[str, Sequence[int]]) -> None:
        """Restore the result of `list_marks`. Call `attach_run` next for each running daemon."""
        self._resumed = {name: tuple(mark) for name, mark in marks.items()}
        self._ahead |= {name: (tuple(mark), None) for name, mark in marks.items()}

    def forget(self, name: str, life: Life) -> None:
        """Discard the pre-start baseline of a run."""
        if name in self._before and self._before[name][0] is life:
            del self._before[name]

    def open_pipe(self, name: str, run: RunId) -> int:
        """Create a run's readiness pipe and return the write end, which the caller closes.

        Raises:
            OSError: No descriptor is available.
        """
        self.close_pipe(name)
        # The daemon expects its end to be blocking.
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(read_fd, False)
        self._pipes[name] = Pipe(self._loop, run, native.move_high(read_fd))
        return write_fd

    def close_pipe(self, name: str) -> None:
        """Close the read end of a daemon's readiness pipe, if it has one."""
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
        """Start the readiness probe of a run. `pid` is its main process, or 0 if unknown."""
        self.end(spec.name)
        prober = Prober(self._loop, spec.name, run, self._tell, report=self._report_unknown)
        self._probers[spec.name] = prober
        assert spec.ready is not None, "no readiness probe is configured"
        _, before = self._before.get(spec.name, (None, (None, None)))
        self._look(prober, spec, spec.ready, before, lambda: (pid, launch))

    def check(
        self,
        spec: DaemonSpec,
        run: RunId,
        at: Ns,
        find: Callable[[], tuple[int, Launch]],
        observer: CheckObserver | None,
    ) -> None:
        """Schedule one health check; see `ReadinessMonitor.check`."""
        self.end_check(spec.name)
        health = spec.health
        assert health is not None, "no health check is configured"
        patience = min(max(spec.health_every or PATIENCE, SECOND), PATIENCE)

        def finish(*, failed: bool = False) -> None:
            if observer is not None:
                observer.end_check(spec.name, failed=failed)

        def post(name: str, event: DaemonEvent) -> None:
            finish(failed=isinstance(event, Checked) and bool(event.finding))
            self._post(name, event)

        def start() -> None:
            if observer is None or observer.begin_check(spec.name):
                # An address conflict is irrelevant here: the daemon is unhealthy either way.
                self._look(prober, spec, health, (None, None), find)
            else:
                prober.wait(spec.health_every or PATIENCE, start)

        prober = Prober(
            self._loop,
            spec.name,
            run,
            post,
            once=True,
            patience=patience,
            report=self._report_unknown,
        )
        self._checks[spec.name] = prober
        finish()  # the previous check may have been cancelled
        prober.wait(at - self._loop.now(), start)

    def _look(
        self,
        prober: Prober,
        spec: DaemonSpec,
        how: Readiness,
        before: Before,
        find: Callable[[], tuple[int, Launch]],
    ) -> None:
        """Create and start a probe, retrying if it cannot be created."""

        def start() -> None:
            pid, launch = find()
            prober.probe = self._make(prober, Vantage(spec, pid), spec, how, before, launch)
            if prober.is_closed:  # the first attempt gave the result
                prober.probe.close()

        prober.attempt(start, lambda: self._look(prober, spec, how, before, find))

    def _make(  # noqa: PLR0917  # the inputs of all probe types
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
                if rivals is not None:  # None if `ready` was configured after the start
                    rivals.settle(place, launch.find_plan())
                return self._connect(prober, place, spec, how, launch.directory, rivals=rivals)
            case "exec":
                from lowsuper.notify.command import ExecProbe, build_probe_plan

                probe_plan = build_probe_plan(target, launch)
                return ExecProbe(prober, self._crew, place, probe_plan)
            case "fd":
                pipe = self._pipes.get(spec.name)
                if pipe is None or pipe.run != prober.run:
                    raise KernelError(
                        "pipe", 0, spec.name, "the daemon was started without a readiness pipe"
                    )
                return PipeProbe(prober, pipe, target)
            case "notify":
                return NotifyProbe(prober)
            case "log":
                from lowsuper.notify.output import OutputProbe

                capture = None if self.relays is None else self.relays.captures.get(spec.name)
                return OutputProbe(
                    prober, self._crew, spec, self._matchers, capture=capture, mark=look
                )
            case _:
                raise AssertionError(f"unknown probe type: {how}")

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
        """Start a TCP, HTTP or Unix socket probe."""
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
        """Post a probe result. Also log an address conflict, which may make the daemon exit."""
        finding = event.finding if isinstance(event, Unready) else ""
        if isinstance(event, Ready):
            self._held.pop(name, None)
        elif HELD in finding and self._held.get(name) != finding:
            self._held[name] = finding
            self._say(f"{name}: {finding}")
        self._post(name, event)

    def end(self, name: str) -> None:
        """Cancel a daemon's readiness probe."""
        prober = self._probers.pop(name, None)
        if prober is not None:
            prober.close()

    def end_check(self, name: str) -> None:
        """Cancel a daemon's health check."""
        prober = self._checks.pop(name, None)
        if prober is not None:
            prober.close()

    def close(self) -> None:
        """Cancel all probes and close their pipes, relays and workers."""
        for name in list(self._probers):
            self.end(name)
        for name in list(self._checks):
            self.end_check(name)
        if self._requests is not None:
            self._requests.close()
        for name in list(self._pipes):
            self.close_pipe(name)
        if self.relays is not None:
            self.relays.close()
        self._watcher.close()


def look_around(spec: DaemonSpec) -> Before:
    """Return the file state or listeners at a daemon's readiness target before it starts."""
    ready = spec.ready
    assert ready is not None, "no readiness probe is configured"
    if ready.kind == "file":
        return look_at(find_before(spec, resolve(spec, current_directory(), ready.target))), None
    if ready.kind not in ("tcp", "unix", "http"):
        return None, None
    from lowsuper.notify.rivals import Rivals, remember

    rivals = Rivals(Vantage(spec, 0))
    remember(rivals, spec, ready)
    return None, rivals
