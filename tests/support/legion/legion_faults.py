"""Seeded fault injection for legions of real masters.

Each daemon holds a lock, which detects two daemons running concurrently.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from lowsuper.linux import native
from tests.support.legion.clocks import ClockedNamespace
from tests.support.legion.etcd import EtcdMember, list_arguments
from tests.support.legion.legions import TOLERANCE, Legion
from tests.support.legion.virtual_network import VirtualNetwork
from tests.support.live.tracing import suspended
from tests.support.masters import Masters, is_alive, send
from tests.support.polling import attempts

FAULTS = (
    *("quit", "kill", "stop master", "stop agent", "kill agent"),
    *("isolate", "mute", "deafen", "set the clock", "reload", "kill daemon"),
)
SPAN = 6.0 * TOLERANCE
"""Length in seconds of the period in which faults start."""


@dataclass(frozen=True)
class Fault:
    """A temporary fault. A `node` of 0 targets the current lord."""

    at: float  # seconds after the first daemon starts
    kind: str
    node: int
    lasts: float
    ahead: int = 0  # clock offset in seconds


@dataclass(frozen=True)
class Schedule:
    """The configuration and faults generated from one seed."""

    seed: int
    valors: tuple[int, ...]
    cipher: str  # or "etcd" to elect through etcd
    unicast: bool
    smart: bool
    words: str  # daemon arguments
    domain_type: str  # kill domain type
    delay: tuple[float, float]
    loss: float
    twice: float
    faults: tuple[Fault, ...]


def generate_schedule(seed: int) -> Schedule:
    """Generate a schedule. Consecutive seeds cycle through the types of first fault."""
    rng = random.Random(seed)
    cipher = rng.choice(["aes-256-cbc", "aes-256-gcm", "etcd"])
    kinds = (*FAULTS, "stop etcd") if cipher == "etcd" else FAULTS
    faults = [Fault(1.0, FAULTS[seed % len(FAULTS)], 0, rng.uniform(1, 3) * TOLERANCE)]
    faults += [
        Fault(
            rng.uniform(1, SPAN),
            rng.choice(kinds),
            rng.choice([0, 0, 1, 2, 3]),
            rng.choice([0.3, 0.5 * TOLERANCE, rng.uniform(0, 2) * TOLERANCE]),
        )
        for _ in range(rng.choice([3, 6, 9]))
    ]
    jumps = (-86400, -61, -10, 10, 61, 86400)
    return Schedule(
        seed,
        valors=tuple(rng.sample(range(1, 9), 3)),
        cipher=cipher,
        unicast=rng.random() < 0.3,
        smart=rng.random() < 0.5,
        words=rng.choice(["end=TERM", "end=TERM", ""]),
        domain_type=rng.choice(["cgroup", "cgroup", "shim"]),
        delay=rng.choice([(0.0, 0.0), (0.001, 0.02), (0.05, 0.3)]),
        loss=rng.choice([0.0, 0.02, 0.2]),
        twice=rng.choice([0.0, 0.1]),
        faults=tuple(
            Fault(each.at, each.kind, each.node, each.lasts, rng.choice(jumps)) for each in faults
        ),
    )


@contextlib.contextmanager
def open_legion(directory: Path, seed: int, **options: object) -> Iterator[Legion]:
    """Yield a three-node legion with independent clocks, and clean it up afterwards."""
    rng = random.Random(seed)

    def make(number: int) -> ClockedNamespace:
        path = directory / f"clocks{number}"
        path.mkdir()
        return ClockedNamespace(number, path, rng.randrange(10**7))

    native.set_child_subreaper()
    wire = VirtualNetwork(3, seed, make)
    try:
        masters = Masters(directory)
        masters.allow_survivors()
        legion = Legion(masters, wire, **options)
        try:
            yield legion
        finally:
            legion.close()
            masters.close()
    finally:
        wire.close()
        native.set_child_subreaper(False)


def start_etcd(legion: Legion, *nodes: int) -> dict[int, EtcdMember]:
    """Start an etcd server on these nodes, by default on all. The caller must kill the servers."""
    places = {number: legion.wire.places[number] for number in nodes or legion.wire.places}
    directory = legion.masters.directory
    peers = {f"m{number}": f"http://{place.address}:2380" for number, place in places.items()}
    servers = {}
    for number, place in places.items():
        name, url = f"m{number}", f"http://{place.address}:2379"
        words = list_arguments(name, url, peers, directory / name)
        servers[number] = EtcdMember(
            name, url, words, directory / f"{name}.log", prefix=place.prefix
        )
        servers[number].start()
    return servers


class FaultRunner:
    """Apply a fault schedule to a legion."""

    def __init__(self, legion: Legion, schedule: Schedule, *, uwsgi: bool = False):
        self.legion, self.schedule, self.uwsgi = legion, schedule, uwsgi
        self.places = legion.wire.places
        self.by_etcd = schedule.cipher == "etcd" and not uwsgi
        self.story: list[str] = []
        self.servers: dict[int, EtcdMember] = {}  # etcd servers by node number
        self._start_time = 0.0
        self._pending: list[tuple[float, int, Callable[[], None]]] = []
        self._counter = itertools.count()
        self._stopped: set[int] = set()
        self._traced: dict[int, contextlib.ExitStack] = {}  # suspended agents by PID

    def play(self) -> float:
        """Run the schedule and return the recovery time in seconds.

        For uWSGI, nothing is checked and the result is 0.

        Raises:
            AssertionError: The highest-valor node did not become lord, or daemons overlapped.
        """
        wire, schedule = self.legion.wire, self.schedule
        if self.by_etcd:
            self.servers = start_etcd(self.legion)
        for number in self.places:
            self.start(number)
        self.legion.journal.wait(1, 60)
        wire.delay, wire.loss, wire.twice = schedule.delay, schedule.loss, schedule.twice
        self._start_time = time.monotonic()
        for fault in schedule.faults:
            self.at(fault.at, lambda fault=fault: self.inject(fault))
        while self._pending:
            at, _, act = heapq.heappop(self._pending)
            self.legion.pass_time(self._start_time + at - time.monotonic())
            act()
        if self.uwsgi:
            return 0.0
        self.legion.journal.check()
        return self.recover()

    def reload(self, number: int, *, renames: bool) -> None:
        """Reload a master. With `renames`, change the daemon's program and thus its name."""
        path = self.legion.masters.directory / f"node{number}.ini"
        plain, by_env = f" {sys.executable} -I", f" env {sys.executable} -I"
        text = path.read_text()
        if renames:
            before, after = (by_env, plain) if by_env in text else (plain, by_env)
            path.write_text(text.replace(before, after))
        self.legion.nodes[number].signal(signal.SIGHUP)

    def at(self, at: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._pending, (at, next(self._counter), act))

    def after(self, seconds: float, act: Callable[[], None]) -> None:
        self.at(time.monotonic() - self._start_time + seconds, act)

    def note(self, text: str) -> None:
        self.story.append(f"{time.monotonic() - self._start_time:7.2f} {text}")

    def describe_failure(self) -> str:
        """Return a failure report with the timeline and all logs."""
        lines = [repr(self.schedule), *self.story, str(self.legion.journal.lines)]
        for number, node in self.legion.nodes.items():
            node.drain()
            lines += [f"--- node {number}", node.text]
        for server in self.servers.values():
            # etcd logs warnings when it is starved of CPU.
            lines += [f"--- etcd {server.name}", *server.log.read_text().splitlines()[-12:]]
        return "\n".join(lines)

    # Nodes.

    def start(self, number: int) -> None:
        begin = self.legion.start_uwsgi if self.uwsgi else self.legion.start
        schedule = self.schedule
        begin(
            number,
            valor=schedule.valors[number - 1],
            etcd=",".join(each.url for each in self.servers.values()),
            cipher="aes-256-cbc" if self.uwsgi or self.by_etcd else schedule.cipher,
            unicast=schedule.unicast,
            smart=schedule.smart and not self.uwsgi,
            # uWSGI is known not to kill a daemon that ignores its stop signal.
            words="end=TERM" if self.uwsgi else schedule.words,
            more="" if self.uwsgi else f"kill-domain = {schedule.domain_type}",
        )

    def is_up(self, number: int) -> bool:
        return is_alive(self.legion.nodes[number].pid)

    def find_lord(self) -> int:
        """Return the node whose daemon runs, or 0."""
        pid = self.legion.journal.pids[-1]
        if is_alive(pid):
            for number, node in self.legion.nodes.items():
                if pid in node.family():
                    return number
        return 0

    def return_node(self, number: int) -> None:
        """Restart a node once its master has exited."""
        node = self.legion.nodes[number]
        if self.is_up(number):
            if node.pid not in self._stopped:
                self.after(0.2, lambda: self.return_node(number))
            return
        node.wait()
        self.note(f"node {number} starts")
        self.start(number)

    # Faults.

    def inject(self, fault: Fault) -> None:
        number = fault.node or self.find_lord() or 1
        node = self.legion.nodes[number]
        self.note(f"{fault.kind}, node {number}, for {fault.lasts:.2f} s")
        end: Callable[[], None] | None = None
        match fault.kind:
            case "quit" | "kill" if self.is_up(number):
                graceful = signal.SIGINT if self.uwsgi else signal.SIGTERM
                node.signal(graceful if fault.kind == "quit" else signal.SIGKILL)
                end = lambda: self.return_node(number)  # noqa: E731
            case "stop etcd" if self.by_etcd:
                end = self.stop(self.servers[number].process.pid)
            case "reload" if self.is_up(number):
                self.reload(number, renames=fault.ahead > 0 and not self.uwsgi)
            case "kill daemon" if self.find_lord():
                with contextlib.suppress(ProcessLookupError):
                    send(self.legion.journal.pids[-1], signal.SIGKILL)
            case "stop master" if self.is_up(number):
                end = self.stop(node.pid)
            case "stop agent" | "kill agent" if self.is_up(number):
                end = self.inject_into_agent(number, fault.kind)
            case "isolate" | "mute" | "deafen":
                others = [other for other in self.places if other != number]
                cuts = [(number, other) for other in others if fault.kind != "deafen"]
                cuts += [(other, number) for other in others if fault.kind != "mute"]
                self.legion.wire.cut(*cuts)
                end = lambda: self.legion.wire.heal(*cuts)  # noqa: E731
            case "set the clock":
                self.set_clock(number, fault.ahead)
                end = lambda: self.set_clock(number, 0)  # noqa: E731
        if end is not None:
            self.after(fault.lasts, end)

    def stop(self, pid: int) -> Callable[[], None]:
        send(pid, signal.SIGSTOP)
        self._stopped.add(pid)
        return lambda: self.go_on(pid)

    def go_on(self, pid: int) -> None:
        if pid in self._stopped:
            self._stopped.discard(pid)
            with contextlib.suppress(ProcessLookupError):
                send(pid, signal.SIGCONT)

    def inject_into_agent(self, number: int, kind: str) -> Callable[[], None] | None:
        """Suspend or kill a node's agent. uWSGI has no agent, so suspend its master."""
        if self.uwsgi:
            return self.stop(self.legion.nodes[number].pid)
        try:
            agent = self.legion.agent_of(number)
        except AssertionError, OSError:
            return None  # the agent is restarting
        if kind == "stop agent":
            return self.suspend_agent(agent)
        with contextlib.suppress(ProcessLookupError):
            send(agent, signal.SIGKILL)
        return None

    def suspend_agent(self, pid: int) -> Callable[[], None]:
        """Suspend an agent with ptrace, because its master would undo a SIGSTOP."""
        if pid not in self._traced:
            stack = self._traced[pid] = contextlib.ExitStack()
            try:
                stack.enter_context(suspended(pid))
            except OSError:
                if is_alive(pid):
                    raise
        return lambda: self.resume_agent(pid)

    def resume_agent(self, pid: int) -> None:
        if pid in self._traced:
            with contextlib.suppress(ChildProcessError):  # exited and already reaped
                self._traced.pop(pid).close()

    def resume_agents(self) -> None:
        for pid in tuple(self._traced):
            self.resume_agent(pid)

    def set_clock(self, number: int, ahead: int) -> None:
        place = self.places[number]
        assert isinstance(place, ClockedNamespace)
        place.set_day(ahead)

    # Recovery.

    def recover(self) -> float:
        """Clear all faults; return the seconds until the highest-valor node is lord."""
        begun = time.monotonic()
        self.note("all faults cleared")
        pressure = read_pressure()
        wire = self.legion.wire
        wire.heal()
        wire.delay, wire.loss, wire.twice = (0.0, 0.0), 0.0, 0.0
        for pid in tuple(self._stopped):
            self.go_on(pid)
        for number in self.places:
            self.set_clock(number, 0)
            self.return_if_gone(number)
        valors = self.schedule.valors
        best = 1 + valors.index(max(valors))
        limit = soon = begun + 6 * TOLERANCE + 20
        if self.by_etcd:
            # A node that misses its turn to become lord, for example under CPU starvation, is
            # skipped for this long.
            limit += 10 * TOLERANCE
        lord = -1
        while (found := self.find_lord()) != best:
            if found != lord:
                lord = found
                self.note(f"the lord: node {lord or 'none'}")
            if time.monotonic() >= (limit if lord else soon):
                waited = (read_pressure() - pressure) / (time.monotonic() - begun)
                self.note(f"CPU pressure during recovery: {100 * waited:.0f} %")
                raise AssertionError(f"legion did not recover:\n{self.describe_failure()}")
            self.legion.pass_time(0.1)
        elapsed = time.monotonic() - begun
        self.legion.journal.check()
        return elapsed

    def return_if_gone(self, number: int) -> None:
        node = self.legion.nodes[number]
        if not self.is_up(number):
            node.wait()
            self.start(number)


