"""The UDP election keeps its invariants for any node state and any packet.

`step` handles every event in every state, including unreachable states. Replayed packets neither
elect a lord nor keep a dead node alive.
"""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lowsuper.core.base.units import SECOND
from lowsuper.legion import messages
from lowsuper.legion.states import (
    ENDED,
    FOLLOWER,
    LORD,
    RESIGNING,
    SUSPENDED,
    BusyReported,
    HookFailed,
    QuitRequested,
    Resign,
    SetTimer,
    StopDriver,
    TimerExpired,
)
from lowsuper.legion.udp.announce import MAX_SENT
from lowsuper.legion.udp.election import step
from lowsuper.legion.udp.packet import NULL_UUID, Packet, node_checksum
from lowsuper.legion.udp.receive import MAX_MEMBERS, MAX_TOMBSTONES
from lowsuper.legion.udp.states import (
    ElectionConfig,
    ElectionStarted,
    ExtendLease,
    Member,
    NodeState,
    PacketReceived,
    SendPacket,
    SentPacket,
    Tombstone,
)
from lowsuper.legion.udp.status import build_status
from tests.sim.legion import MS, LegionSimulation, Plan
from tests.support.effort import times

ME = "8" * 36
NAMES = tuple(f"{number:x}" * 36 for number in (1, 5, 9, 15))
NOW = 1000 * SECOND
WALL = 1_700_000_000

# Use few distinct times, so that they coincide and fall on both sides of every limit.
BOUNDS = (0, 1, 100 * MS, SECOND, 3 * SECOND, 14 * SECOND, 15 * SECOND, 16 * SECOND, 60 * SECOND)
PAST = st.sampled_from([NOW - bound for bound in BOUNDS] + [0, -1])
TIMES = st.sampled_from([NOW + sign * bound for bound in BOUNDS for sign in (-1, 1)] + [0])
UUIDS = st.sampled_from((*NAMES, ME, NULL_UUID, "\udcff" * 36))
SEQS = st.sampled_from([0, 1, 2, 3, 10, 11, (1 << 64) - 1])
VALORS = st.sampled_from([0, 1, 2, 65535, (1 << 64) - 1])
WALLS = st.sampled_from([0, 1, WALL - 61, WALL - 60, WALL, WALL + 10**6, (1 << 64) - 1])
VOTES = st.tuples(VALORS, UUIDS)
SUMS = st.sampled_from([0, node_checksum(1, ME), node_checksum(1, ME) + node_checksum(2, NAMES[0])])
ECHOES = st.lists(st.tuples(UUIDS, SEQS), max_size=4).map(tuple)

