"""A seeded discrete-event simulation of a legion.

`LowsuperNode` runs the real `election.step` with models of the master, guard and daemon.
`UwsgiNode` models core/legion.c and the legion part of core/daemons.c in uWSGI 2.0.31, including
its quirks and one-second resolution.

The simulation keeps the true time. Each node has a drifting CLOCK_BOOTTIME and a wall clock that
may jump. Nodes report daemon starts and exits, and the simulation records any overlap.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from dataclasses import dataclass, field
from itertools import count

from lowsuper.core.base.units import SECOND
from lowsuper.legion.states import (
    BusyReported,
    HookFailed,
    LogLine,
    MasterChecked,
    QuitRequested,
    Resign,
    SetTimer,
    StopDriver,
    TimerExpired,
)
from lowsuper.legion.udp import election
from lowsuper.legion.udp.packet import NULL_UUID, Packet, node_checksum
from lowsuper.legion.udp.states import (
    ElectionConfig,
    ElectionStarted,
    ExtendLease,
    MasterPrepared,
    NodeState,
    PacketReceived,
    RejoinGroup,
    SavedPromises,
    SavePromises,
    SendPacket,
    TriggerHooks,
)

MS = SECOND // 1000
EPOCH = 1_700_000_000


@dataclass(frozen=True)
class Plan:
    """Members and settings of a simulated legion. Times are nanoseconds unless noted."""

    kinds: str = "lll"  # one letter per node: l for lowsuper, u for uWSGI
    valors: tuple[int, ...] = (3, 2, 1)
    quorum: int = 2
    quorums: tuple[int, ...] = ()  # per-node overrides
    freq: int = 3  # seconds
    tolerance: int = 15  # seconds
    stop_timeout: int = 2 * SECOND
    suspension: int = 0
    skew: int = 60  # seconds
    modern: bool = False
    smart: bool = False  # daemons outlive their master
    stubborn: float = 0.1  # fraction of daemons that ignore the stop signal
    ends: int | None = None  # time a daemon takes to exit; None: random, up to the timeout
    hook_fails: float = 0.0
    nopreempt: bool = False


@dataclass(frozen=True)
class NodeConfig:
    """Per-node configuration, which a node reads at startup."""

    secret: int = 0
    takes: frozenset[int] = frozenset([0])  # accepted secrets
    quorum: int = 0  # 0: use the plan's quorum
    sends_to: frozenset[int] | None = None  # None: to all
    tolerance: int = 0  # seconds; 0: use the plan's tolerance


@dataclass
class Link:
    """A one-way network link between two nodes."""

    delay: int = MS
    jitter: int = MS
    loss: float = 0.0
    twice: float = 0.0  # probability of duplicating a packet
    late: int = SECOND  # maximum delay of a duplicate
    cut: bool = False


@dataclass(frozen=True)
class Overlap:
    """A record that node `second` started its daemon while that of `first` was running."""

    at: int
    first: int
    second: int
    wrong: bool  # `first` is a uWSGI that knowingly runs without quorum
    parted: int  # how long the two nodes had been partitioned


class Clock:
    """The clocks of a node. `ppm` is the drift of its CLOCK_BOOTTIME."""

    def __init__(self, ppm: int, boot: int, ahead: int) -> None:
        self.ppm, self.zero = ppm, boot
        self.ahead = ahead  # wall clock offset

    def boot(self, true: int) -> int:
        return self.zero + true + true * self.ppm // 1_000_000

    def wall(self, true: int) -> int:
        return EPOCH + (self.ahead + true) // SECOND

    def when(self, boot: int) -> int:
        """Return the earliest true time at which CLOCK_BOOTTIME reaches `boot`."""
        true = (boot - self.zero) * 1_000_000 // (1_000_000 + self.ppm)
        while self.boot(true) < boot:
            true += 1
        return true


class LegionSimulation:
    """The simulation state: nodes, links, event queue and true time."""

    def __init__(self, plan: Plan, seed: int, *, ppm: int = 200) -> None:
        self.plan, self.seed = plan, seed
        self.random = random.Random(seed)
        self.time = 0
        self.trace: list[tuple[int, int, object]] = []
        self.overlaps: list[Overlap] = []
        self.running: dict[int, int] = {}  # daemon start time by node
        self.starts: list[tuple[int, int]] = []  # (time, node)
        self.wire: list[Packet] = []  # every packet sent
        self.cuts: list[tuple[int, int, int, int]] = []  # (from, to, since, until)
        self.steps = 0
        self._open_cuts: dict[tuple[int, int], int] = {}
        self._heap: list[tuple[int, int, object, tuple]] = []
        self._serial = count()
        size = len(plan.kinds)
        self.links = {(a, b): Link() for a in range(size) for b in range(size) if a != b}
        self.nodes = [
            (LowsuperNode if kind == "l" else UwsgiNode)(
                self,
                number,
                Clock(
                    self.random.randint(-ppm, ppm),
                    self.random.randrange(10**6) * SECOND,
                    self.random.randrange(SECOND),
                ),
            )
            for number, kind in enumerate(plan.kinds)
        ]

    # Time.

    def at(self, delay: int, what, *arguments) -> None:
        heapq.heappush(self._heap, (self.time + delay, next(self._serial), what, arguments))

    def run(self, duration: int, finished=None) -> bool:
        """Advance by `duration` or until `finished` is true; return whether it became true."""
        end = self.time + duration
        heap = self._heap
        while heap and heap[0][0] <= end:
            self.time, _, what, arguments = heapq.heappop(heap)
            what(*arguments)
            if finished is not None and finished():
                return True
        self.time = end
        return finished is not None and finished()

    def latency(self) -> int:
        """Return a random scheduling latency."""
        if self.random.random() < 0.02:
            return self.random.randrange(200 * MS)
        return self.random.randrange(MS)

    def note(self, number: int, what: object) -> None:
        self.trace.append((self.time, number, what))

    # The network.

    def send(self, sender: int, packet: Packet) -> None:
        self.wire.append(packet)
        files = self.nodes[sender].files
        for receiver in self.nodes:
            if receiver.number == sender:
                continue
            if files.sends_to is not None and receiver.number not in files.sends_to:
                continue
            link = self.links[sender, receiver.number]
            if link.cut or self.random.random() < link.loss:
                continue
            delay = link.delay + self.random.randrange(link.jitter + 1)
            self.at(delay, self._arrive, sender, receiver, packet, files.secret)
            if self.random.random() < link.twice:
                delay += self.random.randrange(link.late + 1)
                self.at(delay, self._arrive, sender, receiver, packet, files.secret)

    def _arrive(self, sender: int, receiver, packet: Packet, secret: int) -> None:
        is_heard = not self.links[sender, receiver.number].cut and not receiver.deaf
        if is_heard and secret in receiver.files.takes:
            receiver.receive(packet)

    def cut(self, a: int, b: int) -> None:
        """Cut the link from node a to node b."""
        link = self.links[a, b]
        if not link.cut:
            link.cut = True
            self._open_cuts[a, b] = self.time
            self.note(a, f"cut to {b}")

    def join(self, a: int, b: int) -> None:
        link = self.links[a, b]
        if link.cut:
            link.cut = False
            self.cuts.append((a, b, self._open_cuts.pop((a, b)), self.time))
            self.note(a, f"joined to {b}")

    def split(self, side) -> None:
        """Partition the nodes in `side` from all others, in both directions."""
        for a, b in self.links:
            if (a in side) != (b in side):
                self.cut(a, b)

    def heal(self) -> None:
        for a, b in self.links:
            self.join(a, b)

    def was_cut(self, a: int, b: int, since: int, until: int) -> bool:
        """Return whether a link between two nodes is cut or was cut during the interval."""
        closed = any({a, b} == {c, d} and e < until and f > since for c, d, e, f in self.cuts)
        return closed or any({a, b} == set(way) for way in self._open_cuts)

    def find_parted(self, a: int, b: int) -> int:
        """Return when two nodes were partitioned, or the current time if they are not."""
        return max(self._open_cuts.get(way, self.time) for way in ((a, b), (b, a)))

    # Daemons.

    def begin(self, number: int) -> None:
        """Record that a node's daemon started, and any overlap."""
        assert number not in self.running
        for other in self.running:
            self.note(number, f"OVERLAP with {other}")
            parted = self.time - self.find_parted(other, number)
            wrong = self.nodes[other].wrong
            self.overlaps.append(Overlap(self.time, other, number, wrong, parted))
        self.running[number] = self.time
        self.starts.append((self.time, number))
        self.note(number, "daemon runs")

    def end(self, number: int) -> None:
        if self.running.pop(number, None) is not None:
            self.note(number, "daemon over")

    def start_all(self, within: int = 0) -> LegionSimulation:
        for node in self.nodes:
            self.at(self.random.randrange(within + 1), node.start)
        return self

    def format_trace(self, last: int = 60) -> str:
        """Format the last trace entries for a failure report."""
        lines = [f"seed {self.seed}, {self.plan}"]
        lines += [f"{t / SECOND:10.3f} {n}: {what}" for t, n, what in self.trace[-last:]]
        return "\n".join(lines)