def read_pressure() -> float:
    """Return the total CPU stall time in seconds from /proc/pressure/cpu."""
    try:
        return int(Path("/proc/pressure/cpu").read_text().split()[4].partition("=")[2]) / 1e6
    except OSError:
        return 0.0


def count_clashes(legion: Legion) -> int:
    """Return how many daemons have found another one running."""
    return sum(words[1] == "clash" for words in legion.journal.lines)


def play(directory: Path, seed: int, *, uwsgi: bool = False) -> dict[str, object]:
    """Run a seed's schedule in an empty directory and return its statistics."""
    schedule = generate_schedule(seed)
    with open_legion(directory, seed) as legion:
        runner = FaultRunner(legion, schedule, uwsgi=uwsgi)
        try:
            elapsed = runner.play()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}\n{runner.describe_failure()}") from None
        finally:
            runner.resume_agents()
            for server in runner.servers.values():
                server.kill()
        return {
            "seed": seed,
            "way": schedule.cipher,
            "faults": len(schedule.faults),
            "daemons": len(legion.journal.pids),
            "clashes": count_clashes(legion),
            "recovered": elapsed,
        }


# Failover time.


def wait_for_starts(legion: Legion, count: int, timeout: float) -> float:
    """Wait for `count` daemon starts, including clashes, and return the current time."""
    for _ in attempts(lambda: f"no daemon start {count} in {legion.journal.lines}", timeout):
        if sum(words[1] in ("up", "clash") for words in legion.journal.lines) >= count:
            break
        for node in legion.nodes.values():
            node.drain()
    return time.monotonic()