RULES = st.builds(
    ElectionConfig,
    legion=st.just("web"),
    valor=VALORS,
    name=st.just("me"),
    pid=st.just(1),
    uuid=st.just(ME),
    quorum=st.integers(0, 4),
    freq=st.sampled_from([SECOND, 3 * SECOND]),
    tolerance=st.sampled_from([4 * SECOND, 15 * SECOND]),
    skew=st.sampled_from([0, 60]),
    stop_timeout=st.sampled_from([0, SECOND, 8 * SECOND]),
    suspension=st.sampled_from([0, 20 * SECOND]),
    modern=st.booleans(),
)
MEMBERS = st.builds(
    Member,
    valor=VALORS,
    name=st.sampled_from(["a", "b"]),
    uuid=UUIDS.filter(lambda uuid: uuid != ME),
    seen=PAST,
    unix=WALLS,
    lord=WALLS,
    checksum=SUMS,
    vote=VOTES,
    seq=SEQS,
    acked_at=PAST,
    is_confirmed=st.booleans(),
)
NODES = st.builds(
    NodeState,
    state=st.sampled_from([FOLLOWER, LORD, RESIGNING, SUSPENDED, ENDED]),
    since=PAST,
    members=st.lists(MEMBERS, max_size=5, unique_by=lambda member: member.uuid).map(tuple),
    tombstones=st.lists(
        st.builds(Tombstone, uuid=UUIDS, seq=SEQS, unix=WALLS, until=TIMES), max_size=3
    ).map(tuple),
    sent=st.lists(st.builds(SentPacket, seq=SEQS, at=PAST), max_size=4).map(tuple),
    seq=SEQS,
    lord=WALLS,
    until=TIMES,
    leased=TIMES,
    busy=st.booleans(),
    settled=st.booleans(),
    joined=st.booleans(),
    vote=VOTES,
    checksum=SUMS,
    votes=st.integers(0, 5),
    best=VOTES,
    due=TIMES,
    suspended=TIMES,
    quits=st.booleans(),
    suspension_cause=st.sampled_from(["", "hook", "master"]),
    unanswered_since=PAST,
    quorum_warned_at=PAST,
    skew_warned_at=PAST,
)
PACKETS = st.builds(
    Packet,
    legion=st.sampled_from(["web", "other"]),
    valor=VALORS,
    unix=WALLS,
    name=st.sampled_from(["a", "b", "\udcff"]),
    pid=st.just(2),
    uuid=UUIDS,
    lord=WALLS,
    checksum=SUMS,
    lord_valor=VALORS,
    lord_uuid=UUIDS,
    dead=st.booleans(),
    seq=SEQS,
    heard=ECHOES,
    met=ECHOES,
)
EVENTS = st.one_of(
    st.just(ElectionStarted()),
    st.builds(PacketReceived, PACKETS),
    st.just(TimerExpired()),
    st.builds(BusyReported, busy=st.booleans(), until=TIMES),
    st.just(HookFailed()),
    st.just(QuitRequested()),
)
STEPS = st.lists(
    st.tuples(EVENTS, st.sampled_from(BOUNDS), st.sampled_from([0, 0, 0, 100, -100])), max_size=8
)


