"""Simulated legions never run two daemons at once, and recover when the faults stop.

CI runs a fixed list of seeds and one random seed, which is printed.
To replay a seed: `SEED=n COUNT=1 pytest tests/sim/test_legion.py -k chosen`.
For a longer run, use `SEED=random COUNT=10000`.
"""

from __future__ import annotations

import os
import random
from dataclasses import replace
from itertools import permutations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.legion.udp.packet import Packet
from tests.sim.legion import (
    FAULTS,
    MS,
    LegionSimulation,
    LowsuperNode,
    NodeConfig,
    Plan,
    UwsgiNode,
    take_over,
)
from tests.sim.legion_chaos import (
    Chaos,
    Operator,
    check_bounds,
    check_safety,
    pick_links,
    pick_plan,
    play,
)
from tests.support.effort import times
from tests.support.seeds import SEED

COUNT = int(os.environ.get("COUNT", times(20)))
BATCH = 20


class SlowStarts(Chaos):
    """Random fault injection among masters with slow startup hooks."""

    def __init__(self, world, source):
        super().__init__(world, source)
        for node in world.nodes:
            node.preparation = source.choice([0, SECOND, self.tolerance // 2])


@pytest.mark.parametrize("seed", range(1, 1 + times(6)))
def test_no_two_daemons_run_under_random_faults(seed):
    for number in range(BATCH):
        play(seed * 1000 + number)


def test_no_two_daemons_run_under_random_faults_from_the_chosen_seed():
    print(f"seed: {SEED}")  # noqa: T201  # shown on failure, and with -rP
    for number in range(COUNT):
        play(SEED + number)


def test_node_that_starts_again_has_one_vote():
    """The node's previous run remains a member for a while, with a separate promise."""
    play(3180316951)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 1 + times(5)))
def test_no_two_daemons_run_while_the_configuration_changes(seed):
    for number in range(BATCH):
        play(seed * 1000 + number, Operator)


def test_rolling_secret_change_causes_no_outage():
    """Each reload causes only the downtime of one handover, and no node is excluded."""
    world = LegionSimulation(Plan(stubborn=0, ends=MS), 1).start_all()
    world.run(60 * SECOND)
    for changes in ({"takes": frozenset([0, 1])}, {"secret": 1}, {"takes": frozenset([1])}):
        for node in world.nodes:
            node.written = replace(node.written, **changes)
            node.reload()
            expect_lord(world, 2 * SECOND)
            world.run(20 * SECOND)
            assert all(len(each.node.members) == 2 for each in world.nodes), world.format_trace()
    check_safety(world)


def test_higher_valor_with_nopreempt_waits_until_the_lord_leaves():
    world = LegionSimulation(Plan(nopreempt=True, stubborn=0, ends=MS), 1)
    for number in (1, 2):
        world.nodes[number].start()
    expect_lord(world, 20 * SECOND)
    world.run(20 * SECOND)
    world.nodes[0].start()
    world.run(60 * SECOND)
    assert list(world.running) == [1], world.format_trace()
    assert len(world.starts) == 1, world.format_trace()
    world.nodes[1].quit()
    world.run(5 * SECOND)
    assert list(world.running) == [0], world.format_trace()


def test_restarted_node_with_nopreempt_does_not_challenge_a_lord_that_would_yield():
    """The lord of an earlier release yields to any better candidate, as if it lacked the option."""
    world = LegionSimulation(Plan(nopreempt=True, stubborn=0, ends=MS), 1)
    first, lord, third = world.nodes
    lord.start()
    third.start()
    lord.rules = lord.rules.replace(nopreempt=False)
    expect_lord(world, 20 * SECOND)
    first.start()
    world.run(20 * SECOND)
    first.quit()
    world.run(SECOND)
    # The promise file does not record that the candidate is the lord.
    first.memory = first.memory.replace(chosen=first.memory.chosen.replace(lord=0))
    world.links[1, 0].delay = SECOND  # the other follower is heard first
    first.start()
    world.run(60 * SECOND)
    assert [number for _, number in world.starts] == [1], world.format_trace()


