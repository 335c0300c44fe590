"""Elections through a simulated etcd never run two daemons at once, and always recover.

The clocks of the nodes and of etcd drift independently. Requests and responses are delayed or
lost. Each run uses a fixed list of seeds, scaled by LOWSUPER_EFFORT, and those from SEED on.
To replay a seed: `SEED=n COUNT=1 pytest tests/sim/test_legion_etcd_election.py -k chosen`.
"""

from __future__ import annotations

import heapq
import os
import random
from itertools import count, islice

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.legion.etcd import election, responses
from lowsuper.legion.etcd.election import step
from lowsuper.legion.etcd.states import (
    CheckHistory,
    CheckSpace,
    ClaimLordKey,
    ElectionConfig,
    ElectionStarted,
    ExtendLease,
    GrantLease,
    Heartbeat,
    HistoryChecked,
    KeepAlive,
    KeepAliveResponse,
    KeysRead,
    LeaseGranted,
    LordKeyConflict,
    LordKeyHolder,
    LordKeyWritten,
    Member,
    NodeState,
    ReadKeys,
    RegisterMember,
    ReleaseLordKey,
    RenewLordKey,
    RequestDone,
    RequestFailed,
    RevokeLease,
    SaveHolder,
    SendRequest,
    TriggerHooks,
    WatchEnded,
    WatchKeys,
)
from lowsuper.legion.states import (
    ENDED,
    LORD,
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
from tests.support.effort import times
from tests.support.seeds import SEED

MS = SECOND // 1000
COUNT = int(os.environ.get("COUNT", times(50)))
BATCH = 25
KNOWN = times(100)


class Etcd:
    """An etcd cluster whose servers all share one consistent state."""

    def __init__(self, world, rate):
        self.world, self.rate = world, rate  # of its clock, in millionths
        self.revision = 1
        self.is_full = False
        self.is_compacted = False
        self.serial = count(1000)
        self.leases = {}  # id -> (ttl, expiry time)
        self.lord = None  # Holder
        self.released = 0  # revision of the release key
        self.records_release = True  # false if the nodes run an earlier release
        self.nodes = {}  # uuid -> Member
        self.watchers = []  # (callback, pending request)

    def live(self, ttl):
        """Return an expiry time. Each lease is revoked late, so keys vanish in any order."""
        delay = self.world.random.randint(0, self.world.plan.expiry_delay)
        return self.world.time + ttl + ttl * self.rate // 1_000_000 + delay

    def expire(self):
        for lease, (_, end) in [*self.leases.items()]:
            if self.world.time >= end:
                self.revoke(lease)

    def revoke(self, lease):
        del self.leases[lease]
        gone = [uuid for uuid, m in self.nodes.items() if m.lease == lease]
        for uuid in gone:
            del self.nodes[uuid]
        if gone:
            self.change()

    def change(self):
        self.revision += 1
        watchers, self.watchers = self.watchers, []
        for answer, flight in watchers:
            answer(WatchEnded(flight.serial))

    def write(self, low, term, *, again):
        self.revision += 1
        self.lord = LordKeyHolder(
            low.rules.uuid, term, low.rules.ttl, self.revision, self.records_release
        )
        for answer, flight in self.watchers:
            answer(Heartbeat(flight.serial, self.lord) if again else WatchEnded(flight.serial))
        if not again:
            self.watchers = []

    def watch(self, flight, answer):
        if self.revision > flight.request.revision:
            answer(WatchEnded(flight.serial))
        else:
            self.watchers.append((answer, flight))

    def delete_lord(self):
        self.lord = None
        self.change()

    def wipe(self):
        self.leases, self.nodes = {}, {}
        self.revision = self.released = 0
        self.world.token = 0  # tokens start again
        self.delete_lord()

    def go_wrong(self):
        """Make a stalled leader expire some leases, or a new leader renew them."""
        source = self.world.random
        if source.random() < 0.5:
            for lease in source.sample([*self.leases], source.randint(0, len(self.leases))):
                self.revoke(lease)
        else:
            self.leases = {lease: (ttl, self.live(ttl)) for lease, (ttl, _) in self.leases.items()}

    def serve(self, low, flight):  # one case per request
        """Carry a request out; return the answer."""
        self.expire()
        serial, request = flight.serial, flight.request
        writes = GrantLease, RegisterMember, ClaimLordKey, RenewLordKey, ReleaseLordKey, CheckSpace
        if self.is_full and isinstance(request, writes):
            return RequestFailed(serial, "no space", is_full=True)
        match request:
            case CheckSpace():
                return RequestDone(serial)
            case CheckHistory():
                return HistoryChecked(serial, self.is_compacted)
            case GrantLease(ttl=ttl):
                lease = next(self.serial)
                self.leases[lease] = (ttl * SECOND, self.live(ttl * SECOND))
                return LeaseGranted(serial, lease)
            case ClaimLordKey() | RenewLordKey() | ReleaseLordKey():
                return self.serve_title(low, flight)
            case ReadKeys():
                members = tuple(self.nodes.values())
                return KeysRead(serial, self.revision, self.lord, members, self.released)
            case _:
                return self.serve_lease(low, serial, request)

    def serve_title(self, low, flight):
        request = flight.request
        if isinstance(request, ClaimLordKey):
            fits = (0 if self.lord is None else self.lord.revision) == request.revision
        else:
            mine = (low.rules.uuid, request.term)
            fits = self.lord is not None and (self.lord.uuid, self.lord.term) == mine
        if isinstance(request, ReleaseLordKey):
            if fits:
                self.delete_lord()
                self.released = self.revision if self.records_release else self.released
            return RequestDone(flight.serial)
        if not fits:
            return LordKeyConflict(flight.serial, self.lord)
        self.write(low, request.term, again=self.lord is not None)
        return LordKeyWritten(flight.serial, request.term, flight.sent, self.revision)

    def serve_lease(self, low, serial, request):
        lease = request.lease
        is_alive = lease in self.leases
        match request:
            case KeepAlive():
                if is_alive:
                    ttl = self.leases[lease][0]
                    self.leases[lease] = (ttl, self.live(ttl))
                return KeepAliveResponse(serial, is_alive)
            case RegisterMember():
                if not is_alive:
                    return RequestFailed(serial, "no lease", lease)
                rules = low.rules
                self.nodes[rules.uuid] = Member(rules.valor, rules.name, rules.uuid, lease)
                self.change()
            case RevokeLease():
                if is_alive:
                    self.revoke(lease)
        return RequestDone(serial)


class Sender:
    """The sender of a request."""

    def __init__(self, rules):
        self.rules = rules


class Low:
    """A node: the real decisions, and a model of the master, the guard and the daemon."""

    def __init__(self, world, index, rules):
        self.world, self.index, self.rules = world, index, rules
        self.ppm = world.random.randint(-world.plan.ppm, world.plan.ppm)
        self.zero = world.random.randrange(10**6) * SECOND
        self.birth = 0
        self.node = NodeState()
        self.saved = None  # the content of the promise file
        self.alive = False
        self.stopped = self.master_stopped = False
        self.missed, self.unread = [], []
        self.wakes = count(1)
        self.wake_serial = 0
        self.running = False
        self.ending = False
        self.is_lord = False
        self.until = 0
        self.read = 0
        self.term = 0  # token of the current leadership term
        self.occurred = []
        self.log_lines = []

    def now(self):
        true = self.world.time
        return self.zero + true + true * self.ppm // 1_000_000

    def when(self, boot):
        return (boot - self.zero) * 1_000_000 // (1_000_000 + self.ppm) + 1

    def start(self):
        self.birth += 1
        uuid = f"{self.world.random.getrandbits(64):016x}-{self.index}"
        self.rules = self.rules.replace(uuid=uuid)
        self.node, self.alive = NodeState(), True
        self.missed, self.occurred, self.term = [], [], 0
        self.read = 0
        self.feed(ElectionStarted(self.saved))
        self.report_busy()

    def crash(self):
        """Kill the agent; its requests remain in flight, and its keys remain in etcd."""
        self.alive = False
        self.birth += 1

    def feed(self, event):
        if not self.alive or self.node.state == ENDED:
            return
        if self.stopped:
            self.missed.append(event)
            return
        now = self.now()
        self.node, actions = step(self.rules, self.node, event, now)
        self.world.steps += 1
        assert not actions or isinstance(actions[-1], SetTimer) or self.node.state == ENDED
        for action in actions:
            self.do(action, now)

    def do(self, action, now):
        world = self.world
        match action:
            case SendRequest():
                world.carry(self, action)
            case SaveHolder(holder=holder):
                self.saved = holder
            case SetTimer(at=at):
                assert at > now, "it does not spin"
                serial = self.wake_serial = next(self.wakes)
                world.at_time(self.when(at), self.wake, self.birth, serial)
            case ExtendLease(until=until, token=token):
                if token != self.term:
                    assert token > world.token, "tokens grow"
                    world.token = self.term = token
                assert until > now
                world.at(world.little(), self.on_agent_action, self.birth, action)
            case Resign():
                world.at(world.little(), self.on_agent_action, self.birth, action)
            case TriggerHooks(event=event):
                self.occurred.append(event)
            case LogLine(text=text):
                self.log_lines.append(text)
            case StopDriver():
                self.alive = False
            case _:
                pass

    def wake(self, birth, serial):
        if birth == self.birth and serial == self.wake_serial:
            self.feed(TimerExpired())

    # The master.

    def on_agent_action(self, birth, action):
        if birth != self.birth:
            return
        if self.master_stopped:
            self.unread.append((birth, action))
            return
        world = self.world
        if isinstance(action, ExtendLease):
            self.read = action.until
            if self.now() < action.until:
                self.until = action.until
                world.at_time(self.when(self.until), self.fence)
                if self.now() < action.until - self.rules.stop_timeout and not self.ending:
                    if world.random.random() < world.plan.hook_fails and not self.is_lord:
                        world.at(world.little(), self.dispatch, HookFailed())
                    self.is_lord = True
                    self.run_daemon()
        else:
            self.is_lord = False
            if action.until < self.until:
                self.until = action.until
                world.at_time(max(world.time, self.when(self.until)), self.fence)
            self.end_daemon()
        self.report_busy()

    def dispatch(self, event):
        self.feed(event)

    def report_busy(self):
        self.world.at(
            self.world.little(),
            self.on_master_event,
            self.birth,
            BusyReported(self.busy(), self.read),
        )

    def on_master_event(self, birth, event):
        if birth == self.birth:
            self.feed(event)

    def busy(self):
        return self.is_lord or self.running

    def run_daemon(self):
        if not self.running:
            self.running = True
            self.world.began(self.index)

    def end_daemon(self):
        if self.running and not self.ending:
            self.ending = True
            stubborn = self.world.random.random() < 0.3
            if not stubborn:
                delay = self.world.random.randint(0, self.rules.stop_timeout)
                self.world.at(delay, self.ended)

    def ended(self):
        if self.ending:
            self.gone()

    def gone(self):
        if self.running:
            self.running = self.ending = False
            self.world.over(self.index)
        if not self.master_stopped:
            self.report_busy()

    def fence(self):
        """Act as the guard: kill the remaining processes, regardless of agent and master."""
        if self.now() >= self.until:
            self.is_lord = False
            if self.running:
                self.ending = True
                self.world.at(self.world.random.randint(0, 200 * MS), self.ended)

    def stop_agent(self):
        self.stopped = True

    def cont_agent(self):
        self.stopped = False
        missed, self.missed = self.missed, []
        for event in missed:
            self.feed(event)

    def stop_master(self):
        self.master_stopped = True
        self.world.at(self.world.plan.ttl // 2, self.check_master)

    def check_master(self):
        """Tell the agent whether the master reads its messages, as long as it does not."""
        self.feed(MasterChecked(responds=not self.master_stopped))
        if self.master_stopped:
            self.world.at(self.world.plan.ttl // 6, self.check_master)

    def cont_master(self):
        self.master_stopped = False
        unread, self.unread = self.unread, []
        for birth, action in unread:
            self.on_agent_action(birth, action)
        self.report_busy()


class Plan:
    """The parameters that depend on the seed."""

    def __init__(self, source):
        self.size = source.choice([2, 3, 3, 4])
        self.ttl = source.choice([3, 5, 10, 15, 30]) * SECOND
        most = max(0, self.ttl * 2 // 3 - SECOND)
        self.stop_timeout = source.choice([0, most // 4, most])
        self.valors = [source.choice([0, 1, 1, 2, 3]) for _ in range(self.size)]
        self.valors[0] = self.valors[0] or 1
        self.suspension = source.choice([0, 0, 5 * SECOND])
        self.hook_fails = source.choice([0, 0, 0.3])
        self.ppm = source.choice([0, 200, 10_000])
        self.etcd_ppm = source.choice([0, 200, 10_000])
        self.servers = source.choice([1, 3])
        self.bad = source.choice([0, 1, 2])  # how bad the network is
        self.expiry_delay = source.choice([0, SECOND // 2, 2 * self.ttl])


class World:
    """Nodes, an etcd, the network between them, and the true time."""

    def __init__(self, seed, plan=None):
        self.random = random.Random(seed)
        self.plan = plan or Plan(self.random)
        self.time = 0
        self._heap, self._serial = [], count()
        self.calm = True
        self.token = self.steps = self.starts = 0
        self.running = {}
        self.overlaps = []
        self.gap = 0
        self.broken = {}  # server -> "refuses" or "hangs"
        self.cut = set()  # of nodes that reach no server
        self.deaf = set()  # of nodes whose requests arrive, but that receive no response
        self.etcd = Etcd(self, self.random.randint(-self.plan.etcd_ppm, self.plan.etcd_ppm))
        self.lows = [
            Low(
                self,
                index,
                ElectionConfig(
                    legion="l",
                    valor=self.plan.valors[index],
                    name=f"n{index}",
                    uuid="",
                    servers=tuple(f"http://e{n}" for n in range(self.plan.servers)),
                    ttl=self.plan.ttl,
                    stop_timeout=self.plan.stop_timeout,
                    suspension=self.plan.suspension,
                ),
            )
            for index in range(self.plan.size)
        ]

    def little(self):
        return self.random.randint(0, 20 * MS)

    def at(self, delay, what, *arguments):
        self.at_time(self.time + delay, what, *arguments)

    def at_time(self, time, what, *arguments):
        heapq.heappush(self._heap, (max(time, self.time), next(self._serial), what, arguments))

    def run(self, duration, finished=None):
        end = self.time + duration
        while self._heap and self._heap[0][0] <= end:
            self.time, _, what, arguments = heapq.heappop(self._heap)
            what(*arguments)
            if finished is not None and finished():
                return True
        self.time = end
        return False

    # The network.

    def way(self):
        """Return the transit time of a message, or None if it is lost."""
        source, bad = self.random, 0 if self.calm else self.plan.bad
        if bad and source.random() < 0.05 * bad:
            return None
        if bad and source.random() < 0.1 * bad:
            return source.randint(0, source.choice([1, 2, 3]) * self.plan.ttl)
        return source.randint(0, 5 * MS)

    def carry(self, low, ask):
        flight, birth, rules = ask.pending, low.birth, low.rules

        def answer(event):
            back = self.way()
            if back is not None and low.index not in self.cut:
                self.at(back, deliver, event)

        def deliver(event):
            if birth == low.birth and low.index not in self.cut | self.deaf:
                low.feed(event)

        def arrive():
            # `low` may have restarted since, but the sender of this request has not.
            sender = Sender(rules)
            if isinstance(flight.request, WatchKeys):
                self.etcd.watch(flight, answer)
            else:
                answer(self.etcd.serve(sender, flight))

        broken = self.broken.get(flight.server)
        if broken == "refuses":
            self.at(self.little(), deliver, RequestFailed(flight.serial, "refuses"))
        way = self.way()
        if broken is None and way is not None and low.index not in self.cut:
            self.at(way, arrive)

    # Daemons.

    def began(self, index):
        if self.running:
            self.overlaps.append((self.time, dict(self.running), index))
        self.starts += 1
        self.running[index] = self.time

    def over(self, index):
        self.running.pop(index, None)

    def tick(self):
        self.etcd.expire()
        self.at(self.plan.ttl // 20, self.tick)

    def is_settled(self):
        """Return whether the best candidate is the lord and runs its daemon."""
        lords = [low for low in self.lows if low.alive and low.node.state == LORD]
        best = max(self.plan.valors)
        return len(lords) == 1 and lords[0].running and lords[0].rules.valor == best

    def describe(self):
        return [(low.rules.valor, low.node.state, low.running) for low in self.lows]


class Chaos:
    """Random fault injection."""

    def __init__(self, world):
        self.world, self.random = world, world.random
        self.faults = [
            *(self.crash, self.quit, self.stop_agent, self.stop_master, self.break_server),
            *(self.break_all, self.cut, self.deafen, self.leader, self.stop_both),
        ]

    def schedule(self, number, within):
        for _ in range(number):
            fault = self.random.choice(self.faults)
            self.world.at(
                self.random.randint(0, within), fault, self.random.choice(self.world.lows)
            )

    def later(self, what, *arguments):
        most = self.random.choice([1, 4]) * self.world.plan.ttl // 2
        self.world.at(self.random.randint(0, most), what, *arguments)

    def crash(self, low):
        low.crash()
        self.later(self.revive, low)

    def revive(self, low):
        if not low.alive:
            low.start()

    def quit(self, low):
        low.is_lord = False
        low.end_daemon()
        low.report_busy()
        low.feed(QuitRequested())
        self.later(self.revive, low)

    def stop_agent(self, low):
        low.stop_agent()
        self.later(low.cont_agent)

    def stop_master(self, low):
        low.stop_master()
        self.later(low.cont_master)

    def stop_both(self, low):
        self.stop_agent(low)
        self.stop_master(low)

    def break_server(self, _):
        server = self.random.randrange(self.world.plan.servers)
        self.world.broken[server] = self.random.choice(["refuses", "hangs"])
        self.later(self.world.broken.pop, server, None)

    def break_all(self, _):
        for server in range(self.world.plan.servers):
            self.world.broken[server] = self.random.choice(["refuses", "hangs"])
            self.later(self.world.broken.pop, server, None)

    def cut(self, low):
        self.world.cut.add(low.index)
        self.later(self.world.cut.discard, low.index)

    def deafen(self, low):
        self.world.deaf.add(low.index)
        self.later(self.world.deaf.discard, low.index)

    def leader(self, _):
        self.world.etcd.go_wrong()

    def end(self):
        world = self.world
        world.calm = True
        world.broken.clear()
        world.cut.clear()
        world.deaf.clear()
        for low in world.lows:
            low.cont_agent()
            low.cont_master()
            self.revive(low)


def play(seed):
    """Play one schedule; return the world."""
    world = World(seed)
    world.calm = False
    world.tick()
    chaos = Chaos(world)
    for low in world.lows:
        world.at(world.random.randint(0, world.plan.ttl), low.start)
    ttl = world.plan.ttl
    chaos.schedule(world.random.randint(1, 12), 8 * ttl)
    world.run(8 * ttl)
    assert not world.overlaps, f"seed {seed}: two at once: {world.overlaps[0]}"
    chaos.end()
    world.plan.hook_fails = 0
    # A request may be delayed by three TTLs and then hold the leadership for one more.
    world.run(4 * ttl)
    chaos.end()
    assert world.run(16 * ttl + 20 * SECOND, world.is_settled), f"seed {seed}: {world.describe()}"
    world.run(2 * ttl)
    assert not world.overlaps, f"seed {seed}: two at once: {world.overlaps[0]}"
    assert world.is_settled(), f"seed {seed}: not for long: {world.describe()}"
    return world


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, KNOWN, BATCH))
def test_known_schedules(first):
    for seed in range(first, first + BATCH):
        play(seed)


def test_schedules_from_the_chosen_seed():
    for seed in range(SEED, SEED + COUNT):
        play(seed)


def settle_three(seed, **settings):
    """Return a world in which the first of three nodes has been the lord for a while."""
    plan = Plan(random.Random(seed))
    vars(plan).update(size=3, valors=[3, 2, 1], hook_fails=0, **settings)
    world = World(seed, plan)
    world.tick()
    for low in world.lows:
        low.start()
    assert world.run(20 * plan.ttl, world.is_settled)
    world.run(plan.ttl + world.random.randrange(plan.ttl))
    return world


@pytest.mark.parametrize("fault", ["crash", "cut", "deaf"])
def test_successor_does_not_yield_to_the_dead_lord(fault):
    for seed in range(times(30)):
        world = settle_three(seed)
        starts, ttl = world.starts, world.plan.ttl
        world.lows[1].occurred.clear()
        if fault == "crash":
            world.lows[0].crash()
        else:
            getattr(world, fault).add(0)
        world.run(8 * ttl)
        assert (world.starts - starts, [*world.running]) == (1, [1]), f"seed {seed}"
        assert world.lows[1].occurred.count("lord") == 1, f"seed {seed}"
        assert not world.overlaps


@pytest.mark.parametrize(
    ("fault", "records_release"), [("delete_lord", True), ("wipe", True), ("wipe", False)]
)
def test_lease_of_a_disconnected_lord_is_awaited_when_its_key_vanishes(fault, records_release):
    for seed in range(10):
        world = settle_three(seed)
        world.etcd.records_release = records_release
        world.run(world.plan.ttl)
        world.cut.add(0)
        getattr(world.etcd, fault)()
        world.run(3 * world.plan.ttl)
        assert not world.overlaps, f"seed {seed}"
        assert [*world.running] == [1], f"seed {seed}"


@pytest.mark.parametrize("last_seen", ["own key", "no key"])
def test_node_that_missed_the_election_awaits_the_lease_after_a_wipe(last_seen):
    for seed in range(3):
        world = settle_three(seed, ttl=15 * SECOND, stop_timeout=SECOND)
        absent = 0 if last_seen == "own key" else 2
        if last_seen == "no key":
            world.cut.add(1)
            Chaos(world).quit(world.lows[0])
            assert world.run(5 * SECOND, lambda low=world.lows[absent]: low.node.holder is None)
        world.cut = {0, 2}
        assert world.run(60 * SECOND, lambda running=world.running: 1 in running), f"seed {seed}"
        world.cut = {0, 1, 2} - {absent}
        world.etcd.wipe()
        world.run(2 * world.plan.ttl)
        assert not world.overlaps, f"seed {seed}"
        assert [*world.running] == [absent], f"seed {seed}"


@pytest.mark.parametrize("fault", ["crash", "quit"])
@pytest.mark.parametrize("absent", [0, 2], ids=["former lord", "follower"])
def test_node_that_restarts_after_a_wipe_awaits_the_lease(absent, fault):
    for seed in range(3):
        world = settle_three(seed, ttl=15 * SECOND, stop_timeout=SECOND)
        chaos, lord = Chaos(world), 1 if absent == 0 else 0
        chaos.later = lambda *_: None  # the node stays down
        getattr(chaos, fault)(world.lows[absent])
        world.run(3 * world.plan.ttl)
        assert [*world.running] == [lord], f"seed {seed}"
        world.cut = {0, 1, 2} - {absent}
        world.etcd.wipe()
        world.lows[absent].start()
        world.run(2 * world.plan.ttl)
        assert not world.overlaps, f"seed {seed}"
        assert [*world.running] == [absent], f"seed {seed}"


@pytest.mark.parametrize("records_release", [True, False])
@pytest.mark.parametrize("first", [0, 2], ids=["former lord", "follower"])
def test_node_that_restarts_after_a_shutdown_claims_immediately(first, records_release):
    world = settle_three(0, ttl=15 * SECOND, stop_timeout=SECOND)
    world.etcd.records_release = records_release
    world.run(world.plan.ttl)
    for low in world.lows:
        low.saved = low.saved.replace(records_release=records_release)
    chaos = Chaos(world)
    chaos.later = lambda *_: None  # the nodes stay down
    for low in reversed(world.lows):
        chaos.quit(low)
    world.run(2 * world.plan.ttl)
    assert not world.running
    world.lows[first].start()
    assert world.run(SECOND, lambda: first in world.running)


def test_connected_lord_claims_its_key_again_immediately_after_a_wipe():
    for seed in range(3):
        world = settle_three(seed, ttl=15 * SECOND, stop_timeout=SECOND)
        starts = world.starts
        world.etcd.wipe()
        world.run(3 * SECOND)
        assert (world.starts - starts, [*world.running]) == (1, [0]), f"seed {seed}"


@pytest.mark.parametrize("records_release", [True, False])
def test_released_key_is_claimed_immediately(records_release):
    for seed in range(10):
        world = settle_three(seed, ttl=15 * SECOND, stop_timeout=5 * SECOND)
        world.etcd.records_release = records_release
        world.run(world.plan.ttl)
        Chaos(world).quit(world.lows[0])
        assert world.run(world.plan.ttl, lambda etcd=world.etcd: etcd.lord is None), f"seed {seed}"
        assert world.run(SECOND, lambda running=world.running: 1 in running), f"seed {seed}"


def test_former_lord_takes_over_again_when_it_returns():
    for seed in range(times(30)):
        world = settle_three(seed, expiry_delay=0)
        world.cut.add(0)
        world.run(3 * world.plan.ttl)
        world.cut.clear()
        assert world.run(3 * world.plan.ttl, world.is_settled), f"seed {seed}"


def test_hung_master_delays_the_failover_by_one_stop_timeout():
    for seed in range(times(30)):
        world = settle_three(seed, ttl=15 * SECOND, stop_timeout=5 * SECOND)
        world.lows[0].stop_master()
        world.run(23 * SECOND)
        assert [*world.running] == [1], f"seed {seed}"
        assert not world.overlaps


def test_node_whose_master_hangs_is_elected_only_once_it_responds():
    for seed in range(times(10)):
        world = settle_three(seed, ttl=15 * SECOND, stop_timeout=5 * SECOND, nopreempt=False)
        world.lows[1].stop_master()
        world.run(15 * SECOND)
        world.lows[0].crash()
        world.run(20 * SECOND)
        assert [*world.running] == [2], f"seed {seed}"
        world.lows[1].cont_master()
        world.run(30 * SECOND)
        assert [*world.running] == [1], f"seed {seed}"
        assert not world.overlaps


def find_overlaps(seeds):
    """Yield the seeds whose schedules have two lords."""
    for seed in seeds:
        try:
            play(seed)
        except AssertionError as error:
            if "two at once" in str(error) or "tokens grow" in str(error):
                yield seed


def test_simulation_detects_a_lease_that_lasts_too_long(monkeypatch):
    for module in (election, responses):
        monkeypatch.setattr(module, "safety_margin", lambda rules: -rules.ttl // 2)
    assert len([*islice(find_overlaps(range(100)), 4)]) == 4


def test_simulation_detects_a_key_that_is_deleted_too_early(monkeypatch):
    monkeypatch.setattr(
        election._EtcdElectionStep,
        "on_master_event",
        lambda turn, event: setattr(turn, "node", turn.node.replace(busy=False)),
    )
    assert len([*islice(find_overlaps(range(100)), 4)]) == 4
