"""Legions of real masters run one daemon at a time despite node, process and network faults."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.effort import slow_except
from tests.support.events import BECAME_LORD, exited
from tests.support.legion.legions import DAEMON, FREQ, TOLERANCE, freeze, thaw
from tests.support.live.tracing import suspended
from tests.support.masters import (
    PROGRAM,
    RUNTIME,
    children_of,
    find_marked,
    name_of,
    needs_root,
    wait_gone,
    wait_text,
)
from tests.support.polling import attempts

pytestmark = needs_root

TAKEOVER = TOLERANCE + 4.0
"""Seconds in which another node takes over, on a busy machine."""


def begin(legion, **options):
    """Start three nodes, of which the first is the lord; return the pid of its daemon."""
    for number in legion.wire.places:
        legion.start(number, valor=40 - 10 * number, **options)
    pid = legion.journal.wait(1)
    legion.nodes[1].wait_started(DAEMON)
    return pid


def expect_takeover(legion, after, timeout=TAKEOVER):
    """Wait for the daemon to start on another node, and check that no instances overlapped."""
    legion.journal.wait(after + 1, timeout)
    legion.journal.check()


WAYS = {
    "multicast": {},
    "unicast": {"unicast": True},
    "multicast6": {"ipv6": True},
    "unicast6": {"unicast": True, "ipv6": True},
    "gcm": {"cipher": "aes-256-gcm"},
    "chacha": {"cipher": "chacha20-poly1305", "unicast": True},
    "blowfish": {"cipher": "bf-cbc"},
}


@pytest.mark.slow
@pytest.mark.parametrize("way", slow_except(WAYS, "multicast", "unicast6"))
@pytest.mark.timing
def test_takeover_is_immediate_when_the_lord_stops(legion, way):
    begin(legion, **WAYS[way])
    begun = time.monotonic()
    assert legion.nodes[1].stop() == 0
    legion.journal.wait(2)
    assert time.monotonic() - begun < FREQ, "before the next packet that is due anyway"
    assert legion.lord() == 2
    legion.journal.check()


def test_killed_lord_is_replaced(legion):
    pid = begin(legion)
    legion.nodes[1].kill()
    wait_gone(pid)
    expect_takeover(legion, 1)
    assert legion.lord() == 2


@pytest.mark.slow
def test_isolated_lord_stops_its_daemon_before_another_starts(legion):
    begin(legion)
    legion.wire.isolate(1)
    legion.nodes[1].wait_event(
        "LeadershipLost", legion="l", reason="too few nodes are reachable", count=1
    )
    expect_takeover(legion, 1)
    assert legion.lord() == 2
    legion.wire.heal()
    # The new node has the higher valor, so the current lord steps down gracefully.
    legion.nodes[2].wait_event(
        "LeadershipLost", count=1, reason=re.compile(".* has a higher valor")
    )
    expect_takeover(legion, 2)
    assert legion.lord() == 1


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["out", "in"])
def test_lord_in_an_asymmetric_partition(legion, direction):
    begin(legion)
    pairs = [(1, 2), (1, 3)]
    legion.wire.cut(*(pair if direction == "out" else pair[::-1] for pair in pairs))
    # A node that receives no packets still reports its peers as recently seen for a while.
    expect_takeover(legion, 1, 2 * TOLERANCE + 4.0)
    assert legion.lord() == 2


@pytest.mark.slow
def test_daemon_that_ignores_sigterm_is_killed_before_another_starts(legion):
    pid = begin(legion, words="")
    legion.wire.isolate(1)
    wait_gone(pid)
    expect_takeover(legion, 1)


KINDS = {
    "goes to the background": {"smart": True, "words": "end=TERM background"},
    "goes there and stays": {"smart": True, "words": "background"},
    "gets its pidfile from lowsuper": {"smart2": True},
    "is a child of a shell": {"before": "true && "},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", slow_except(KINDS, "goes there and stays", "is a child of a shell")
)
def test_every_daemon_type_stops_when_leadership_is_lost(legion, kind):
    """uWSGI signals only a process group, which these daemons do not lead.

    It never sends SIGKILL.
    """
    legion.masters.allow_survivors()
    pid = begin(legion, **KINDS[kind])
    legion.wire.isolate(1)
    wait_gone(pid)
    expect_takeover(legion, 1)


@pytest.mark.slow
@pytest.mark.parametrize("who", slow_except(["master", "agent", "both"], "master", "agent"))
def test_lord_that_is_stopped_loses_its_daemon_before_another_starts(legion, who):
    pid = begin(legion, words="")
    pids = {"master": [legion.nodes[1].pid], "agent": [legion.agent_of(1)]}
    pids["both"] = pids["agent"] + pids["master"]
    with contextlib.ExitStack() as stack:
        for each in pids[who]:
            stack.enter_context(suspended(each))
        expect_takeover(legion, 1, 2 * TOLERANCE + 4.0)
        assert not Path(f"/proc/{pid}/exe").exists() or pid not in find_marked(legion.nodes[1].mark)
        assert legion.lord() == 2
    legion.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["killed", "hung"])
def test_replacement_guard_enforces_the_deadline(legion, fault):
    pid = begin(legion, words="")
    node = legion.nodes[1]
    guard = node.guard()
    with suspended(guard):
        if fault == "killed":
            os.kill(guard, signal.SIGKILL)
        wait_gone(guard)
    end = time.monotonic() + 20
    while not [each for each in children_of(node.pid) if name_of(each) == "lowsuper-guard"]:
        assert time.monotonic() < end, "there is no other guard"
    assert "the lord" in run_cli(legion, "legion")  # responds once the other node is up to date
    freeze(node.pid)  # forces the guard to act
    wait_gone(pid)
    expect_takeover(legion, 1, 2 * TOLERANCE + 4.0)
    thaw(node.pid)


@pytest.mark.slow
def test_agent_that_is_killed_is_restarted(legion):
    begin(legion)
    agent = legion.agent_of(1)
    os.kill(agent, signal.SIGKILL)
    legion.nodes[1].wait_line("legion agent: .*killed by SIGKILL .*; retrying in 1 s")
    expect_takeover(legion, 1)


@pytest.mark.slow
def test_smart_daemon_does_not_survive_a_stop(legion):
    legion.masters.allow_survivors()
    pid = begin(legion, smart=True)
    assert legion.nodes[1].stop() == 0
    wait_gone(pid)
    expect_takeover(legion, 1)


@pytest.mark.slow
def test_smart_daemon_of_a_killed_lord_is_killed_in_time(legion):
    legion.masters.allow_survivors()
    pid = begin(legion, smart=True)
    legion.nodes[1].kill()
    wait_gone(pid)
    expect_takeover(legion, 1)


@pytest.mark.slow
def test_smart_daemon_is_stopped_when_its_node_restarts(legion):
    legion.masters.allow_survivors()
    pid = begin(legion, smart=True, tolerance=30)
    legion.nodes[1].kill()
    node = legion.start(1, valor=30, smart=True, tolerance=30)
    node.wait_event(
        "DaemonStopping", reason=re.compile(".*not the lord of legion l.*"), signal=signal.SIGTERM
    )
    wait_gone(pid)
    legion.journal.check()


@pytest.mark.slow
def test_reload_starts_the_daemon_again_on_the_lord_only(legion):
    begin(legion)
    for node in legion.nodes.values():
        node.signal(signal.SIGHUP)
        node.wait_event("ReloadCompleted")
    legion.journal.wait(2)
    assert legion.lord() == 1
    legion.journal.check()


@pytest.mark.slow
def test_reload_that_renames_the_daemon_runs_one_at_a_time(legion):
    """The daemon is named after its program and exits only on SIGKILL."""
    begin(legion, words="end=INT")
    text = legion.configure(1, valor=30, words="end=INT", before="env ")
    legion.masters.write(text, "node1.ini")
    legion.nodes[1].signal(signal.SIGHUP)
    legion.nodes[1].wait_event("ReloadCompleted")
    legion.journal.wait(2)
    assert legion.nodes[1].has_event("DaemonStarted", name="env")
    legion.journal.check()


@pytest.mark.slow
def test_reload_with_another_quorum_starts_a_new_agent(legion):
    begin(legion)
    before = legion.agent_of(1)
    legion.masters.write(legion.configure(1, valor=30, quorum=3), "node1.ini")
    legion.nodes[1].signal(signal.SIGHUP)
    legion.nodes[1].wait_event("LeadershipLost", reason="the legion configuration changed", count=1)
    legion.journal.wait(2, TAKEOVER)
    wait_gone(before)
    legion.journal.check()


@pytest.mark.slow
def test_without_quorum_both_parts_of_a_network_have_a_lord(legion):
    begin(legion, quorum=0)
    legion.wire.isolate(1)
    legion.nodes[2].wait_line(BECAME_LORD)
    legion.nodes[2].wait_event(
        "DaemonDied", name=DAEMON, status=exited(9)
    )  # `sole.py` detected a duplicate
    assert legion.journal.pids


def test_lord_hooks_run_first_and_a_failure_blocks_leadership(legion):
    hooks = "legion-lord = l exec:false\nlegion-death-on-lord-error = 60"
    for number in legion.wire.places:
        more = hooks if number == 1 else "legion-lord = l cmd:echo $LOWSUPER_LEGION is mine"
        legion.start(number, valor=40 - 10 * number, more=more)
    legion.nodes[1].wait_line("this node is suspended from the legion for 1 min")
    legion.nodes[2].wait_output("l is mine")
    legion.journal.wait(1, TAKEOVER)
    assert legion.lord() == 2
    legion.journal.check()


@pytest.mark.slow
def test_hook_that_hangs_does_not_cost_leadership(legion):
    more = "legion-lord = l exec:sleep 1000"
    for number in legion.wire.places:
        legion.start(number, valor=40 - 10 * number, more=more if number == 1 else "")
    legion.nodes[1].wait_line(BECAME_LORD)
    assert not legion.journal.pids
    assert legion.nodes[1].stop() == 0
    expect_takeover(legion, 0)


@pytest.mark.slow
def test_unlord_hook_runs_also_when_the_agent_was_killed(legion):
    """The hook releases the address; if the whole master is killed, a setup hook does so."""
    said = legion.masters.directory / "said"
    more = "\n".join(f"legion-{e} = l cmd:echo {e} >> {said}" for e in ("setup", "lord", "unlord"))
    for number in legion.wire.places:
        legion.start(number, valor=40 - 10 * number, more=more if number == 1 else "")
    legion.journal.wait(1)
    os.kill(legion.agent_of(1), signal.SIGKILL)
    wait_text(said, "^unlord$")
    assert said.read_text().split()[:3] == ["setup", "lord", "unlord"]
    legion.nodes[1].kill()
    legion.start(1, valor=30, more=more)
    wait_text(said, "^unlord\n(lord\n)?setup$")
    legion.journal.check()


def test_secret_is_never_exposed(legion):
    begin(legion)
    secret = b"that-is-long-enough"
    agent = legion.agent_of(1)
    for pid in (agent, legion.nodes[1].pid, legion.journal.pids[0]):
        for name in ("cmdline", "environ"):
            assert secret not in Path(f"/proc/{pid}/{name}").read_bytes()
    for node in legion.nodes.values():
        node.expect_silence(secret.decode())
    for verb in (["status", "--json"], ["legion", "--json"], ["why", DAEMON]):
        assert secret.decode() not in run_cli(legion, *verb)


def test_agent_has_no_privileges(legion):
    begin(legion)
    status = Path(f"/proc/{legion.agent_of(1)}/status").read_text()
    fields = dict(line.split(":\t", 1) for line in status.splitlines() if ":\t" in line)
    assert 0 not in map(int, fields["Uid"].split() + fields["Gid"].split())
    assert fields["Groups"].strip() == ""
    for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"):
        assert int(fields[name], 16) == 0
    assert fields["NoNewPrivs"] == "1"


def environment(legion):
    return {**os.environ, RUNTIME: str(legion.masters.runtime)}


def run_cli(legion, *words):
    return subprocess.run(
        [*PROGRAM, *words, "-n", "node1"],
        env=environment(legion),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=20,
        check=False,
    ).stdout


@pytest.mark.slow
def test_legion_is_shown(legion):
    begin(legion)
    assert run_cli(legion, "legion", "--is-lord", "l") == "l: lord\n"
    for _ in attempts("the third node does not vote", TAKEOVER):
        legion.pass_time(0.1)
        if "(votes: 3, 2 needed)" in (text := run_cli(legion, "legion")):
            break
    assert text.startswith("l: this node is the lord; its lease expires in "), text
    lines = text.splitlines()
    assert len(lines) == 5, text
    assert "this node" in lines[2], text
    legion.nodes[1].stop()
    legion.journal.wait(2)


@pytest.mark.slow
def test_legion_is_in_status_events_and_statistics(legion):
    sockets = f"{legion.masters.directory}/"
    more = f"stats = {sockets}stats\nstats-min = true\nmetrics = {sockets}metrics"
    legion.start(1, valor=10, more=more).wait_line("legion l: listening on")
    assert "legion l: no lord: " in run_cli(legion, "status")
    with subprocess.Popen(
        [*PROGRAM, "events", "--timeout", "60", "-n", "node1"],
        env=environment(legion),
        stdout=subprocess.PIPE,
        text=True,
    ) as events:
        events.stdout.readline()  # the subscription is now active
        legion.start(2, valor=20)
        legion.start(3, valor=30)
        assert next(line for line in events.stdout if "(valor 30) joined" in line)
        events.terminate()
    legion.journal.wait(1, TAKEOVER)
    lord = os.uname().nodename
    wait_reported(legion, f"legion l: {lord} is the lord (votes: 3, 2 needed)", "status")
    assert f"legion l (current lord: {lord})" in run_cli(legion, "why", DAEMON)
    (stats,) = json.loads(read_socket(f"{sockets}stats"))["legions"]
    assert sorted(each["valor"] for each in stats["members"]) == [20, 30]
    assert (stats["i_am_the_lord"], stats["lord_valor"], stats["quorum"]) == (0, 30, 2)
    page = read_socket(f"{sockets}metrics", b"GET / HTTP/1.0\r\n\r\n")
    assert 'lowsuper_legion_votes{legion="l"} 3\n' in page


def wait_reported(legion, text, *words):
    """Poll until the master reports the change, which it learns from the next packet."""
    end = time.monotonic() + 20
    while text not in (output := run_cli(legion, *words)):
        assert time.monotonic() < end, output


def read_socket(path, request=b""):
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        client.sendall(request)
        return b"".join(iter(lambda: client.recv(65536), b"")).decode()


@pytest.mark.slow
def test_why_explains_that_the_node_is_not_the_lord(legion):
    legion.start(1)
    assert "starts when this node becomes the lord of legion l" in run_cli(legion, "why", DAEMON)
    assert "this node is not the lord of legion l" in run_cli(legion, "start", DAEMON)
    assert not legion.journal.pids