@pytest.mark.parametrize("seed", [12, 19, 20, 24])
def test_lord_with_nopreempt_stays_when_a_partition_heals_just_after_its_election(seed):
    world = LegionSimulation(Plan(nopreempt=True, stubborn=0, ends=MS), seed).start_all()
    world.run(40 * SECOND + seed * 137 * MS)  # varies the phase of the announcements
    assert list(world.running) == [0], world.format_trace()
    world.split({0})
    assert world.run(60 * SECOND, lambda: list(world.running) == [1]), world.format_trace()
    world.heal()
    world.run(60 * SECOND)
    assert (list(world.running), len(world.starts)) == ([1], 2), world.format_trace()


@pytest.mark.parametrize("seed", [7, 77, 777, 7777])
def test_history_is_reproducible(seed):
    first, second = play(seed), play(seed)
    assert first.trace == second.trace
    assert first.wire == second.wire
    assert first.steps == second.steps


# How soon another node takes over.


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("batch", range(3))
def test_takeover_time_is_within_its_bounds(fault, batch):
    for seed in range(batch * times(15), (batch + 1) * times(15)):
        source = random.Random(seed)
        size = source.choice([3, 3, 4, 5])
        plan = replace(
            pick_plan(source),
            kinds="l" * size,
            valors=tuple(source.randint(1, 3) for _ in range(size)),
            quorum=size // 2 + 1,
            hook_fails=0,
        )
        took, world = take_over(plan, seed, fault)
        assert took.ended is not None, world.format_trace()
        assert took.began is not None, world.format_trace()
        assert not world.overlaps, world.format_trace()
        if fault == "graceful":
            assert took.began - took.ended < SECOND // 2, world.format_trace()
        else:
            assert took.began < (plan.tolerance + 1) * SECOND, world.format_trace()


@pytest.mark.parametrize("seed", range(times(60)))
def test_muted_lord_does_not_regain_leadership_from_old_promises(seed):
    world = LegionSimulation(Plan(freq=1, tolerance=5, stubborn=0, ends=MS), seed).start_all()
    assert world.run(20 * SECOND, lambda: world.running), world.format_trace()
    world.run(world.random.randrange(20 * SECOND))
    (lord,) = world.running
    begun = len(world.starts)
    for other in range(3):
        if other != lord:
            world.cut(lord, other)
    world.run(20 * SECOND)
    assert lord not in [number for _, number in world.starts[begun:]], world.format_trace()
    assert len(world.starts) == begun + 1, world.format_trace()


@pytest.mark.parametrize("seed", range(times(20)))
def test_stable_majority_has_one_lord_and_the_rest_none(seed):
    source = random.Random(seed)
    size = source.choice([3, 4, 5, 5])
    plan = replace(
        pick_plan(source),
        kinds="l" * size,
        valors=tuple(source.randint(1, 3) for _ in range(size)),
        quorum=size // 2 + 1,
        hook_fails=0,
    )
    world = LegionSimulation(plan, seed).start_all(plan.tolerance * SECOND)
    world.run(3 * plan.tolerance * SECOND)
    for _ in range(3):
        side = source.sample(range(size), source.randrange(1, size))
        more = side if len(side) >= plan.quorum else [n for n in range(size) if n not in side]
        world.split(side)
        world.run((2 * plan.tolerance + plan.freq) * SECOND)
        assert len(world.running) == (len(more) >= plan.quorum), world.format_trace()
        assert set(world.running) <= set(more), world.format_trace()
        best = max(more, key=lambda number: (plan.valors[number], world.nodes[number].uuid))
        assert list(world.running) in ([best], []), world.format_trace()
        world.heal()
        world.run((plan.tolerance + plan.freq) * SECOND)
    check_safety(world)


@pytest.mark.parametrize("plan", [Plan(), Plan(valors=(1, 1, 1)), Plan("ll", (0, 1))])
def test_simultaneous_start_elects_a_lord_quickly(plan):
    world = LegionSimulation(plan, 1).start_all()
    complete = len(plan.kinds) == 2 * plan.quorum - 1
    bound = plan.freq if complete else plan.tolerance + plan.freq
    assert world.run(bound * SECOND, lambda: world.running), world.format_trace()


def test_arbiters_alone_have_no_lord():
    world = LegionSimulation(Plan(valors=(0, 0, 0)), 1).start_all()
    world.run(60 * SECOND)
    assert not world.starts