def check_step(rules, before, event, node, actions, now):
    """Check the invariants of a step."""
    assert len(node.members) <= max(MAX_MEMBERS, len(before.members))
    assert len(node.tombstones) <= max(MAX_TOMBSTONES, len(before.tombstones))
    assert len(node.sent) <= max(MAX_SENT, len(before.sent))
    if before.state == ENDED:
        assert actions == ()
        return
    assert isinstance(actions[-1], StopDriver if node.state == ENDED else SetTimer)
    for action in actions:
        match action:
            case SetTimer():
                assert action.at >= now
            case ExtendLease() if not isinstance(
                event, ElectionStarted
            ):  # which is the first, of no lord
                assert node.busy
                early = min(SECOND, rules.tolerance // 10)  # for clocks, and for kills
                assert now < action.until <= now + rules.tolerance - early
            case SendPacket():
                assert action.packet.legion == rules.legion
                assert action.packet.uuid == rules.uuid
    if before.state == LORD and node.state != LORD:
        assert any(isinstance(action, Resign) for action in actions)
    if before.state != LORD and node.state == LORD:
        assert any(isinstance(action, ExtendLease) for action in actions)


@given(RULES, NODES, STEPS)
@settings(max_examples=times(300), deadline=None)
def test_step_handles_every_event_in_every_state(rules, node, steps):
    now, wall = NOW, WALL
    for event, pause, jump in steps:
        now, wall = now + pause, wall + jump
        before = node
        node, actions = step(rules, before, event, now, wall)
        assert step(rules, before, event, now, wall) == (node, actions)
        check_step(rules, before, event, node, actions, now)
        shown = build_status(rules, node, now)
        assert messages.decode(messages.encode(shown), messages.FROM_AGENT) is not None


@given(RULES, NODES)
@settings(max_examples=times(200), deadline=None)
def test_timer_wakeups_do_not_cause_a_busy_loop(rules, node):
    """From any state, a node does not enter a busy loop of wakeups."""
    now = NOW
    for _ in range(60):
        node, actions = step(rules, node, TimerExpired(), now, WALL)
        if node.state == ENDED or actions[-1].at > now + SECOND // 100:
            break
        now = actions[-1].at
    else:
        pytest.fail(f"wakes all the time: {node}")


@given(RULES, st.lists(PACKETS, max_size=30))
@settings(deadline=None)
def test_no_lord_is_elected_without_acknowledgements_from_a_quorum(rules, packets):
    """Packets that echo no recent announcement are insufficient, whatever their content."""
    rules = rules.replace(quorum=max(2, rules.quorum), modern=True)
    node, now = NodeState(), NOW
    node, _ = step(rules, node, ElectionStarted(), now, WALL)
    for packet in packets:
        now += SECOND
        deaf = packet.replace(heard=(), met=tuple((u, s) for u, s in packet.met if u != ME))
        node, actions = step(rules, node, PacketReceived(deaf), now, WALL)
        assert node.state == FOLLOWER
        assert not any(isinstance(action, ExtendLease) for action in actions)


def test_state_is_bounded_for_any_number_of_senders():
    rules = ElectionConfig("web", 1, "me", 1, ME, 2, SECOND, 15 * SECOND, 60, 0)
    source = random.Random(1)
    node, _ = step(rules, NodeState(), ElectionStarted(), NOW, WALL)
    for number in range(3000):
        packet = Packet(
            *("web", number % 7, WALL, f"n{number}", 1, f"{source.getrandbits(144):036x}"),
            *(0, 0, 0, NULL_UUID, "", number % 3 == 0),
            number % 2 * (number + 1),
            met=((ME, node.seq),),
        )
        node, actions = step(rules, node, PacketReceived(packet), NOW + number, WALL)
        for action in actions:
            assert not isinstance(action, SendPacket) or len(action.packet.heard) <= MAX_MEMBERS
    assert len(node.members) <= MAX_MEMBERS
    assert len(node.tombstones) <= MAX_TOMBSTONES
    assert len(node.sent) <= MAX_SENT


# Conditions that prevent leadership, changed one at a time.

A, B = "1" * 36, "5" * 36
PLAIN = ElectionConfig("web", 9, "me", 1, ME, 2, 3 * SECOND, 15 * SECOND, 60, 2 * SECOND)
SUM = (node_checksum(9, ME) + node_checksum(1, A) + node_checksum(2, B)) % (1 << 64)
KNOWN_A = Member(1, "a", A, NOW, WALL, 0, SUM, (9, ME), "", 10, NOW - SECOND)
KNOWN_B = Member(2, "b", B, NOW, WALL, 0, SUM, (9, ME), "", 20, NOW - SECOND)
READY = NodeState(
    since=NOW - 100 * SECOND,
    members=(KNOWN_A, KNOWN_B),
    sent=(SentPacket(7, NOW - SECOND),),
    seq=7,
    vote=(9, ME),
    checksum=SUM,
    due=NOW + SECOND,
)


def become_lord():
    node, actions = step(PLAIN, READY, TimerExpired(), NOW, WALL)
    assert node.state == LORD
    assert ExtendLease(NOW - SECOND + 14 * SECOND) in actions
    return node


def with_b(**changes):
    return READY.replace(members=(KNOWN_A, KNOWN_B.replace(**changes)))


def test_node_becomes_lord_when_all_conditions_are_met():
    become_lord()


@pytest.mark.parametrize(
    ("rules", "node"),
    [
        (PLAIN, with_b(checksum=1)),
        (PLAIN, with_b(vote=(2, B))),
        (PLAIN, with_b(vote=(0, NULL_UUID))),
        (PLAIN, with_b(lord=1)),
        (PLAIN, with_b(acked_at=NOW - 15 * SECOND)),
        (PLAIN, with_b(acked_at=-1)),
        (PLAIN.replace(valor=0), READY),
        (PLAIN.replace(quorum=4), READY),
        (PLAIN.replace(quorum=3), READY.replace(since=NOW - SECOND)),
        (PLAIN, READY.replace(quits=True)),
        (PLAIN, READY.replace(takeover_at=NOW + 1)),
        (
            PLAIN,
            READY.replace(members=(KNOWN_A.replace(acked_at=-1), KNOWN_B.replace(acked_at=-1))),
        ),
    ],
    ids=[
        *("knows others", "votes for itself", "votes for nobody", "is the lord"),
        *("promise is over", "does not hear us", "arbiter", "no quorum", "has just started"),
        *("quits", "daemon of a uwsgi", "no evidence"),
    ],
)
def test_any_unmet_condition_prevents_leadership(rules, node):
    node, actions = step(rules, node, TimerExpired(), NOW, WALL)
    assert node.state != LORD
    assert not any(isinstance(action, ExtendLease) for action in actions)


def test_lord_ignores_an_idle_report_that_predates_the_lease():
    rules, node = PLAIN.replace(suspension=SECOND), become_lord()
    node, _ = step(rules, node, HookFailed(), NOW + 1, WALL)
    assert node.state == RESIGNING
    for said in (
        BusyReported(busy=False, until=0),
        BusyReported(busy=False, until=node.leased - 1),
    ):
        node, _ = step(rules, node, said, NOW + 2, WALL)
        assert node.state == RESIGNING
    node, _ = step(rules, node, BusyReported(busy=True, until=node.leased), NOW + 3, WALL)
    assert node.state == RESIGNING
    node, actions = step(rules, node, BusyReported(busy=False, until=node.leased), NOW + 4, WALL)
    assert node.state == SUSPENDED
    assert next(a for a in actions if isinstance(a, SendPacket)).packet.dead


def test_lord_ignores_an_idle_report_while_a_lease_is_in_flight():
    node = become_lord()
    node, _ = step(PLAIN, node, BusyReported(busy=False, until=node.leased), NOW + 1, WALL)
    node = node.replace(sent=(*node.sent, SentPacket(8, NOW + SECOND)))
    echo = says(KNOWN_B, 21, heard=((ME, 8),))
    node, actions = step(PLAIN, node, PacketReceived(echo), NOW + 2 * SECOND, WALL)
    assert ExtendLease(NOW + SECOND + 14 * SECOND) in actions
    node, _ = step(PLAIN, node, QuitRequested(), NOW + 2 * SECOND, WALL)
    assert node.state == RESIGNING


def test_resigning_lord_steps_down_after_the_kill_grace_period():
    node = become_lord()
    node, _ = step(PLAIN, node, QuitRequested(), NOW + 1, WALL)
    before, _ = step(PLAIN, node, TimerExpired(), node.until, WALL)
    assert before.state == RESIGNING
    before, _ = step(PLAIN, before, TimerExpired(), node.until + SECOND - 1, WALL)
    assert before.state == RESIGNING
    after, _ = step(PLAIN, before, TimerExpired(), node.until + SECOND, WALL)
    assert after.state == ENDED


def test_unreachable_lord_resigns_in_time_for_its_daemons_to_stop():
    node = become_lord()
    node, _ = step(PLAIN, node, BusyReported(busy=True, until=node.leased), NOW, WALL)
    begin = node.until - PLAIN.stop_timeout
    before, _ = step(PLAIN, node, TimerExpired(), begin - 1, WALL)
    assert before.state == LORD
    after, actions = step(PLAIN, before, TimerExpired(), begin, WALL)
    assert after.state == RESIGNING
    assert actions[0].until == node.until


def test_lord_votes_for_itself_despite_a_better_candidate():
    node = become_lord()
    better = KNOWN_B.replace(valor=99)
    node = node.replace(members=(KNOWN_A, better), due=0)
    for state in (LORD, RESIGNING):
        _, actions = step(PLAIN, node.replace(state=state), TimerExpired(), NOW + 4 * SECOND, WALL)
        packet = next(a for a in actions if isinstance(a, SendPacket)).packet
        assert (packet.lord_valor, packet.lord_uuid) == (9, ME)
        assert packet.lord


def test_lord_whose_master_responds_late_stays_in_the_legion():
    node = become_lord().replace(state=RESIGNING, suspension_cause="master")
    node, actions = step(PLAIN, node, BusyReported(busy=False, until=node.leased), NOW + 1, WALL)
    assert node.state in (FOLLOWER, LORD)
    assert not any(isinstance(a, SendPacket) and a.packet.dead for a in actions)


def test_rejoining_node_trusts_nothing_from_before_its_departure():
    rules = PLAIN.replace(suspension=SECOND)
    node, _ = step(rules, become_lord(), HookFailed(), NOW + 1, WALL)
    node, _ = step(rules, node, BusyReported(busy=False, until=node.leased), NOW + 2, WALL)
    assert (node.state, node.members) == (SUSPENDED, ())
    node, _ = step(rules, node, TimerExpired(), NOW + 2 * SECOND, WALL)
    assert node.state == FOLLOWER
    for known in (KNOWN_A, KNOWN_B):
        old = says(known, known.seq + 1, heard=((ME, 7),))
        node, _ = step(rules, node, PacketReceived(old), NOW + 2 * SECOND, WALL)
    assert node.state == FOLLOWER
    assert not any(member.is_confirmed for member in node.members)


def says(member, seq, *, heard=((ME, 7),), **changes):
    return Packet(
        *("web", member.valor, WALL, member.name, 1, member.uuid, member.lord),
        *(member.checksum, *member.vote),
        seq=seq,
        heard=heard,
    ).replace(**changes)


@pytest.mark.parametrize(
    "packet",
    [
        says(KNOWN_B, 20),
        says(KNOWN_B, 19),
        says(KNOWN_B, 21, heard=()),
        says(KNOWN_B, 21, heard=((ME, 6),)),
        says(KNOWN_B, 21, heard=((A, 7),)),
        says(KNOWN_B, 21, unix=WALL - 61),
        says(KNOWN_B, 21, legion="other"),
        says(KNOWN_B, 21, valor=3),
        says(KNOWN_B, 21, name="c"),
        says(KNOWN_B, 0),
        says(KNOWN_B, 20, dead=True),
    ],
    ids=[
        *("the same again", "an earlier one", "echoes nothing", "echoes what is long ago"),
        *("echoes another", "old", "another legion", "another valor", "another name"),
        *("no seq any more", "a goodbye of before"),
    ],
)
def test_untrusted_packet_leaves_the_member_unchanged(packet):
    node, _ = step(PLAIN, READY, PacketReceived(packet), NOW + SECOND, WALL)
    assert node.members[1] == KNOWN_B


def test_new_packet_that_acknowledges_this_node_is_accepted():
    node, _ = step(PLAIN, READY, PacketReceived(says(KNOWN_B, 21)), NOW + SECOND, WALL)
    assert node.members[1].seen == NOW + SECOND
    assert node.members[1].seq == 21


def test_departed_member_does_not_come_back_by_an_older_packet():
    node, _ = step(PLAIN, READY, PacketReceived(says(KNOWN_B, 25, dead=True)), NOW, WALL)
    assert [member.uuid for member in node.members] == [A]
    for seq in (21, 24, 25):
        node, _ = step(PLAIN, node, PacketReceived(says(KNOWN_B, seq)), NOW + 1, WALL)
        assert [member.uuid for member in node.members] == [A]
    node, _ = step(PLAIN, node, PacketReceived(says(KNOWN_B, 26)), NOW + 1, WALL)
    assert [member.uuid for member in node.members] == [A, B]


def test_new_node_becomes_a_member_only_after_an_echo():
    node = READY.replace(members=(KNOWN_A,))
    node, actions = step(PLAIN, node, PacketReceived(says(KNOWN_B, 1, heard=())), NOW, WALL)
    assert [(member.uuid, member.is_confirmed) for member in node.members] == [
        (A, True),
        (B, False),
    ]
    said = [action.packet for action in actions if isinstance(action, SendPacket)]
    assert all(packet.heard == ((A, 10),) for packet in said)
    node, _ = step(
        PLAIN, node, PacketReceived(says(KNOWN_B, 2, heard=(), met=((ME, 7),))), NOW, WALL
    )
    assert node.members[1].is_confirmed
    assert node.members[1].acked_at == -1, "it has not said that it counts us"


@pytest.mark.parametrize("modern", [False, True])
def test_uwsgi_is_a_member_unless_the_legion_is_modern(modern):
    node = READY.replace(members=(KNOWN_A,))
    packet = says(KNOWN_B, 0, heard=())
    node, _ = step(PLAIN.replace(modern=modern), node, PacketReceived(packet), NOW, WALL)
    assert len(node.members) == (1 if modern else 2)


# Replayed packets.


def make_world(seed, kinds="lll", **changes):
    return LegionSimulation(Plan(kinds=kinds, modern=True, **changes), seed).start_all(SECOND)


def replay(world, node, duration, every=SECOND // 5, order="random"):
    """Replay recorded packets to a node for the given time."""
    wire = list(world.wire)
    for number in range(duration // every):
        packet = wire[number % len(wire)] if order == "same" else world.random.choice(wire)
        world.at(number * every, node.receive, packet)


@pytest.mark.parametrize("order", ["random", "same"])
@pytest.mark.parametrize("seed", range(5))
def test_replayed_packets_do_not_elect_an_isolated_node(seed, order):
    world = make_world(seed)
    world.run(60 * SECOND)
    for node in world.nodes:
        node.crash()
    world.run(60 * SECOND)
    starts = len(world.starts)
    alone = world.nodes[0]
    alone.start()
    replay(world, alone, 90 * SECOND, order=order)
    world.run(90 * SECOND, lambda: alone.is_lord)
    assert not alone.is_lord, world.format_trace()
    assert len(world.starts) == starts
    assert not any(member.is_confirmed for member in alone.node.members), world.format_trace()


@pytest.mark.parametrize("order", ["random", "same"])
@pytest.mark.parametrize("seed", range(5))
def test_replayed_packets_do_not_sustain_a_lord_whose_peers_are_dead(seed, order):
    world = make_world(seed)
    world.run(60 * SECOND)
    lord = next(node for node in world.nodes if node.is_lord)
    for node in world.nodes:
        if node is not lord:
            node.crash()
    replay(world, lord, 60 * SECOND, order=order)
    world.run(world.plan.tolerance * SECOND)
    assert not world.running, world.format_trace()
    world.run(45 * SECOND)
    assert not world.running, world.format_trace()


@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_replayed_packets_do_not_keep_a_dead_lord_alive(seed, graceful):
    world = make_world(seed)
    world.run(60 * SECOND)
    lord = next(node for node in world.nodes if node.is_lord)
    starts = len(world.starts)
    lord.quit() if graceful else lord.crash()
    for node in world.nodes:
        replay(world, node, 60 * SECOND)
    plan = world.plan
    bound = (plan.freq if graceful else plan.tolerance + plan.freq) * SECOND + plan.stop_timeout
    assert world.run(bound, lambda: len(world.starts) > starts), world.format_trace()
    assert lord.number not in world.running
    assert not world.overlaps


@pytest.mark.parametrize("seed", range(5))
def test_replayed_packets_of_earlier_runs_do_not_disturb_a_legion(seed):
    world = make_world(seed)
    for _ in range(3):
        world.run(40 * SECOND)
        for node in world.nodes:
            node.crash()
            node.start()
    world.run(40 * SECOND)
    running = dict(world.running)
    assert len(running) == 1
    for node in world.nodes:
        replay(world, node, 90 * SECOND)
    world.run(90 * SECOND)
    assert world.running == running, world.format_trace()
    for node in world.nodes:
        assert len(node.node.members) <= MAX_MEMBERS


@pytest.mark.parametrize("seed", range(3))
def test_lease_expiry_never_decreases_for_one_lord(seed):
    world = make_world(seed)
    world.run(120 * SECOND)
    untils = [what.until for _, _, what in world.trace if isinstance(what, ExtendLease)]
    assert len(untils) > 10
    assert all(earlier < later for earlier, later in pairwise(untils))


def test_replayed_packet_does_not_keep_a_dead_uwsgi_alive():
    rules = ElectionConfig("l", 1, "a", 1, "0" * 36, 0, SECOND, 5 * SECOND, 60, SECOND)
    packet = Packet("l", 9, 1000, "u", 2, "f" * 36)
    node, _ = step(rules, NodeState(), ElectionStarted(), 0, 1000)
    for second in range(1, 12):
        node, _ = step(rules, node, PacketReceived(packet), second * SECOND, 1000)
        assert bool(node.members) == (second <= 6), "it is heard for the first time at 1 s"
