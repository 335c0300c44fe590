"""Legion nodes with a shared host, a late network, a crashing agent or an etcd election."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.events import BECAME_LORD
from tests.support.legion.legion_faults import start_etcd
from tests.support.legion.legions import DAEMON, FREQ, TOLERANCE, Legion
from tests.support.live.tracing import suspended
from tests.support.masters import needs_root, send, wait_gone

pytestmark = needs_root

TAKEOVER = TOLERANCE + 4.0


@pytest.fixture
def legion(legion, masters):
    masters.allow_survivors()
    return legion


def signals_of(legion, pid):
    return [words[1:] for words in legion.journal.lines if int(words[0]) == pid][1:]


class OneHost(Legion):
    """Nodes that have the same files, and one pidfile."""

    def configure(self, number, **options):
        text = super().configure(number, **options)
        return text.replace(f"sole-{number}.pid", "sole.pid")


def test_two_nodes_of_one_host_do_not_fight_over_a_pidfile(wire, masters):
    """uWSGI's node that is not the lord keeps sending SIGTERM to the lord's daemon."""
    masters.allow_survivors()
    legion = OneHost(masters, wire, smart=True)
    try:
        legion.start(1, valor=30)
        legion.start(3, valor=0)
        pid = legion.journal.wait(1)
        legion.nodes[1].wait_started(DAEMON)
        legion.start(2, valor=20)
        legion.pass_time(3 * FREQ)
        assert signals_of(legion, pid) == []
        assert legion.nodes[1].stop() == 0
        second = legion.journal.wait(2, TAKEOVER)
        assert legion.lord() == 2
        legion.start(1, valor=10)
        legion.pass_time(3 * FREQ)
        assert signals_of(legion, second) == []
        legion.journal.check()
    finally:
        legion.close()


@pytest.mark.slow
def test_node_joins_once_its_network_is_up(legion):
    legion.wire.places[1].busybox("ip", "link", "set", "wire", "down")
    node = legion.start(1, valor=30)
    legion.start(2, valor=20)
    legion.start(3, valor=10)
    legion.journal.wait(1, TAKEOVER)
    assert legion.lord() == 2
    place = legion.wire.places[1]
    place.busybox("ip", "link", "set", "wire", "up")
    place.busybox("ip", "route", "add", "224.0.0.0/4", "dev", "wire")
    node.wait_line("joined", 30)
    legion.journal.wait(2, 2 * TAKEOVER)
    assert legion.lord() == 1
    legion.journal.check()


@pytest.mark.slow
def test_node_whose_agent_keeps_dying_leaves_leadership_to_others(legion):
    for number in (1, 2, 3):
        legion.start(number, valor=40 - 10 * number)
    pid = legion.journal.wait(1)
    node = legion.nodes[1]
    for pause in (1, 2, 4):
        send(legion.agent_of(1), signal.SIGKILL)
        node.wait_line(rf"legion agent: .*killed by SIGKILL .*; retrying in {pause} s")
        wait_agent(legion, 1)
    wait_gone(pid)
    legion.journal.wait(2, 2 * TAKEOVER)
    legion.journal.check()


def wait_agent(legion, number):
    end = time.monotonic() + 20
    while True:
        try:
            return legion.agent_of(number)
        except AssertionError, FileNotFoundError, ProcessLookupError:
            assert time.monotonic() < end, "no agent again"
            legion.pass_time(0.05)


@pytest.mark.slow
def test_leadership_survives_a_lord_hook_longer_than_the_tolerance(legion):
    """uWSGI sends no announcements while a hook runs, and may lose leadership as a result."""
    go_on = f"{legion.masters.directory}/go-on"
    os.mkfifo(go_on)
    more = f"legion-lord = l exec:cat {go_on}"
    for number in (1, 2, 3):
        legion.start(number, valor=40 - 10 * number, more=more if number == 1 else "")
    legion.nodes[1].wait_line(BECAME_LORD)
    legion.pass_time(TOLERANCE + 2 * FREQ)
    assert not legion.journal.pids
    Path(go_on).write_text("")
    legion.journal.wait(1)
    assert legion.lord() == 1


# The same daemons with etcd election; only one configuration line differs.


@pytest.fixture
def servers(request, legion):
    """Start etcd on node 3, or on the nodes in the parameter."""
    found = start_etcd(legion, *getattr(request, "param", [3]))
    yield found
    for server in found.values():
        server.kill()


def begin_with_etcd(legion, servers, **options):
    urls = ",".join(server.url for server in servers.values())
    for number in (1, 2, 3):
        legion.start(number, valor=40 - 10 * number, etcd=urls, **options)
    legion.nodes[1].wait_line(BECAME_LORD, 60)
    # The first node to start may briefly have been the lord.
    end = time.monotonic() + 60
    while not set(legion.journal.pids[-1:]) & set(legion.nodes[1].family()):
        assert time.monotonic() < end, legion.journal.lines
        legion.pass_time(0.1)
    return legion.journal.pids[-1]


def token_of(pid):
    environ = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    (token,) = [each for each in environ if each.startswith(b"LOWSUPER_LEGION_TOKEN=")]
    return int(token.partition(b"=")[2])


@pytest.mark.slow
def test_etcd_token_increases_with_each_lord(legion, servers):
    first = begin_with_etcd(legion, servers)
    token, count = token_of(first), len(legion.journal.pids)
    assert legion.nodes[1].stop() == 0
    tokens = [token, token_of(legion.journal.wait(count + 1))]
    legion.nodes[legion.lord()].kill()  # node 2 may miss its turn on a busy host
    tokens.append(token_of(legion.journal.wait(count + 2, 3 * TAKEOVER)))
    assert 0 < tokens[0] < tokens[1] < tokens[2]
    legion.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("who", ["master", "agent"])
def test_stopped_etcd_lord_loses_its_daemon_in_time(legion, servers, who):
    pid = begin_with_etcd(legion, servers, words="")
    count = len(legion.journal.pids)
    stopped = legion.nodes[1].pid if who == "master" else legion.agent_of(1)
    with suspended(stopped):
        wait_gone(pid)
        legion.journal.wait(count + 1, 3 * TAKEOVER)
    legion.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("servers", [(1, 2, 3)], ids=["cluster"], indirect=True)
def test_isolated_etcd_lord_stops_its_daemon_before_another_starts(legion, servers):
    begin_with_etcd(legion, servers, words="")
    count = len(legion.journal.pids)
    legion.wire.isolate(1)
    legion.journal.wait(count + 1, 3 * TAKEOVER)
    # An etcd member is isolated too. Node 2 loses its head start if etcd is slow to recover.
    assert legion.lord() in (2, 3)
    legion.journal.check()


@pytest.mark.slow
def test_multicast_membership_follows_a_route_change(legion):
    place = legion.wire.places[1]
    place.busybox("ip", "route", "del", "224.0.0.0/4")
    place.busybox("ip", "route", "add", "224.0.0.0/4", "dev", "lo")
    legion.start(1, valor=30)
    legion.start(2, valor=20)
    legion.start(3, valor=10)
    legion.journal.wait(1)
    assert legion.lord() == 2
    place.busybox("ip", "route", "del", "224.0.0.0/4")
    place.busybox("ip", "route", "add", "224.0.0.0/4", "dev", "wire")
    legion.journal.wait(2)
    assert legion.lord() == 1
    legion.journal.check()


@pytest.mark.slow
def test_restarted_lord_does_not_wait_for_an_absent_node(legion):
    """The restarted node remembers the promises of its previous run."""
    for number in (1, 2, 3):
        legion.start(number, valor=40 - number, freq=3, tolerance=15)
    legion.journal.wait(1)
    assert legion.nodes[3].stop() == 0
    assert legion.nodes[1].stop() == 0
    legion.start(1, valor=39, freq=3, tolerance=15)
    legion.journal.wait(2, timeout=12)
    assert legion.lord() == 1
    legion.journal.check()
