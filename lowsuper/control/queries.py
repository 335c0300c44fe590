"""Handlers for the control requests that only read state, such as status, why and logs."""

from __future__ import annotations

import os
from time import CLOCK_BOOTTIME, clock_gettime_ns, localtime, monotonic_ns, strftime, time

import lowsuper
from lowsuper.control import describe, protocol
from lowsuper.control.describe import Place, seconds
from lowsuper.control.follow import Events, Output
from lowsuper.control.protocol import (
    BAD_REQUEST,
    FAILED,
    READY,
    RUNNING,
    STOPPED,
    UNKNOWN_NAME,
    Request,
    RequestError,
    answer,
    quote,
    refusal,
)
from lowsuper.control.server import stamp
from lowsuper.core import messages
from lowsuper.core.daemon import Down, Up
from lowsuper.core.jsonline import encode
from lowsuper.core.master import find_missing, find_waiting
from lowsuper.core.model import ON_DEMAND, starts_with_master
from lowsuper.core.units import SECOND

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Sequence

    from lowsuper.control.context import RequestContext
    from lowsuper.control.server import Connection, Job
    from lowsuper.control.waiting import Waiters
    from lowsuper.control.worker import Asides
    from lowsuper.core.daemon import State
    from lowsuper.core.master.states import Names
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns

RENDERED = 8  # uncached daemons per response chunk
PIECE = 16 * 1024
WHY_LINES = 20
WHY_LOG_TIMEOUT: Ns = 3 * SECOND