@dataclass(eq=False)
class Daemon:
    """One run of the daemon, with the deadline that the guard enforces."""

    fence: int  # CLOCK_BOOTTIME
    smart: bool
    alive: bool = True
    runs: bool = False  # execve has completed
    stopping: bool = False


@dataclass(eq=False)
class SimulatedNode:
    """Base class of the simulated lowsuper and uWSGI nodes."""

    world: LegionSimulation
    number: int
    clock: Clock
    up: bool = False
    suspended: bool = False
    life: int = 0  # counts the starts of the master
    uuid: str = ""
    pending: list = field(default_factory=list)  # callbacks deferred by a suspend
    wrong: bool = False  # knowingly runs its daemon without quorum
    deaf: bool = False  # has not rejoined the multicast group after a link change
    files: NodeConfig = NodeConfig()  # loaded configuration
    written: NodeConfig = NodeConfig()  # configuration on disk

    def replace_link(self) -> None:
        self.world.note(self.number, "link replaced")
        self.deaf = True

    @property
    def now(self) -> int:
        return self.clock.boot(self.world.time)

    @property
    def wall(self) -> int:
        return self.clock.wall(self.world.time)

    @property
    def valor(self) -> int:
        return self.world.plan.valors[self.number]

    def later(self, delay: int, what, *arguments) -> None:
        self.world.at(delay, self._fall_due, what, arguments)

    def _fall_due(self, what, arguments) -> None:
        if self.suspended:
            self.pending.append((what, arguments))
        else:
            what(*arguments)

    def suspend(self) -> None:
        """Suspend the host. CLOCK_BOOTTIME keeps advancing."""
        if not self.suspended:
            self.world.note(self.number, "suspended")
            self.suspended = True
            self.world.end(self.number)

    def resume(self) -> None:
        if not self.suspended:
            return
        self.world.note(self.number, "resumed")
        self.suspended = False
        self.wake_daemon()
        pending, self.pending = self.pending, []
        self.world.random.shuffle(pending)
        for what, arguments in pending:
            self.world.at(self.world.random.randrange(MS), self._fall_due, what, arguments)

    def make_uuid(self) -> str:
        return f"{self.world.random.getrandbits(144):036x}"


