"""In a simulated legion, each due time belongs to at most one lord, or else it is reported.

The real elections feed `legion.terms`, and a job is due every second. `rules/legion_jobs.txt` shows
what a master does with the due times that it gets.
"""

from __future__ import annotations

import random

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.legion import messages, terms
from lowsuper.legion.etcd import states as etcd_states
from lowsuper.legion.states import LORD, ReportVacancy
from lowsuper.legion.udp import election as udp_election
from lowsuper.legion.udp import states as udp_states
from tests.sim import legion as udp
from tests.sim import test_legion_etcd_election as etcd
from tests.sim.scenario import Operator
from tests.support.effort import times

SETTLING_TIME = 45 * SECOND


def to_message(action):
    """Return what an agent sends to its master for an action, as far as it concerns terms."""
    match action:
        case udp_states.ExtendLease() | etcd_states.ExtendLease():
            return messages.Lease("l", action.until)
        case udp_states.TriggerHooks() | etcd_states.TriggerHooks():
            return messages.LegionEvent("l", action.event, None)
        case ReportVacancy():
            return messages.Vacancy("l", action.lord, action.since, action.until)
    return None


class Legion:
    """Three nodes, of which the first has the highest valor, and the fate of each due time."""

    def __init__(self, world, nodes):
        self.world = world
        self.nodes = nodes
        self.terms = {}  # of the masters that are running
        self.lords = {}  # the number of nodes that got each due time
        self.reports = []  # (since, until, previous lord)

    def observe(self, step):
        def observed(config, *arguments):
            state, actions = step(config, *arguments)
            node = next(each for each in self.nodes if each.rules is config)
            for message in filter(None, map(to_message, actions)):
                self._deliver(node, message)
            return state, actions

        return observed

    def _deliver(self, node, message):
        now = self.clock(node)
        self.terms[node], vacancy = terms.step(self.terms[node], message, 0, now)
        if vacancy is not None and vacancy.since < vacancy.until:
            offset = self.world.time - now
            self.reports.append((vacancy.since + offset, vacancy.until + offset, vacancy.lord))

    def tick(self):
        self.lords[self.world.time] = sum(
            each.includes(self.clock(node)) and not node.master_stopped
            for node, each in self.terms.items()
        )
        self.world.at(SECOND, self.tick)

    def start(self, node):
        self.terms[node] = terms.Terms(self.clock(node))
        node.start()

    def settle(self):
        self.world.run(SETTLING_TIME + self.world.random.randrange(3 * SECOND))
        assert [each.node.state for each in self.terms].count(LORD) == 1

    def count_needless_reports(self):
        """Check the rule, and return how many reported due times did have a lord."""
        reported = {t for t in self.lords if any(a < t <= b for a, b, _ in self.reports)}
        assert max(self.lords.values()) == 1
        assert {time for time, count in self.lords.items() if not count} <= reported
        return sum(self.lords[time] for time in reported)


class UdpLegion(Legion):
    def __init__(self, seed, monkeypatch):
        world = udp.LegionSimulation(udp.Plan(), seed)
        super().__init__(world, world.nodes)
        monkeypatch.setattr(udp_election, "step", self.observe(udp_election.step))

    def clock(self, node):
        return node.now

    def shut_down(self, node):
        node.quit()

    def isolate(self, node):
        self.world.split({node.number})

    def heal(self):
        self.world.heal()


class EtcdLegion(Legion):
    def __init__(self, seed, monkeypatch):
        plan = etcd.Plan(random.Random(seed))
        vars(plan).update(size=3, valors=[3, 2, 1], ttl=15 * SECOND, stop_timeout=2 * SECOND)
        vars(plan).update(hook_fails=0, ppm=200, expiry_delay=SECOND // 2)
        world = etcd.World(seed, plan)
        super().__init__(world, world.lows)
        monkeypatch.setattr(etcd, "step", self.observe(etcd.step))
        world.tick()

    def clock(self, node):
        return node.now()

    def shut_down(self, node):
        node.feed(etcd.QuitRequested())

    def tick(self):
        super().tick()
        for node in self.nodes:
            node.ended()  # a stopping daemon exits, as the stop timeout ensures

    def isolate(self, node):
        self.world.cut.add(node.index)

    def heal(self):
        self.world.cut.clear()


@pytest.fixture(params=range(times(4)))
def seed(request):
    return request.param


@pytest.fixture(params=[UdpLegion, EtcdLegion])
def legion(request, seed, monkeypatch):
    legion = request.param(seed, monkeypatch)
    for node in legion.nodes:
        legion.start(node)
        legion.world.run(SECOND)
    legion.settle()
    legion.reports.clear()
    legion.tick()
    legion.settle()
    return legion


def kill(legion, node):
    node.crash()
    del legion.terms[node]


def test_orderly_handovers_report_only_their_own_moment(legion):
    lord = legion.nodes[0]
    legion.shut_down(lord)
    legion.settle()
    legion.start(lord)
    legion.settle()
    assert legion.count_needless_reports() <= 5


@pytest.mark.parametrize("absence", [3, 60])
def test_killed_lord_is_named_even_if_it_succeeds_itself(legion, absence):
    lord = legion.nodes[0]
    kill(legion, lord)
    legion.world.run(absence * SECOND)
    legion.start(lord)
    legion.settle()
    assert legion.count_needless_reports() <= 10
    assert lord.rules.name in {name for _, _, name in legion.reports}


@pytest.mark.parametrize("seconds", [13, 60])
@pytest.mark.parametrize("isolated", [(0,), (2,), (0, 1, 2)])
def test_partitions(legion, isolated, seconds):
    for index in isolated:
        legion.isolate(legion.nodes[index])
    legion.world.run(seconds * SECOND)
    legion.heal()
    legion.settle()
    # An isolated lord keeps its term until the lease expires, which its successor cannot see.
    assert legion.count_needless_reports() <= (30 if 0 in isolated else 0)


def test_agent_of_a_hung_master_is_no_sign_that_jobs_run(legion):
    legion.nodes[0].stop_master()
    legion.settle()
    assert legion.count_needless_reports() <= 5


def test_last_sign_is_estimated_for_an_agent_that_does_not_report_it():
    lord = messages.NodeInfo("a", 9, "uuid")
    status = messages.LegionStatus("l", "follower", "uuid", 2, 2, 0, (lord,))
    state, _ = terms.step(terms.Terms(1), status, 20, 100)
    _, vacancy = terms.step(state, messages.Lease("l", 120), 20, 105)
    assert vacancy == messages.Vacancy("l", "a", 80, 105)


def test_job_that_a_deposed_lord_stops_is_not_resumed_like_a_manual_daemon():
    operator = Operator()
    operator.play("boot job: legion=l every=1h --exit=300; tool: legion=l start=manual")
    for step in ("elect", "trigger job", "start tool", "depose"):
        operator.play(step)
    assert operator.master.supervisor.master.awaiting_lord == ("tool",)