def measure_failover(directory: Path, seed: int, *, uwsgi: bool = False) -> dict[str, object]:
    """Measure failover time after stopping, killing and isolating the lord.

    Uses the default legion timing.
    """
    rng = random.Random(seed)
    freq, tolerance = 3, 15
    result: dict[str, object] = {"seed": seed}
    with open_legion(directory, seed, freq=freq, tolerance=tolerance) as legion:
        start = legion.start_uwsgi if uwsgi else legion.start
        for number in (1, 2, 3):
            start(number, valor=40 - 10 * number)
        begun = 1
        wait_for_starts(legion, begun, 90)
        for number, fault in ((1, "stop"), (2, "kill"), (3, "cut off")):
            # Let membership settle, and pick a random point in the announcement interval.
            pause = (4 + rng.random()) * freq
            time.sleep(pause)
            begun = sum(words[1] in ("up", "clash") for words in legion.journal.lines)
            node, at = legion.nodes[number], time.monotonic()
            if fault == "stop":
                node.signal(signal.SIGINT if uwsgi else signal.SIGTERM)
            elif fault == "kill":
                node.kill()
            else:
                legion.wire.isolate(number)
            result[fault] = wait_for_starts(legion, begun + 1, 120) - at
            if fault != "cut off":
                node.wait()
                start(number, valor=10 - number)
        result["clashes"] = count_clashes(legion)
    return result