class LowsuperNode(SimulatedNode):
    """A simulated lowsuper node."""

    def __init__(self, world: LegionSimulation, number: int, clock: Clock) -> None:
        super().__init__(world, number, clock)
        self.daemon: Daemon | None = None
        self.agent_up = self.agent_stopped = self.master_stopped = False
        self.agent_life = 0
        self.lease = 0  # expiry of the master's lease
        self.read = 0  # the last lease of this agent that the master has read
        self.quitting = False
        self.node = NodeState()
        self.memory: SavedPromises | None = None
        self.rules: ElectionConfig | None = None
        self.packets: deque = deque()
        self.words: deque = deque()
        self.inbox: deque = deque()  # the master's work queue
        self.spawn_delay = 20 * MS
        self.lag = min(SECOND, world.plan.tolerance * SECOND // 10) // 2  # maximum kill latency
        self.hook_fails = world.plan.hook_fails
        self.preparation = 0  # how long the master's startup hooks take
        self._timer_id = 0

    def _rules(self) -> ElectionConfig:
        plan = self.world.plan
        return ElectionConfig(
            "legion",
            self.valor,
            f"low{self.number}",
            1000 + self.number,
            self.uuid,
            self.files.quorum or (plan.quorums[self.number] if plan.quorums else plan.quorum),
            plan.freq * SECOND,
            (self.files.tolerance or plan.tolerance) * SECOND,
            plan.skew,
            plan.stop_timeout,
            plan.suspension,
            "",
            plan.modern,
            plan.nopreempt,
        )

    # The master.

    def start(self) -> None:
        if self.up or self.suspended:
            return
        self.world.note(self.number, "starts")
        self.up, self.quitting = True, False
        self.agent_stopped = self.master_stopped = False
        self.files = self.written
        self.life += 1
        self.lease = 0
        self.inbox.clear()
        if self.daemon is not None:
            self._stop(self.daemon)
        self._start_agent()

    def _start_agent(self) -> None:
        self.agent_up, self.agent_stopped = True, False
        self.agent_life += 1
        self.uuid = self.make_uuid()
        self.rules, self.node = self._rules(), NodeState()
        self.packets.clear()
        self.words.clear()
        self._timer_id += 1
        self.read = 0
        self.deaf = False
        self._feed(ElectionStarted(self.memory, is_preparing=self.preparation > 0))
        if self.preparation:
            self.later(self.preparation, self._finish_preparing, self.agent_life)
        if self.daemon is not None:
            self._report_busy()

    def _finish_preparing(self, generation: int) -> None:
        if generation == self.agent_life:
            self._send_to_agent(MasterPrepared())

    def quit(self) -> None:
        """Stop the master gracefully."""
        if self.up and not self.quitting:
            self.world.note(self.number, "quits")
            self.quitting = True
            self._send_to_agent(QuitRequested())
            self.later(self.world.plan.stop_timeout + 2 * SECOND, self._give_up, self.life)
            if not self.agent_up:
                self._queue_for_master(self.life, self._shut_down)

    def reload(self) -> None:
        """Restart gracefully if the configuration on disk has changed."""
        if self.up and self.files != self.written:
            self.quit()
            self.later(SECOND // 10, self._come_back)

    def _come_back(self) -> None:
        if self.up:
            self.later(SECOND // 10, self._come_back)
        else:
            self.start()

    def _give_up(self, generation: int) -> None:
        """Kill an agent that has not exited in time."""
        if generation == self.life:
            self.kill_agent()

    def crash(self) -> None:
        """Kill the master with SIGKILL. Its agent and plain daemon die with it."""
        if not self.up:
            return
        self.world.note(self.number, "killed")
        if self.world.random.random() < 0.3:
            self.memory = None  # the host rebooted
        self.up = self.agent_up = False
        self.life += 1
        self.agent_life += 1
        if self.daemon is not None and not (self.daemon.smart and self.daemon.alive):
            self._die(self.daemon)
            self.daemon = None

    def kill_agent(self) -> None:
        if self.up and self.agent_up:
            self.world.note(self.number, "agent killed")
            self.agent_up = False
            self.agent_life += 1
            self._queue_for_master(self.life, self._lose_agent)

    def stop_agent(self) -> None:
        self.agent_stopped = True
        self.world.note(self.number, "agent stopped")

    def continue_agent(self) -> None:
        if self.agent_stopped:
            self.world.note(self.number, "agent continued")
            self.agent_stopped = False
            self.later(self.world.latency(), self._pump, self.agent_life)
            self.later(self.world.latency(), self._wake, self._timer_id)

    def stop_master(self) -> None:
        self.master_stopped = True
        self.world.note(self.number, "master stopped")
        self.later(self.world.plan.tolerance * SECOND // 2, self._check_master)

    def _check_master(self) -> None:
        """Tell the agent whether the master reads its messages, as long as it does not."""
        if self.agent_up:
            self.words.append(MasterChecked(responds=not self.master_stopped))
            self.later(0, self._pump, self.agent_life)
        if self.master_stopped:
            self.later(self.world.plan.freq * SECOND, self._check_master)

    def continue_master(self) -> None:
        if self.master_stopped:
            self.world.note(self.number, "master continued")
            self.master_stopped = False
            self.later(self.world.latency(), self._work, self.life)

    def end_daemon(self) -> None:
        """Make the daemon exit unprompted."""
        if self.daemon is not None and not self.suspended:
            self._die(self.daemon)

    def _queue_for_master(self, generation: int, what, *arguments) -> None:
        """Queue a callback for the master."""
        if generation == self.life:
            self.inbox.append((what, arguments))
            self.later(self.world.latency(), self._work, generation)

    def _work(self, generation: int) -> None:
        while self.inbox and generation == self.life and self.up and not self.master_stopped:
            what, arguments = self.inbox.popleft()
            what(*arguments)

    def _lapse(self) -> None:
        if self.lease and self.now >= self.lease - self.world.plan.stop_timeout:
            self._lose()

    def _run_hook(self) -> None:
        if self.world.random.random() < self.hook_fails:
            self.world.note(self.number, "lord hook fails")
            self._send_to_agent(HookFailed())

    def _respawn(self) -> None:
        if self.lease and self.daemon is None:
            self._launch()

    def _lose_agent(self) -> None:
        self._lose()
        if self.quitting:
            self._shut_down()
        else:
            self.later(SECOND // 10, self._replace_agent, self.life)

    def _shut_down(self) -> None:
        """Shut down the master after its agent has exited."""
        self._lose()
        self.quitting = True
        if self.daemon is None:
            self._finish()

    def _replace_agent(self, generation: int) -> None:
        if generation == self.life and self.up and not self.agent_up:
            self._start_agent()

    def _take_lease(self, until: int) -> None:
        timeout = self.world.plan.stop_timeout
        if until - timeout > self.now and not self.quitting:
            self.lease = until
            if self.daemon is None:
                self._launch()
            else:
                self.daemon.fence = max(self.daemon.fence, until)
            self.world.at(
                max(0, self.clock.when(until - timeout) - self.world.time),
                self._fall_due,
                self._queue_for_master,
                (self.life, self._lapse),
            )
        self.read = until
        self._report_busy()

    def _take_resign(self, until: int) -> None:
        if self.daemon is not None:
            self.daemon.fence = min(self.daemon.fence, until)
            self._guard(self.daemon)
        self._lose()

    def _lose(self) -> None:
        self.lease = 0
        if self.daemon is not None:
            self._stop(self.daemon)
        else:
            self._report_busy()

    def _report_busy(self) -> None:
        self._send_to_agent(
            BusyReported(self.daemon is not None or self.lease > self.now, self.read)
        )

    def _launch(self) -> None:
        daemon = self.daemon = Daemon(self.lease, self.world.plan.smart)
        self._guard(daemon)
        self.later(self.spawn_delay, self._exec, daemon)

    def _exec(self, daemon: Daemon) -> None:
        if daemon.alive:
            daemon.runs = True
            self.world.begin(self.number)

    def _stop(self, daemon: Daemon) -> None:
        if daemon.stopping or not daemon.alive:
            return
        daemon.stopping = True
        plan, rng = self.world.plan, self.world.random
        self.later(plan.stop_timeout, self._queue_for_master, self.life, self._die, daemon)
        if rng.random() >= plan.stubborn:
            takes = rng.randrange(plan.stop_timeout + 1) if plan.ends is None else plan.ends
            self.later(takes, self._die, daemon)

    def _die(self, daemon: Daemon) -> None:
        if not daemon.alive:
            return
        daemon.alive = False
        if daemon.runs:
            self.world.end(self.number)
        if self.up:
            self._queue_for_master(self.life, self._reap, daemon)
        else:
            self.daemon = None

    def _reap(self, daemon: Daemon) -> None:
        if self.daemon is not daemon:
            return
        self.daemon = None
        if self.quitting and not self.agent_up:
            self._finish()
        elif self.lease and self.lease - self.world.plan.stop_timeout > self.now:
            self.later(
                self.world.random.choice((0, SECOND)),
                self._queue_for_master,
                self.life,
                self._respawn,
            )
        else:
            self.lease = 0
            self._report_busy()

    def _finish(self) -> None:
        self.world.note(self.number, "has stopped")
        self.up = self.agent_up = False
        self.life += 1
        self.agent_life += 1

    # The guard is a separate process, unaffected by the faults above.

    def _guard(self, daemon: Daemon) -> None:
        delay = max(0, self.clock.when(daemon.fence) - self.world.time)
        self.later(delay + self.world.random.randrange(self.lag + 1), self._check_fence, daemon)

    def _check_fence(self, daemon: Daemon) -> None:
        if daemon.alive and self.now >= daemon.fence:
            self.world.note(self.number, "guard kills")
            self._die(daemon)
        elif daemon.alive:
            self._guard(daemon)

    def wake_daemon(self) -> None:
        """Resume the daemon after a suspend, unless the guard's deadline has passed."""
        daemon = self.daemon
        if daemon is None or not daemon.alive:
            return
        if self.now >= daemon.fence:
            self._die(daemon)
        elif daemon.runs:
            self.world.begin(self.number)

    # The agent.

    def receive(self, packet: Packet) -> None:
        if self.up and self.agent_up and not self.suspended and len(self.packets) < 400:
            self.packets.append(packet)
            self.later(self.world.latency(), self._pump, self.agent_life)

    def _send_to_agent(self, event) -> None:
        if self.agent_up:
            self.words.append(event)
            self.later(self.world.latency(), self._pump, self.agent_life)

    def _pump(self, generation: int) -> None:
        while (self.packets or self.words) and generation == self.agent_life and self._agent_runs():
            if self.words and (not self.packets or self.world.random.random() < 0.5):
                self._feed(self.words.popleft())
            else:
                self._feed(PacketReceived(self.packets.popleft()))

    def _wake(self, timer_id: int) -> None:
        if timer_id == self._timer_id and self._agent_runs():
            self._feed(TimerExpired())

    def _agent_runs(self) -> bool:
        return self.up and self.agent_up and not self.agent_stopped

    def _feed(self, event) -> None:  # noqa: C901  # flat dispatch
        world = self.world
        world.steps += 1
        state = self.node.state
        self.node, actions = election.step(self.rules, self.node, event, self.now, self.wall)
        if self.node.state != state:
            world.note(self.number, self.node.state)
        for action in actions:
            match action:
                case SendPacket():
                    world.send(self.number, action.packet)
                case RejoinGroup():
                    self.deaf = False
                case SavePromises():
                    self.memory = action.promises
                case ExtendLease():
                    world.note(self.number, action)
                    self._queue_for_master(self.life, self._take_lease, action.until)
                case Resign():
                    world.note(self.number, action)
                    self._queue_for_master(self.life, self._take_resign, action.until)
                case TriggerHooks(event="lord"):
                    self._queue_for_master(self.life, self._run_hook)
                case LogLine():
                    world.note(self.number, action.text)
                case StopDriver():
                    self.agent_up = False
                    self.agent_life += 1
                    self._queue_for_master(self.life, self._shut_down)
                case SetTimer():
                    self._timer_id += 1
                    delay = self.clock.when(action.at) - world.time
                    delay = max(0, delay) + world.latency()
                    self.later(delay, self._wake, self._timer_id)
                case _:
                    pass

    @property
    def is_lord(self) -> bool:
        return self.up and self.node.state == "lord"


@dataclass(eq=False)
class UwsgiPeer:
    """A uWSGI node's record of a peer."""

    valor: int
    name: str
    uuid: str
    last_seen: int = 0
    lord_valor: int = 0
    lord_uuid: str = NULL_UUID
    checksum: int = 0


class UwsgiNode(SimulatedNode):
    """A model of uWSGI's legion thread and daemon handling."""

    def __init__(self, world: LegionSimulation, number: int, clock: Clock) -> None:
        super().__init__(world, number, clock)
        self.name = f"uwsgi{number}"
        self.hears: deque = deque()
        self.spawn_delay = 20 * MS
        self.child = 0  # launch number of the running daemon; 0: none
        self.launches = 0
        self.signalled = False

    # The master.

    def start(self) -> None:
        if self.up or self.suspended:
            return
        self.world.note(self.number, "starts")
        self.up, self.dying, self.joined = True, False, False
        self.life += 1
        self.uuid = self.make_uuid()
        self.seen: list[UwsgiPeer] = []
        self.i_am_the_lord = 0
        self.lord_valor, self.lord_uuid, self.checksum = 0, NULL_UUID, 0
        self.last_warning = 0
        self.wrong = False
        self.first_round = True
        self.hears.clear()
        self.last_round = self.wall
        self.waits = 0
        self._begin_round()
        self.later(self.world.random.randrange(SECOND), self._poll, self.life)

    def quit(self) -> None:
        if not self.up or self.dying:
            return
        self.world.note(self.number, "quits")
        self.dying = True
        if self.child:
            self._signal()
            self.later(3 * SECOND, self._kill_daemon, self.child)
        self._leave(self.life)

    def _leave(self, generation: int) -> None:
        """Wait for the daemon to exit, then announce this node's departure."""
        if generation != self.life:
            return
        if self.child:
            self.later(SECOND, self._leave, generation)  # uWSGI polls once a second
            return
        self._announce(dead=True)
        self.world.note(self.number, "has stopped")
        self.up = False
        self.life += 1

    def crash(self) -> None:
        if self.up:
            self.world.note(self.number, "killed")
            self.up = False
            self.life += 1
            self._kill_daemon(self.child)

    def _poll(self, generation: int) -> None:
        """Check the daemon once a second, like uwsgi_daemons_smart_check."""
        if generation != self.life or self.dying:
            return
        if self.i_am_the_lord:
            if not self.child:
                self.launches += 1
                self.child, self.signalled = self.launches, False
                self.later(self.spawn_delay, self._exec, self.child)
        elif self.child:
            self._signal()
        self.later(SECOND, self._poll, generation)

    def _exec(self, child: int) -> None:
        if child == self.child:
            self.world.begin(self.number)

    def _signal(self) -> None:
        if not self.signalled:
            self.signalled = True
            plan = self.world.plan
            takes = (
                self.world.random.randrange(plan.stop_timeout + 1)
                if plan.ends is None
                else plan.ends
            )
            self.later(takes, self._kill_daemon, self.child)

    def _kill_daemon(self, child: int) -> None:
        if child and child == self.child:
            self.child = 0
            self.world.end(self.number)

    def wake_daemon(self) -> None:
        if self.child:
            self.world.begin(self.number)

    # The legion thread.

    def receive(self, packet: Packet) -> None:
        if self.up and not self.dying and not self.suspended and len(self.hears) < 400:
            self.hears.append(packet)
            self.later(self.world.latency(), self._woken, self.waits)

    def _begin_round(self) -> None:
        plan, now = self.world.plan, self.wall
        self.timeout = plan.freq
        if now > self.last_round:
            self.timeout = max(0, self.timeout - (now - self.last_round))
        self.last_round = now
        self.waits += 1
        if self.hears:
            self.later(self.world.latency(), self._woken, self.waits)
        else:
            self.later(self.timeout * SECOND + self.world.latency(), self._woken, self.waits)

    def _woken(self, waits: int) -> None:
        if waits != self.waits or not self.up or self.dying:
            return
        self._round()
        self._begin_round()

    def _round(self) -> None:
        self.world.steps += 1
        packet = self.hears.popleft() if self.hears else None
        if self.timeout == 0 or packet is None or self.wall - self.last_round >= self.timeout:
            self._announce()
            self.last_round = self.wall
        self._drop()
        if packet is not None and not self._take(packet):
            return
        if self.first_round:
            self.first_round = False
            return
        self._elect()

    def _announce(self, *, dead: bool = False) -> None:
        self.world.send(
            self.number,
            Packet(
                "legion",
                self.valor,
                self.wall,
                self.name,
                2000 + self.number,
                self.uuid,
                self.i_am_the_lord,
                self.checksum,
                self.lord_valor,
                self.lord_uuid,
                "",
                dead,
            ),
        )

    def _drop(self) -> None:
        late = self.wall - self.world.plan.tolerance
        left = [node for node in self.seen if node.last_seen < late]
        for node in left:
            self.world.note(self.number, f"{node.name} left")
        if left:
            self.seen = [node for node in self.seen if node not in left]

    def _take(self, packet: Packet) -> bool:
        """Process a packet; return False if uWSGI would skip the election in this round."""
        if packet.legion != "legion" or packet.uuid == self.uuid:
            return False
        if packet.unix < self.wall - self.world.plan.skew:
            return False
        key = (packet.valor, packet.name, packet.uuid)
        node = next((n for n in self.seen if (n.valor, n.name, n.uuid) == key), None)
        if packet.dead:
            if node is not None:
                self.world.note(self.number, f"{node.name} announced its death")
                self.seen.remove(node)
            return False
        if node is None:
            node = UwsgiPeer(*key)
            self.seen.append(node)
            self.world.note(self.number, f"{node.name} joined")
        node.last_seen = self.wall
        node.lord_valor, node.lord_uuid = packet.lord_valor, packet.lord_uuid
        node.checksum = packet.checksum
        return True

    def _elect(self) -> None:
        """Run an election round, like legions_check_nodes_step2."""
        best, mine = self._find_lord()
        self.checksum = node_checksum(self.valor, self.uuid)
        for node in self.seen:
            self.checksum += node_checksum(node.valor, node.uuid)
        self.checksum %= 1 << 64
        votes = 1 + len(self.seen)
        for node in self.seen:
            if node.checksum != self.checksum or (node.lord_valor, node.lord_uuid) != best:
                votes = 0
                break
        quorum = self.world.plan.quorum
        has_daemon = bool(self.i_am_the_lord or (self.wrong and self.child))
        self.wrong = has_daemon and 0 < votes < quorum
        if votes > 0 and votes >= quorum:
            self.joined = True
            if mine and not self.i_am_the_lord:
                self.world.note(self.number, "lord")
                self.i_am_the_lord = self.wall
                self._announce()
            elif not mine and self.i_am_the_lord:
                self.world.note(self.number, "no lord any more")
                self.i_am_the_lord = 0
        elif 0 < votes < quorum and self.wall - self.last_warning >= 60:
            self.i_am_the_lord = 0
            self.last_warning = self.wall
            self.world.note(self.number, "no quorum")

    def _find_lord(self) -> tuple[tuple[int, str], bool]:
        """Update the vote; return the best candidate and whether it is this node."""
        best, other = (self.valor, self.uuid), False
        for node in self.seen:
            if node.valor and (node.valor, node.uuid) > best:
                best, other = (node.valor, node.uuid), True
        self.lord_valor, self.lord_uuid = best
        if other:
            return best, False
        if self.valor > 0:
            return best, True
        return (0, NULL_UUID), False

    @property
    def is_lord(self) -> bool:
        return self.up and bool(self.i_am_the_lord)


@dataclass(frozen=True)
class Takeover:
    """The timing of a failover, in nanoseconds after the fault."""

    ended: int | None  # when the old daemon exited
    began: int | None  # when the new daemon started
    overlap: int  # for how long both ran


FAULTS = ("graceful", "crash", "cut")


def take_over(plan: Plan, seed: int, fault: str) -> tuple[Takeover, LegionSimulation]:
    """Elect a lord, then stop, kill or isolate it and measure the failover."""
    rng = random.Random(seed)
    world = LegionSimulation(plan, seed)
    for link in world.links.values():
        link.delay, link.jitter = rng.choice([(0, MS), (MS, MS), (20 * MS, 20 * MS)])
    world.start_all(plan.freq * SECOND)
    calm = (3 * plan.tolerance + 4 * plan.freq) * SECOND
    world.run(calm + rng.randrange(4 * plan.freq * SECOND))
    (old,) = world.running
    since = world.time
    if fault == "graceful":
        world.nodes[old].quit()
    elif fault == "crash":
        world.nodes[old].crash()
    else:
        world.split([old])
    starts = len(world.starts)
    limit = 2 * calm + 120 * SECOND
    ended = began = None
    while ended is None or began is None:
        if world.time >= since + limit:
            break
        world.run(SECOND // 50)
        if ended is None and old not in world.running:
            ended = world.time - since
        if began is None and len(world.starts) > starts:
            began = world.starts[starts][0] - since
    overlap = max(0, (limit if ended is None else ended) - (limit if began is None else began))
    return Takeover(ended, began, overlap), world