def test_late_node_with_higher_valor_takes_over_after_the_daemon_exits():
    world = LegionSimulation(Plan(valors=(1, 2, 9), stubborn=0, ends=SECOND), 1)
    for node in world.nodes[:2]:
        node.start()
    world.run(40 * SECOND)
    assert list(world.running) == [1]
    world.nodes[2].start()
    world.run(20 * SECOND, lambda: 2 in world.running)
    assert list(world.running) == [2], world.format_trace()
    assert not world.overlaps


@pytest.mark.parametrize("seconds", [-4000, -61, 61, 4000])
def test_clock_jump_does_not_cause_two_lords(seconds):
    """Packets dated too far back are refused, as by uWSGI; no daemon runs twice for that."""
    world = LegionSimulation(Plan(), 1).start_all()
    world.run(60 * SECOND)
    world.nodes[0].clock.ahead += seconds * SECOND
    world.run(60 * SECOND)
    assert len(world.running) == 1
    assert not world.overlaps, world.format_trace()
    late, other = ("low0", 1) if seconds < 0 else ("low1", 0)
    logs = {what for _, _, what in world.trace if isinstance(what, str)}
    if abs(seconds) > 61:  # by that the two differ, whole seconds as they are
        assert any(f"packets from {late}: they are " in text for text in logs), world.format_trace()
        assert any(f"behind that of low{other}; " in text for text in logs), world.format_trace()
    world.nodes[0].clock.ahead -= seconds * SECOND
    world.run(60 * SECOND)
    assert len(world.running) == 1
    assert not world.overlaps, world.format_trace()


# Without a quorum, as in uWSGI, each network partition runs one instance.


def play_without_quorum(seed, *, parts):
    source = random.Random(seed)
    size = source.choice([2, 3, 4])
    plan = replace(
        pick_plan(source),
        kinds="l" * size,
        valors=tuple(source.randint(1, 3) for _ in range(size)),
        quorum=source.choice([0, 1]),
        skew=60,
        hook_fails=0,
    )
    world = LegionSimulation(plan, seed).start_all(SECOND)
    chaos = Chaos(world, source)
    chaos.faults = (chaos.crash, chaos.quit, chaos.end_daemon)
    if parts:
        chaos.faults += (chaos.split, chaos.split, chaos.heal)
    span = 6 * plan.tolerance * SECOND
    chaos.schedule(source.randrange(8), span)
    world.run(span)
    return world


@pytest.mark.parametrize("batch", range(4))
def test_without_a_quorum_two_daemons_run_only_during_a_partition(batch):
    for seed in range(batch * times(15), (batch + 1) * times(15)):
        assert not play_without_quorum(seed, parts=False).overlaps
        world = play_without_quorum(seed, parts=True)
        plan = world.plan
        memory = (plan.tolerance + 2 * plan.freq + 1) * SECOND + plan.stop_timeout
        for overlap in world.overlaps:
            since = overlap.at - memory
            assert world.was_cut(overlap.first, overlap.second, since, overlap.at), (
                world.format_trace()
            )


def test_without_a_quorum_a_partition_causes_two_daemons_until_it_heals():
    world = LegionSimulation(Plan("ll", (2, 1), quorum=0), 1).start_all()
    world.run(30 * SECOND)
    assert list(world.running) == [0]
    world.split([0])
    world.run(30 * SECOND)
    assert sorted(world.running) == [0, 1]
    world.heal()
    world.run(10 * SECOND)
    assert list(world.running) == [0], world.format_trace()


# Mixed legions.