def measure_stalls(directory: Path, seed: int, *, uwsgi: bool = False) -> dict[str, object]:
    """Measure failover when the lord is suspended, or restarted while a node is down."""
    rng = random.Random(seed)
    result: dict[str, object] = {"seed": seed, "clashes": 0}
    for fault in ("SIGSTOP", "restart"):
        place = directory / fault
        place.mkdir()
        with open_legion(place, seed, freq=3, tolerance=15) as legion:
            start = legion.start_uwsgi if uwsgi else legion.start
            for number in (1, 2, 3):
                start(number, valor=40 - 10 * number)
            wait_for_starts(legion, 1, 90)
            if fault == "restart":
                legion.nodes[3].kill()
                time.sleep(20)  # until the other nodes have dropped it
            time.sleep((4 + rng.random()) * 3)  # a random point in the announcement interval
            begun = sum(words[1] in ("up", "clash") for words in legion.journal.lines)
            node, at = legion.nodes[1], time.monotonic()
            if fault == "SIGSTOP":
                stopped = [node.pid] if uwsgi else [node.pid, legion.agent_of(1)]
                for pid in stopped:
                    send(pid, signal.SIGSTOP)
            else:
                node.signal(signal.SIGINT if uwsgi else signal.SIGTERM)
                node.wait()
                start(1, valor=30)
            result[fault] = wait_for_starts(legion, begun + 1, 120) - at
            result["clashes"] += count_clashes(legion)
            if fault == "SIGSTOP":
                for pid in stopped:
                    send(pid, signal.SIGCONT)
    return result