class QueryHandler:
    """Handles read-only requests, and caches the status JSON of each daemon."""

    def __init__(
        self, context: RequestContext, name: str, workers: Asides, events: Events, waiters: Waiters
    ) -> None:
        self._context, self._supervisor, self._master = context, context.supervisor, context.master
        self._name, self._events, self._waiters = name, events, waiters
        self._output = Output(context.master, workers)
        self._rendered: dict[str, tuple[Names | None, str]] = {}

    def invalidate(self, name: str) -> None:
        """Discard the cached status of a daemon."""
        self._rendered.pop(name, None)

    def invalidate_all(self) -> None:
        """Discard the cached status of every daemon."""
        self._rendered.clear()

    def hello(self, _request: Request, _connection: Connection) -> Job:
        """Respond with the name, pid, version and phase of the master."""
        yield answer(instance=self._describe_instance(), **stamp(monotonic_ns()))

    def status(self, request: Request, _connection: Connection) -> Job:
        """Respond with the status of the master and the selected daemons."""
        names = yield from protocol.resolve_names(request.names or ("*",), self._supervisor.specs)
        head = {"schema": protocol.SCHEMA, "ok": True, **stamp(monotonic_ns())}
        head["instance"] = self._describe_instance()
        if self._supervisor.spec.legions:
            head["legions"] = self._describe_legions()
        yield f'{encode(head)[:-1]},"daemons":['.encode()
        yield from self._daemons(names)
        yield b"]}\n"

    def starts(self, request: Request, _connection: Connection) -> Job:
        """Respond with the timing of each selected daemon's first start."""
        names = yield from self._context.resolve(request.names or ("*",))
        chronicles, comma = self._master.chronicles, ""
        yield b'{"schema":1,"ok":true,"daemons":['
        for name in names:
            spec = self._supervisor.specs.get(name)
            if spec is not None:  # a concurrent reload may have removed it
                told = describe.describe_start(spec, chronicles.get(name))
                yield (comma + encode(told)).encode()
                comma = ","
        yield b"]}\n"

    def explain(self, request: Request, connection: Connection) -> Job:
        """Respond to `why` with a daemon's status, history, recent output and next action."""
        spec = yield from self._find_one(request)
        name = spec.name
        lines, no_lines = yield from self._output.read_last(
            spec, connection, WHY_LINES, WHY_LOG_TIMEOUT
        )
        if self._supervisor.specs.get(name) is not spec:
            raise RequestError(FAILED, f"{name} was reconfigured during the request; try again")
        master, state = self._supervisor.master, self._supervisor.states[name]
        waiting = self._find_waiting().get(name)
        chronicle = self._master.chronicles.get(name)
        now, today = monotonic_ns(), time()
        notes = [] if chronicle is None else list(chronicle.notes)
        failure = None if chronicle is None else describe.failure_text(chronicle.failure)
        yield answer(
            **self._describe(name, spec, waiting),
            failure=failure,
            lines=lines,
            no_lines=no_lines,
            history=[
                {
                    "monotonic": seconds(at),
                    "time": round(today - (now - at) / SECOND, 6),
                    "line": messages.format_note(note),
                }
                for at, note in notes
            ],
            decision=describe.decide(
                spec,
                state,
                now,
                waiting=waiting is not None,
                missing=[
                    (other, describe.describe(self._supervisor.states.get(other, Down())))
                    for other in waiting or ()
                ],
                held=name in master.held,
                barred=self._explain_barred(spec),
                next_run=format_time(self._master.next_run(name)),
            ),
            **stamp(now),
        )

    def wait(self, request: Request, connection: Connection) -> Job:
        """Respond when the selected daemons reach the requested state or the timeout expires."""
        names = yield from self._context.resolve(request.names)
        if request.goal in (RUNNING, READY):
            names = self._context.exclude_triggered(names, request)
        others: list[str] = []  # old instances must stop too; see `overlap`
        if request.goal == STOPPED:
            aside = self._supervisor.master.aside
            others = [place for name, place in aside if name in names and place not in names]
        late = yield from self._waiters.wait(request, connection, [*names, *others])
        if late is None:
            yield b'{"schema":1,"ok":true,"daemons":['
            yield from self._daemons(names)
        else:
            yield refusal(late.why)[:-2] + b',"daemons":['
            yield from self._daemons(late.names)
        yield b"]}\n"

    def follow_events(self, request: Request, connection: Connection) -> Job:
        """Stream the events of the selected daemons, or all events."""
        names = yield from protocol.resolve_names(request.names, self._supervisor.specs)
        yield from self._events.follow(connection, frozenset(names))

    def logs(self, request: Request, connection: Connection) -> Job:
        """Respond with a daemon's recent output, and optionally follow it."""
        spec = yield from self._find_one(request)
        yield from self._output.give(spec, request, connection)

    def legion(self, request: Request, _connection: Connection) -> Job:
        """Respond with the election state of the selected legions."""
        configured = [legion.name for legion in self._supervisor.spec.legions]
        unknown = [name for name in request.names if name not in configured]
        if unknown:
            raise RequestError(UNKNOWN_NAME, f"unknown legion {quote(unknown[0])}")
        yield answer(legions=self._describe_legions(request.names), **stamp(monotonic_ns()))

    def render_state(self, name: str, state: State) -> bytes:
        """Return the JSON line of a `state` event, or no bytes if the daemon was removed."""
        spec = self._supervisor.specs.get(name)
        if spec is None:
            return b""
        now = monotonic_ns()
        word = describe.state_word(
            spec,
            state,
            waiting=name in self._supervisor.master.waiting,
            call=self._find_place(name, spec).call,
        )
        fields = {
            "schema": protocol.SCHEMA,
            "event": "state",
            "daemon": name,
            **stamp(now),
            "line": f"{name}: {word}",
            "state": word,
            "ready": isinstance(state, Up) and state.ready,
            "run": describe.run_of(state),
            "pid": describe.pid_of(state) or None,
        }
        return f"{encode(fields)}\n".encode()

    def _daemons(self, names: Iterable[str]) -> Job:
        """Yield the status of each daemon as comma-separated JSON objects."""
        waiting = self._find_waiting()
        rendered = self._rendered
        parts: list[str] = []
        size = count = 0
        comma = ""
        for name in names:
            spec = self._supervisor.specs.get(name)
            if spec is None:
                continue  # removed by a concurrent reload
            count += name not in rendered
            parts.append(self._render(name, spec, waiting.get(name)))
            size += len(parts[-1])
            if count >= RENDERED or size >= PIECE:
                yield (comma + ",".join(parts)).encode()
                comma, count, size = ",", 0, 0
                parts.clear()
        if parts:
            yield (comma + ",".join(parts)).encode()

    def _render(self, name: str, spec: DaemonSpec, waiting: Names | None) -> str:
        """Return a daemon's status as JSON, from the cache if possible."""
        made = self._rendered.get(name)
        # The next run time and socket activation can change without a state change.
        if made is None or made[0] != waiting or not starts_with_master(spec):
            made = waiting, encode(self._describe(name, spec, waiting))
            self._rendered[name] = made
        return made[1]

    def _describe(self, name: str, spec: DaemonSpec, waiting: Names | None) -> dict[str, object]:
        runs = self._master.runs
        place = self._find_place(name, spec).replace(
            waiting=waiting is not None,
            leaf=runs.leaf_of(name),
            status_text=runs.status_of(name),
            missing=waiting or (),
        )
        state = self._supervisor.states[name]
        return describe.describe_daemon(spec, state, self._master.chronicles.get(name), place)

    def _find_place(self, name: str, spec: DaemonSpec) -> Place:
        """Return a daemon's next scheduled run and whether socket activation is enabled."""
        listens = spec.start == ON_DEMAND and name not in self._supervisor.master.held
        return Place(next_run=self._master.next_run(name), listens=listens)

    def _describe_instance(self) -> dict[str, object]:
        master = self._supervisor.master
        return {
            "name": self._name,
            "pid": self._context.front_pid or os.getpid(),
            "version": lowsuper.__version__,
            "jail": self._context.front_pid != 0,
            "files": list(self._supervisor.spec.files),
            "phase": master.phase,
            "since": seconds(master.since),
        }

    def _describe_legions(self, names: Sequence[str] = ()) -> list[dict[str, object]]:
        """Return the election state of the named legions, or of all if none is named."""
        views, now = self._master.legions, clock_gettime_ns(CLOCK_BOOTTIME)
        configured = [legion.name for legion in self._supervisor.spec.legions]
        return [
            describe.describe_legion(views[name], now)
            for name in names or configured
            if name in views
        ]

    def _find_waiting(self) -> dict[str, Names]:
        """Map each daemon with a pending start to the daemons that it is waiting for."""
        specs, states = self._supervisor.specs, self._supervisor.states
        waiting = find_waiting(self._supervisor.spec, self._supervisor.master)
        found = {name: find_missing(specs[name], states) for name in waiting if name in specs}
        for leavers, heirs in self._supervisor.master.successions:
            found |= {name: (*found[name], *leavers) for name in heirs if name in found}
        return found

    def _explain_barred(self, spec: DaemonSpec) -> str:
        """Explain why a legion daemon cannot run on this node; return "" if it can."""
        if spec.legion is None or spec.legion in self._supervisor.master.lordships:
            return ""
        return describe.explain_barred(spec.legion, self._master.legions.get(spec.legion))

    def _find_one(self, request: Request) -> Generator[bytes, None, DaemonSpec]:
        """Resolve the request's name to exactly one daemon, yielding to the event loop."""
        names = yield from self._context.resolve((request.name,))
        if len(names) != 1:
            some = ", ".join(names[:5]) + (", ..." if len(names) > 5 else "") or "none"
            why = (
                f"{request.verb} requires exactly one daemon; {quote(request.name)} matches {some}"
            )
            raise RequestError(BAD_REQUEST, why)
        return self._supervisor.specs[names[0]]


def format_time(time: Ns | None) -> str:
    """Format a CLOCK_REALTIME value as local time; return "" for None."""
    if time is None:
        return ""
    when = localtime(time // SECOND)
    return strftime("%Y-%m-%d %H:%M:%S" if when.tm_sec else "%Y-%m-%d %H:%M", when)