def play_mixed(seed, faults):
    """Simulate a legion of uWSGI and lowsuper nodes on a lossless network."""
    source = random.Random(seed)
    size = source.choice([2, 3, 3, 3, 4])
    kinds = "".join(source.choice("lu") for _ in range(size - 2))
    kinds = "".join(source.sample("lu" + kinds, size))
    freq, tolerance = source.choice([(3, 15), (1, 4), (1, 10), (2, 8)])
    plan = Plan(
        kinds=kinds,
        valors=tuple(source.randint(1, 4) for _ in range(size)),
        quorum=size // 2 + 1,
        freq=freq,
        tolerance=tolerance,
        stop_timeout=source.choice([0, SECOND // 4, SECOND]),
        stubborn=0,
    )
    world = LegionSimulation(plan, seed)
    for link in world.links.values():
        link.delay, link.jitter = source.choice([(MS, MS), (20 * MS, 20 * MS)])
    world.start_all(source.choice([0, tolerance * SECOND]))
    world.run((3 * tolerance + 4 * freq) * SECOND)
    chaos = Chaos(world, source)
    chaos.faults = [getattr(chaos, name) for name in faults]
    if faults:
        chaos.schedule(source.randrange(1, 5), 3 * tolerance * SECOND)
    world.run(6 * tolerance * SECOND)
    return world


def check_mixed(world):
    """Check for duplicate daemon instances caused by lowsuper."""
    kinds = world.plan.kinds
    for overlap in world.overlaps:
        first, second = kinds[overlap.first], kinds[overlap.second]
        assert (first, second) != ("l", "l"), world.format_trace()
        assert (first, second) != ("l", "u"), world.format_trace()
        if (first, second) == ("u", "l"):
            # uWSGI detects a partition late; see its legions_check_nodes_step2.
            parted = overlap.parted >= world.plan.tolerance * SECOND
            assert overlap.wrong or parted, world.format_trace()


@pytest.mark.slow
@pytest.mark.parametrize("faults", [("crash",), ("quit",), ("split",), ("crash", "quit", "split")])
@pytest.mark.parametrize("batch", range(2))
def test_lowsuper_in_a_mixed_legion_adds_no_second_daemon(faults, batch):
    for seed in range(batch * times(25), (batch + 1) * times(25)):
        check_mixed(play_mixed(seed, faults))


@pytest.mark.parametrize("batch", range(4))
def test_mixed_legion_in_which_nothing_fails_has_one_daemon(batch):
    for seed in range(batch * times(25), (batch + 1) * times(25)):
        world = play_mixed(seed, ())
        assert not world.overlaps, world.format_trace()
        assert len(world.starts) == 1 or min(world.plan.valors) == 0 or world.running, (
            world.format_trace()
        )
        assert len(world.running) == 1, world.format_trace()


@pytest.mark.parametrize("kinds", ["lu", "luu", "lul", "llu"])
@pytest.mark.parametrize("batch", range(times(2)))
def test_isolated_lowsuper_lord_stops_before_uwsgi_takes_over(kinds, batch):
    size = len(kinds)
    for seed in range(batch * 10, batch * 10 + 10):
        source = random.Random(seed)
        freq, tolerance = source.choice([(3, 15), (1, 4), (1, 10), (2, 8)])
        # A uWSGI node confirms reception later than a lowsuper node, which echoes packets.
        longest = (tolerance - 3 * freq) * SECOND - min(SECOND, tolerance * SECOND // 10)
        plan = Plan(
            kinds,
            valors=(3, 2, 1)[:size],
            quorum=size // 2 + 1,
            freq=freq,
            tolerance=tolerance,
            stop_timeout=source.choice([0, SECOND // 4, longest]),
            stubborn=source.choice([0, 1]),
        )
        took, world = take_over(plan, seed, "cut")
        assert took.ended is not None, world.format_trace()
        assert took.began is not None or size == 2, world.format_trace()
        assert not world.overlaps, world.format_trace()


@pytest.mark.parametrize("seed", range(1, 11))
def test_mixed_legion_keeps_its_state_bounded_under_random_faults(seed):
    for number in range(seed * times(10), (seed + 1) * times(10)):
        source = random.Random(number)
        plan = pick_plan(source)
        kinds = "".join(source.choice("lu") for _ in plan.kinds)
        world = LegionSimulation(replace(plan, kinds=kinds, modern=False), number)
        pick_links(world, source)
        world.start_all(SECOND)
        Chaos(world, source).schedule(10, 6 * plan.tolerance * SECOND)
        world.run(6 * plan.tolerance * SECOND)
        check_bounds(world)


@pytest.mark.parametrize("seed", range(5))
def test_uwsgi_among_lowsupers_is_not_silenced_by_their_packets(seed):
    """A uWSGI node that receives a packet every second stops announcing; see below."""
    world = LegionSimulation(Plan("lulll", (1, 4, 3, 2, 1), quorum=3), seed)
    world.start_all()
    world.run(60 * SECOND)
    # Some stand still for a while, so that their next packets are a second apart.
    for number, node in enumerate(each for each in world.nodes if isinstance(each, LowsuperNode)):
        node.stop_agent()
        world.at((4 * SECOND + number * 800 * MS), node.continue_agent)
    world.run(10 * SECOND)
    assert list(world.running) == [1], world.format_trace()
    before = world.time
    world.run(120 * SECOND)
    uuid = world.nodes[1].uuid
    said = [packet for packet in world.wire if packet.uuid == uuid]
    assert len([p for p in said if p.unix > world.nodes[1].clock.wall(before)]) > 20, (
        world.format_trace()
    )
    assert len(world.starts) == 1, world.format_trace()


# The uWSGI model, compared with the observed behaviour of 2.0.21 and 2.0.31.


def test_uwsgi_that_is_alone_is_the_lord_after_two_rounds():
    world = LegionSimulation(Plan("u", (9,), quorum=0), 1, ppm=0).start_all()
    assert world.run(10 * SECOND, lambda: world.nodes[0].is_lord)
    assert 6 * SECOND <= world.time < 7 * SECOND


@pytest.mark.parametrize(("pause", "silent"), [(900 * MS, True), (3 * SECOND, False)])
def test_uwsgi_receiving_a_packet_every_second_stops_announcing(pause, silent):
    world = LegionSimulation(Plan("u", (9,), quorum=0), 1).start_all()
    world.run(5 * SECOND)
    peer = Packet("legion", 5, 0, "peer", 1, "a" * 36)
    for number in range(60):
        at = world.time + number * pause
        packet = peer.replace(unix=world.nodes[0].clock.wall(at))
        world.at(number * pause, world.nodes[0].receive, packet)
    world.run(10 * SECOND)
    before = len(world.wire)
    world.run(30 * SECOND)
    assert len(world.wire) - before in ([0] if silent else [10, 11])


def test_uwsgi_lord_without_a_quorum_stays_for_up_to_a_minute():
    world = LegionSimulation(Plan("uuu"), 1).start_all()
    world.run(60 * SECOND)
    assert isinstance(world.nodes[0], UwsgiNode)
    world.nodes[0].last_warning = world.nodes[0].wall + 17
    world.split([0])
    world.run(60 * SECOND)
    assert sorted(world.running) == [0, 1]
    world.run(40 * SECOND)
    assert list(world.running) == [1]


# Nodes that disagree on the membership or cannot reach each other.


def expect_lord(world, within, *, besides=()):
    """Let time pass until a daemon runs on another node; return how long that took."""
    since = world.time
    assert world.run(within, lambda: set(world.running) - set(besides)), world.format_trace()
    return world.time - since


@pytest.mark.parametrize("fault", ["quit", "crash"])
@pytest.mark.parametrize("seed", range(5))
def test_configuration_that_lists_three_of_five_nodes_blocks_no_election(fault, seed):
    """That node has a different quorum and does not send to the nodes missing from its file."""
    plan = Plan("lllll", (5, 4, 3, 2, 1), quorum=3, quorums=(3, 2, 3, 3, 3))
    world = LegionSimulation(plan, seed)
    world.cut(1, 3)
    world.cut(1, 4)
    world.start_all(SECOND)
    expect_lord(world, (plan.tolerance + plan.freq) * SECOND)
    world.run(30 * SECOND)
    (lord,) = world.running
    getattr(world.nodes[lord], fault)()
    # The node ranks first but has one vote, so it yields after two announcements.
    expect_lord(world, (plan.tolerance + 3 * plan.freq) * SECOND, besides=[lord])
    world.run(60 * SECOND)
    assert len(world.running) == 1, world.format_trace()
    check_safety(world)


@pytest.mark.parametrize("fault", ["quit", "crash"])
@pytest.mark.parametrize("seed", range(5))
def test_followers_that_cannot_reach_each_other_have_a_lord(fault, seed):
    plan = Plan()
    world = LegionSimulation(plan, seed)
    for way in ((1, 2), (2, 1)):
        world.cut(*way)
    world.start_all(SECOND)
    expect_lord(world, (plan.tolerance + plan.freq) * SECOND)
    world.run(30 * SECOND)
    (lord,) = world.running
    node = world.nodes[lord]
    getattr(node, fault)()
    world.run(plan.stop_timeout + 3 * SECOND)
    node.start()
    expect_lord(world, (plan.tolerance + 2 * plan.freq) * SECOND)
    world.run(60 * SECOND)
    assert len(world.running) == 1, world.format_trace()
    check_safety(world)


@pytest.mark.parametrize("number", range(3))
def test_node_with_replaced_link_receives_again_before_leadership_expires(number):
    world = LegionSimulation(Plan(stubborn=0, ends=MS), 1).start_all()
    world.run(60 * SECOND)
    world.nodes[number].replace_link()
    world.run(60 * SECOND)
    assert len(world.starts) == 1, world.format_trace()
    assert not world.nodes[number].deaf


def test_lord_restart_with_one_node_down_adds_no_delay():
    world = LegionSimulation(Plan(stubborn=0, ends=MS), 1).start_all()
    world.run(60 * SECOND)
    world.nodes[2].crash()
    world.run(60 * SECOND)
    world.nodes[0].quit()
    world.run(5 * SECOND)
    assert not world.running
    world.nodes[0].start()
    assert expect_lord(world, SECOND) < SECOND
    check_safety(world)


@pytest.mark.parametrize("seconds", [3, 5, 6])
@pytest.mark.parametrize("seed", range(5))
def test_short_outage_is_survived_with_the_default_stop_timeout(seconds, seed):
    world = LegionSimulation(Plan(stop_timeout=5 * SECOND, stubborn=0, ends=MS), seed).start_all()
    world.run(30 * SECOND + world.random.randrange(3 * SECOND))
    (lord,) = world.running
    world.split([lord])
    world.run(seconds * SECOND)
    world.heal()
    world.run(60 * SECOND)
    assert len(world.starts) == 1, world.format_trace()


def start_with_tolerances(plan, seed, *tolerances):
    world = LegionSimulation(plan, seed)
    for node, tolerance in zip(world.nodes, tolerances, strict=True):
        node.written = NodeConfig(tolerance=tolerance)
    world.start_all().run(100 * SECOND)
    return world


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("tolerances", [(45, 15, 15), (15, 45, 45), (45, 15, 45)])
def test_different_tolerances_cause_no_second_lord(tolerances, seed):
    world = start_with_tolerances(Plan(), seed, *tolerances)
    assert list(world.running) == [0]
    world.split([0])
    world.run(120 * SECOND)
    assert not world.overlaps
    assert list(world.running) == [1]


@pytest.mark.parametrize("seed", range(3))
def test_promise_outlasts_a_restart_with_a_shorter_tolerance(seed):
    world = start_with_tolerances(Plan(), seed, 60, 60, 60)
    for node in world.nodes[1:]:
        node.written = NodeConfig(tolerance=15)
        node.reload()
        world.run(6 * SECOND)
    assert list(world.running) == [0]
    world.split([0])
    world.run(120 * SECOND)
    assert not world.overlaps
    assert list(world.running) == [1]


def test_node_whose_voters_promise_too_little_lets_another_lead():
    world = LegionSimulation(Plan(stop_timeout=20 * SECOND, tolerance=45), 0)
    world.nodes[0].start()
    world.plan = Plan()
    for node in world.nodes[1:]:
        node.start()
    world.run(120 * SECOND)
    assert [number for _, number in world.starts] == [1]


@pytest.mark.parametrize(
    ("quorums", "lord"),
    [((2, 0), 1), ((2, 1, 1), 1), ((3, 3, 0), 2), ((2, 2, 0), 0), ((4, 2, 2, 5), 1)],
)
def test_node_that_cannot_reach_its_quorum_lets_another_lead(quorums, lord):
    size = len(quorums)
    world = LegionSimulation(Plan("l" * size, tuple(range(size, 0, -1)), quorums=quorums), 0)
    world.start_all(SECOND).run(120 * SECOND)
    assert [number for _, number in world.starts] == list(world.running) == [lord]


@pytest.mark.parametrize("quorums", [(2, 3, 3), (2, 2, 3)])
def test_lord_retransmits_until_the_votes_that_count_are_renewed(quorums):
    world = LegionSimulation(Plan(quorums=quorums, stop_timeout=8 * SECOND, modern=True), 0)
    world.start_all(SECOND).run(120 * SECOND)
    assert [number for _, number in world.starts] == list(world.running) == [0]


@pytest.mark.slow
@pytest.mark.parametrize("order", list(permutations(range(3))))
@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1), (1, 3), (2, 3), (3, 2)])
def test_rolling_quorum_change_has_a_lord_after_each_step(old, new, order):
    world = LegionSimulation(Plan(quorum=old), 0).start_all(SECOND)
    world.run(30 * SECOND)
    for number in order:
        world.nodes[number].written = NodeConfig(quorum=new)
        world.nodes[number].reload()
        world.run(45 * SECOND)
        assert len(world.running) == 1, world.format_trace()
    assert list(world.running) == [0]
    check_safety(world)


# A node that cannot be the lord still votes.


@pytest.mark.parametrize("seed", range(times(BATCH)))
def test_no_two_daemons_run_with_slow_startup_hooks(seed):
    play(seed, SlowStarts)


@pytest.mark.parametrize("seed", range(3))
def test_node_votes_during_its_startup_hooks_and_is_elected_after_them(seed):
    world = LegionSimulation(Plan(), seed)
    world.nodes[0].preparation = 60 * SECOND
    world.nodes[0].start()
    world.nodes[1].start()
    world.run(59 * SECOND)
    assert list(world.running) == [1]
    world.run(10 * SECOND)
    assert [number for _, number in world.starts] == [1, 0]
    check_safety(world)


@pytest.mark.parametrize("fault", ["hook", "master"])
def test_suspended_node_keeps_the_quorum(fault):
    world = LegionSimulation(Plan(suspension=300 * SECOND), 0)
    first = world.nodes[0]
    first.hook_fails = 1 if fault == "hook" else 0
    first.start()
    world.nodes[1].start()
    if fault == "master":
        assert world.run(60 * SECOND, lambda: world.running)
        first.stop_master()
    world.run(60 * SECOND)
    assert list(world.running) == [1]
    first.hook_fails = 0
    first.continue_master()
    world.run(300 * SECOND)
    assert list(world.running) == [0]
    check_safety(world)


@pytest.mark.parametrize("plan", [Plan(kinds="lul"), Plan(kinds="llu"), Plan(quorums=(2, 1, 1))])
def test_preparing_node_does_not_block_an_election_by_valor(plan):
    world = LegionSimulation(plan, 0)
    world.nodes[0].preparation = 120 * SECOND
    world.start_all(SECOND).run(110 * SECOND)
    assert list(world.running) == [1]
    if not plan.quorums:  # a node cannot reach its quorum with the votes of nodes that have none
        world.run(90 * SECOND)
        assert list(world.running) == [0]


# An arbiter without a quorum.


@pytest.mark.parametrize("quorums", [(2, 0), (2, 3, 0), (3, 3, 1), (3, 3, 0, 0)])
def test_arbiter_without_a_quorum_helps_to_elect_a_lord(quorums):
    valors = tuple(9 - number if quorum > 1 else 0 for number, quorum in enumerate(quorums))
    world = LegionSimulation(Plan("l" * len(quorums), valors, quorums=quorums), 0)
    world.start_all(SECOND).run(120 * SECOND)
    assert list(world.running) == [0], world.format_trace()
    assert world.running[0] < 45 * SECOND
    check_safety(world)


@pytest.mark.parametrize("fault", FAULTS)
def test_arbiter_without_a_quorum_allows_a_failover(fault):
    takeover, world = take_over(Plan(valors=(2, 1, 0), quorums=(2, 2, 0)), 0, fault)
    assert list(world.running) == [1], world.format_trace()
    assert takeover.began < 20 * SECOND
    check_safety(world)


@pytest.mark.parametrize("seed", range(3))
def test_restarted_arbiter_without_a_quorum_keeps_its_promise(seed):
    world = LegionSimulation(Plan(valors=(2, 1, 0), quorums=(2, 2, 0), stubborn=1), seed)
    world.start_all(SECOND).run(60 * SECOND)
    world.cut(0, 1)
    world.cut(1, 0)
    world.run(60 * SECOND)
    world.split({0})
    arbiter = world.nodes[2]
    arbiter.crash()
    arbiter.memory = None
    arbiter.start()
    world.run(60 * SECOND)
    assert list(world.running) == [1], world.format_trace()
    check_safety(world)


@pytest.mark.parametrize("quorum", [1, 2])
def test_node_whose_master_hangs_is_elected_only_once_it_responds(quorum):
    world = LegionSimulation(Plan(quorum=quorum, stubborn=0, ends=MS), 1).start_all()
    world.run(60 * SECOND)
    world.nodes[1].stop_master()
    world.run(world.plan.tolerance * SECOND)
    world.nodes[0].quit()
    world.run(4 * SECOND)
    assert list(world.running) == [2], world.format_trace()
    world.nodes[1].continue_master()
    world.run(60 * SECOND)
    assert list(world.running) == [1], world.format_trace()
    check_safety(world)