def measure_outages(directory: Path, seed: int, *, etcd: bool = False) -> dict[str, object]:
    """Measure daemon downtime while the lord is isolated for various durations.

    Uses the default legion timing.
    """
    rng = random.Random(seed)
    result: dict[str, object] = {"seed": seed}
    with (
        open_legion(directory, seed, freq=3, tolerance=15) as legion,
        contextlib.ExitStack() as end,
    ):
        options = {}
        if etcd:
            servers = start_etcd(legion)
            for server in servers.values():
                end.callback(server.kill)
            options["etcd"] = ",".join(server.url for server in servers.values())
        for number in (1, 2, 3):
            legion.start(number, valor=10, **options)
        wait_for_starts(legion, 1, 90)
        for seconds in OUTAGES:
            time.sleep((4 + rng.random()) * 3)  # a random point in the announcement interval
            legion.wire.isolate(legion.lord())
            missed = watch_daemons(legion, seconds)
            legion.wire.heal()
            result[f"{seconds} s"] = missed + watch_daemons(legion, 25.0)
        result["clashes"] = count_clashes(legion)
    return result


OUTAGES = (3, 5, 7, 9)


def watch_daemons(legion: Legion, seconds: float) -> float:
    """Poll for `seconds` and return how long no daemon was running."""
    missed, last = 0.0, time.monotonic()
    end = last + seconds
    while last < end:
        time.sleep(0.05)  # the sampling interval
        for node in legion.nodes.values():
            node.drain()
        now = time.monotonic()
        if not any(map(is_alive, legion.journal.pids)):
            missed += now - last
        last = now
    return missed
