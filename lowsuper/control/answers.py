"""What is answered at the control socket: one job for each verb of the protocol.

A job is a generator that gives its answer piece by piece, none of which takes long; what has to be
waited for parks it until somebody wakes it. Rule: whatever belongs to a connection ends with its
job, so a client that vanishes leaves nothing behind.
"""

from __future__ import annotations

import os
from time import CLOCK_BOOTTIME, clock_gettime_ns, localtime, monotonic_ns, strftime, time

import lowsuper
from lowsuper.control import describe, protocol
from lowsuper.control.adopt import adopt
from lowsuper.control.describe import Place, seconds
from lowsuper.control.difference import describe_changes
from lowsuper.control.follow import Events, Output
from lowsuper.control.protocol import (
    ASKED,
    BAD_REQUEST,
    FAILED,
    NOT_POSSIBLE,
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
from lowsuper.control.server import LATER, PARK, stamp
from lowsuper.control.waiting import Waiters
from lowsuper.control.worker import Asides, Loading, Loadings, preview
from lowsuper.core import changes, messages, names
from lowsuper.core.daemon import Awaiting, Down, Stopping, Up
from lowsuper.core.events import Asked
from lowsuper.core.jsonline import encode
from lowsuper.core.master import ENDED, STOPPING, find_missing, find_waiting, has_finished, is_idle
from lowsuper.core.model import ON_DEMAND, is_timed, starts_with_master
from lowsuper.core.units import SECOND

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
    from typing import Protocol

    from lowsuper.control import follow
    from lowsuper.control.adopt import Vouching
    from lowsuper.control.server import Connection, Job
    from lowsuper.core.daemon import State
    from lowsuper.core.history import Chronicle
    from lowsuper.core.master.states import Names
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.core.units import Ns, RunId
    from lowsuper.legion.messages import View
    from lowsuper.linux.loop import Loop

    class Runs(Vouching, Protocol):
        """What is asked of the daemons that run: see `master.daemons`."""

        def leaf_of(self, name: str) -> str | None:
            """Return the directory of a daemon's cgroup; None: it has none."""

        def status_of(self, name: str) -> str | None:
            """Return what a daemon last told of its status; None: nothing."""

        def signal(self, name: str, run: RunId, signal: int, *, group: bool = True) -> None:
            """Send a signal to a daemon and, with `group`, its group."""

    class Master(follow.Master, Protocol):
        """What is asked of the master: see `master.process`."""

        @property
        def runs(self) -> Runs:
            """The daemons that run."""

        @property
        def chronicles(self) -> Mapping[str, Chronicle]:
            """What has become of each daemon."""

        @property
        def legions(self) -> Mapping[str, View]:
            """What is known of each legion."""

        @property
        def is_offered(self) -> bool:
            """Whether there are daemons to apply, in a jail."""

        def next_run(self, name: str) -> Ns | None:
            """Return when a daemon runs next, CLOCK_REALTIME; None: at no certain time."""

        def become_installed(self, tell: Callable[[str], None]) -> None:
            """Become the program that is installed now, or tell why not."""

        def preview(self) -> MasterSpec:
            """Read the configuration again, and change nothing; or raise what is wrong with it."""


RENDERED = 8  # daemons in one piece that were not at hand
PIECE = 16 * 1024
MOST_AT_ONCE = 100  # daemons that are looked at
WHY_LINES = 20
SHORT: Ns = 3 * SECOND  # for these


class MasterAnswers:
    """Answers for a master, of which this is a part."""

    def __init__(
        self,
        loop: Loop,
        supervisor: Supervisor,
        master: Master,
        *,
        name: str,
        outside: int = 0,
    ) -> None:
        """Begin with nothing rendered.

        Args:
            loop: for what is limited in time.
            supervisor: takes what is asked for.
            master: what can be known.
            name: of the instance.
            outside: the process outside of the jail that it is in; 0: it is in none.
        """
        self._loop, self._supervisor, self._master = loop, supervisor, master
        self._name, self._outside = name, outside
        self._asides = Asides(loop)
        self._events, self._output = Events(), Output(master, self._asides)
        self._rendered: dict[str, tuple[Names | None, str]] = {}
        self._loadings = Loadings()
        self._waiters = Waiters(loop, supervisor)
        self._verbs: dict[str, Callable[[Request, Connection], Job]] = {
            "hello": self._hello,
            "status": self._status,
            "starts": self._starts,
            "events": self._follow_events,
            "logs": self._logs,
            "wait": self._wait,
            "why": self._why,
            "signal": self._signal,
            "reload": self._reload,
            "diff": self._diff,
            "apply": self._apply,
            "adopt": self._adopt,
            "legion": self._legion,
            "shutdown": self._shutdown,
            "reexec": self._reexec,
            **dict.fromkeys(ASKED, self._ask),
        }

    @property
    def is_settled(self) -> bool:
        """Return whether all is done that was posted."""
        return self._supervisor.is_settled

    def begin(self, request: Request, connection: Connection) -> Job:
        """Return the job that answers a request."""
        return self._verbs[request.verb](request, connection)

    def pass_on(self, connection: object, peer: object, data: bytes) -> None:
        """Not be asked: a master answers all by itself."""
        raise AssertionError("there is nobody to pass on to")

    # What happens.

    def moved(self, name: str, state: State) -> None:
        """Take note that something of a daemon is not what it was."""
        self._rendered.pop(name, None)
        self._waiters.moved(name)
        if self._events.are_followed:
            self._events.tell(name, None, self._render_state(name, state))

    def forgot(self, name: str) -> None:
        """Take note that there is no such daemon any more."""
        self._rendered.pop(name, None)
        self._waiters.moved(name)

    def noted(self, name: str | None, note: Note) -> None:
        """Take note of what the operator is told; of a daemon, where there is a name."""
        if name is not None:
            self._rendered.pop(name, None)
        if self._events.are_followed:
            self._events.tell(name, note)

    def loading(self) -> None:
        """Take note that the configuration is being read again."""
        self._loadings.begin()

    def loaded(
        self, spec: MasterSpec | None, differ: changes.Changes | None, lines: list[str]
    ) -> None:
        """Take note that the configuration was read again, before it is in force.

        Args:
            spec: the new one; None: it is wrong.
            differ: what is new in it.
            lines: what was said about it.
        """
        self._rendered.clear()
        if not self._loadings:
            return
        if spec is None or differ is None:
            self._loadings.tell(Loading(None, lines))
            return
        master, states = self._supervisor.master, self._supervisor.states
        runs = tuple(
            (each.name, describe.run_of(states[each.name]) if each.name in states else 0)
            for each in spec.daemons
            if each.name in (*differ.added, *differ.restarted)
            and each.name not in master.held
            and each.legion in (None, *master.lordships)
            and starts_with_master(each)
        )
        self._loadings.tell(Loading(differ, lines, runs))

    # What is known.

    def _render(self, name: str, spec: DaemonSpec, waiting: Names | None) -> str:
        """Return a daemon as JSON; mostly it is at hand."""
        made = self._rendered.get(name)
        # When one runs next, and whether it may be called, can change without it.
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
        """Return what would call a daemon."""
        listens = spec.start == ON_DEMAND and name not in self._supervisor.master.held
        return Place(next_run=self._master.next_run(name), listens=listens)

    def _render_state(self, name: str, state: State) -> bytes:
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

    def _describe_instance(self) -> dict[str, object]:
        master = self._supervisor.master
        return {
            "name": self._name,
            "pid": self._outside or os.getpid(),
            "version": lowsuper.__version__,
            "jail": self._outside != 0,
            "files": list(self._supervisor.spec.files),
            "phase": master.phase,
            "since": seconds(master.since),
        }

    def _require_running(self) -> None:
        if self._supervisor.master.phase in (STOPPING, ENDED):
            raise RequestError(NOT_POSSIBLE, "the master is stopping")

    # Verbs that ask.

    def _hello(self, _request: Request, _connection: Connection) -> Job:
        yield answer(instance=self._describe_instance(), **stamp(monotonic_ns()))

    def _status(self, request: Request, _connection: Connection) -> Job:
        names = yield from protocol.resolve_names(request.names or ("*",), self._supervisor.specs)
        head = {"schema": protocol.SCHEMA, "ok": True, **stamp(monotonic_ns())}
        head["instance"] = self._describe_instance()
        if self._supervisor.spec.legions:
            head["legions"] = self._describe_legions()
        yield f'{encode(head)[:-1]},"daemons":['.encode()
        yield from self._daemons(names)
        yield b"]}\n"

    def _starts(self, request: Request, _connection: Connection) -> Job:
        names = yield from self._resolve(request.names or ("*",))
        chronicles, comma = self._master.chronicles, ""
        yield b'{"schema":1,"ok":true,"daemons":['
        for name in names:
            spec = self._supervisor.specs.get(name)
            if spec is not None:  # else a reload has taken it away meanwhile
                told = describe.describe_start(spec, chronicles.get(name))
                yield (comma + encode(told)).encode()
                comma = ","
        yield b"]}\n"

    def _find_waiting(self) -> dict[str, Names]:
        """Return who is down and will be started, and for whom each waits."""
        specs, states = self._supervisor.specs, self._supervisor.states
        waiting = find_waiting(self._supervisor.spec, self._supervisor.master)
        found = {name: find_missing(specs[name], states) for name in waiting if name in specs}
        for leavers, heirs in self._supervisor.master.successions:
            found |= {name: (*found[name], *leavers) for name in heirs if name in found}
        return found

    def _daemons(self, names: Iterable[str]) -> Job:
        """Give daemons as the items of a JSON list."""
        waiting = self._find_waiting()
        rendered = self._rendered
        parts: list[str] = []
        size = count = 0
        comma = ""
        for name in names:
            spec = self._supervisor.specs.get(name)
            if spec is None:
                continue  # a reload has taken it away meanwhile
            count += name not in rendered
            parts.append(self._render(name, spec, waiting.get(name)))
            size += len(parts[-1])
            if count >= RENDERED or size >= PIECE:
                yield (comma + ",".join(parts)).encode()
                comma, count, size = ",", 0, 0
                parts.clear()
        if parts:
            yield (comma + ",".join(parts)).encode()

    def _why(self, request: Request, connection: Connection) -> Job:
        spec = yield from self._find_one(request)
        name = spec.name
        lines, no_lines = yield from self._output.read_last(spec, connection, WHY_LINES, SHORT)
        if self._supervisor.specs.get(name) is not spec:
            raise RequestError(FAILED, f"{name} has just been configured anew; ask again")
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

    def _explain_barred(self, spec: DaemonSpec) -> str:
        """Return what a daemon waits for that must not run here; "": it may."""
        if spec.legion is None or spec.legion in self._supervisor.master.lordships:
            return ""
        return describe.explain_barred(spec.legion, self._master.legions.get(spec.legion))

    def _find_one(self, request: Request) -> Generator[bytes, None, DaemonSpec]:
        """Give nothing but time; return the one daemon that a name or pattern stands for."""
        names = yield from self._resolve((request.name,))
        if len(names) != 1:
            some = ", ".join(names[:5]) + (", ..." if len(names) > 5 else "") or "none"
            why = f"{request.verb} is about one daemon; {quote(request.name)} is {some}"
            raise RequestError(BAD_REQUEST, why)
        return self._supervisor.specs[names[0]]

    def _wait(self, request: Request, connection: Connection) -> Job:
        names = yield from self._resolve(request.names)
        if request.goal in (RUNNING, READY):
            names = self._leave_out_called(names, request)
        others: list[str] = []  # who is stopped has no last instance either: see `overlap`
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

    def _follow_events(self, request: Request, connection: Connection) -> Job:
        names = yield from protocol.resolve_names(request.names, self._supervisor.specs)
        yield from self._events.follow(connection, frozenset(names))

    def _logs(self, request: Request, connection: Connection) -> Job:
        spec = yield from self._find_one(request)
        yield from self._output.give(spec, request, connection)

    # Verbs that do.

    def _ask(self, request: Request, connection: Connection) -> Job:
        self._require_running()
        if not self.is_settled:
            yield LATER  # which life each has is to be known
        names = self._leave_out_aside((yield from self._resolve(request.names)))
        if request.verb in ("start", "restart"):
            free = self._leave_out_barred(names)
            names = self._leave_out_called(free, request)
            if len(names) < len(free):
                # `start '*'` runs no backup, but lets one run again at its time.
                self._post(connection, "allow", *(each for each in free if each not in names))
        states = self._supervisor.states
        runs = {name: describe.run_of(states[name]) for name in names if name in states}
        targets = names
        if request.verb == "start":  # a pattern or group does not rerun a finished oneshot
            targets = [n for n in names if n in request.names or not has_finished(states.get(n))]
        self._post(connection, request.verb, *targets)
        yield LATER
        yield answer(names=names, runs=runs)

    def _post(self, connection: Connection, verb: str, *names: str) -> None:
        self._supervisor.post(Asked(verb, names, f"uid {connection.peer.uid}"))

    def _leave_out_aside(self, names: list[str]) -> list[str]:
        """Return those that are no last instances, which go with their daemons: see `overlap`.

        Raises:
            RequestError: there are none.
        """
        aside = {place: name for name, place in self._supervisor.master.aside}
        rest = [name for name in names if name not in aside]
        if names and not rest:
            name = aside[names[0]]
            text = f"{names[0]} is the last instance of {name}: ask for that in its place"
            raise RequestError(NOT_POSSIBLE, text)
        return rest

    def _leave_out_barred(self, names: list[str]) -> list[str]:
        """Return those of the daemons that may run on this node.

        Raises:
            RequestError: there are none.
        """
        specs, lordships = self._supervisor.specs, self._supervisor.master.lordships
        free = [name for name in names if specs[name].legion in (None, *lordships)]
        if names and not free:
            legion = specs[names[0]].legion
            text = f"{names[0]}: this node is not the lord of the legion {legion}"
            raise RequestError(NOT_POSSIBLE, text)
        return free

    def _leave_out_called(self, names: list[str], request: Request) -> list[str]:
        """Return those that are to run now: one that waits to be called only by its own name."""
        specs, states = self._supervisor.specs, self._supervisor.states

        def runs(name: str) -> bool:
            is_there = not (is_timed(specs[name]) or is_idle(states[name]))
            return starts_with_master(specs[name]) or (is_there and request.verb != "start")

        return [name for name in names if name in request.names or runs(name)]

    def _resolve(self, names: tuple[str, ...]) -> Generator[bytes, None, list[str]]:
        """Give nothing but time; return the daemons that are meant, all of which are there."""
        found = yield from protocol.resolve_names(names, self._supervisor.specs)
        # Race: a reload has taken it away meanwhile.
        gone = next((name for name in found if name not in self._supervisor.specs), None)
        if gone is not None:
            raise RequestError(UNKNOWN_NAME, f"there is no daemon {quote(gone)} any more")
        return found

    def _signal(self, request: Request, _connection: Connection) -> Job:
        names = yield from self._resolve(request.names)
        yield from self._send(names, lambda _: request.signal)
        yield answer(names=names)

    def _send(self, names: list[str], choose: Callable[[DaemonSpec], int | None]) -> Job:
        """Send signals; none is sent if one cannot be."""
        specs = self._supervisor.specs
        found: list[tuple[str, RunId, int]] = []
        for place, name in enumerate(names, 1):
            if place % MOST_AT_ONCE == 0:
                yield b""
            if name not in specs:
                continue  # a reload has taken it away meanwhile
            state, number = self._supervisor.states.get(name), choose(specs[name])
            if number is None:
                raise RequestError(NOT_POSSIBLE, f"{name} has no reload_signal; restart it")
            if not isinstance(state, Up | Stopping | Awaiting) or not state.pid:
                words = "gone" if state is None else describe.describe(state)
                raise RequestError(NOT_POSSIBLE, f"{name} does not run: {words}")
            found.append((name, state.run, number))
        for name, run, number in found:
            self._master.runs.signal(name, run, number, group=False)
            yield b""

    def _reload(self, request: Request, connection: Connection) -> Job:
        self._require_running()
        if request.names:
            names = yield from self._resolve(request.names)
            yield from self._send(names, lambda spec: spec.reload_signal)
            yield answer(names=names)
            return
        found = yield from self._load("reload", connection)
        if found is not None:
            yield answer()

    def _apply(self, request: Request, connection: Connection) -> Job:
        self._require_running()
        if self._outside and not self._master.is_offered:
            self._refuse_files(request)
        found = yield from self._load("apply", connection)
        if found is None or found.changes is None:
            return
        differ = found.changes
        names = [*differ.added, *differ.removed, *differ.restarted]
        told = describe_changes(differ)
        yield answer(changes=told, names=names, runs=dict(found.runs))

    def _load(
        self, verb: str, connection: Connection
    ) -> Generator[bytes | int, None, Loading | None]:
        """Have the configuration read again; return what came of it, None: that was answered."""

        def is_over() -> bool:
            # exit-on-reload; or the files are read outside of the jail
            is_ending = self._supervisor.master.phase in (STOPPING, ENDED)
            return is_ending or (self._outside != 0 and verb == "reload")

        return (
            yield from self._loadings.wait(
                connection, lambda: self._post(connection, verb), is_over
            )
        )

    def _refuse_files(self, request: Request) -> None:
        """Say where somebody is to ask who has come into the jail."""
        why = f"{request.verb}: the files are outside of the jail; ask on a new connection"
        raise RequestError(NOT_POSSIBLE, why)

    def _diff(self, request: Request, connection: Connection) -> Job:
        if self._outside:
            self._refuse_files(request)

        def compare() -> bytes:
            before, started = self._supervisor.spec, self._supervisor.specs
            read = self._master.preview
            found = preview(lambda: changes.require_text(before, read()))
            new = names.keep_names(before, started, found)
            differ = changes.compare(before, started, new)
            return answer(changes=describe_changes(differ))

        yield from self._asides.answer(connection, lambda _: iter((compare(),)))

    def _legion(self, request: Request, _connection: Connection) -> Job:
        configured = [legion.name for legion in self._supervisor.spec.legions]
        unknown = [name for name in request.names if name not in configured]
        if unknown:
            raise RequestError(UNKNOWN_NAME, f"there is no legion {quote(unknown[0])}")
        yield answer(legions=self._describe_legions(request.names), **stamp(monotonic_ns()))

    def _describe_legions(self, names: Sequence[str] = ()) -> list[dict[str, object]]:
        """Return what is known of these legions, or of all."""
        views, now = self._master.legions, clock_gettime_ns(CLOCK_BOOTTIME)
        configured = [legion.name for legion in self._supervisor.spec.legions]
        return [
            describe.describe_legion(views[name], now)
            for name in names or configured
            if name in views
        ]

    def _shutdown(self, request: Request, connection: Connection) -> Job:
        if not request.watch:
            verb = "kill" if request.kill else "shutdown"
            self._post(connection, verb)
            yield LATER
        if request.wait:
            yield from self._waiters.watch_shutdown(connection)
        else:
            yield answer()

    def _reexec(self, _request: Request, connection: Connection) -> Job:
        """Wait for the program that takes our place, which answers as for `hello`."""
        self._require_running()
        refused: list[str] = []

        def refuse(why: str) -> None:
            refused.append(why)
            connection.wake()

        self._master.become_installed(refuse)
        while not refused:
            yield PARK
        raise RequestError(FAILED, refused[0])

    def _adopt(self, request: Request, connection: Connection) -> Job:
        self._require_running()

        def post(verb: str) -> None:
            self._post(connection, verb, request.name)

        return adopt(request, connection, self._supervisor, self._master.runs, post)


def format_time(time: Ns | None) -> str:
    """Return a time of CLOCK_REALTIME as the clock on the wall has it; "" for None."""
    if time is None:
        return ""
    when = localtime(time // SECOND)
    return strftime("%Y-%m-%d %H:%M:%S" if when.tm_sec else "%Y-%m-%d %H:%M", when)
