"""Legions that mix lowsuper and real uWSGI nodes.

An isolated uWSGI lord may take a minute to notice, so its daemon can overlap with the new lord's.
These tests show that a lowsuper node never causes an overlap.
"""

from __future__ import annotations

import signal

import pytest

from tests.support.effort import slow_except
from tests.support.legion.legions import TOLERANCE
from tests.support.masters import needs_root
from tests.support.polling import wait_until

pytestmark = needs_root

TAKEOVER = TOLERANCE + 8.0
"""Seconds: until a silent lord is given up, and what uWSGI needs for an election after that."""
MIXTURES = ["llu", "lul", "luu", "ull", "ulu", "uul"]


def start(legion, kinds, **options):
    """Start node 1, 2, ... with valor 30, 20, ...; each is `u`, uWSGI, or `l`, lowsuper."""
    for number, kind in enumerate(kinds, 1):
        begin = legion.start_uwsgi if kind == "u" else legion.start
        begin(number, valor=40 - 10 * number, **options)


@pytest.mark.slow
@pytest.mark.parametrize("cipher", ["aes-128-cbc", "aes-256-cbc"])
@pytest.mark.parametrize("kinds", ["lu", "ul"])
def test_two_nodes_elect_the_higher_valor(legion, kinds, cipher):
    start(legion, kinds, cipher=cipher)
    legion.journal.wait(1, 30)
    assert legion.lord() == 1
    legion.journal.check()


@pytest.mark.parametrize("kinds", slow_except(MIXTURES, "ulu", "lul"))
def test_takeover_when_the_lord_stops_gracefully(legion, kinds):
    start(legion, kinds)
    legion.journal.wait(1, 30)
    assert legion.lord() == 1
    if kinds[0] == "u":
        legion.nodes[1].signal(signal.SIGINT)  # SIGTERM reloads
        legion.nodes[1].wait()
    else:
        assert legion.nodes[1].stop() == 0
    legion.journal.wait(2, TAKEOVER)
    assert legion.lord() == 2
    legion.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("kinds", slow_except(MIXTURES, "luu", "ulu"))
def test_takeover_when_the_lord_is_killed(legion, kinds):
    start(legion, kinds)
    legion.journal.wait(1, 30)
    legion.nodes[1].kill()
    legion.journal.wait(2, TAKEOVER)
    legion.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("kinds", slow_except(["luu", "llu"], "luu"))
def test_lowsuper_lord_that_is_cut_off_stops_before_another_starts(legion, kinds):
    start(legion, kinds)
    legion.journal.wait(1, 30)
    legion.wire.isolate(1)
    legion.journal.wait(2, TAKEOVER)
    assert legion.lord() == 2
    legion.journal.check()


@pytest.mark.slow
def test_higher_valor_takes_over_from_a_lowsuper_lord_without_an_overlap(legion):
    legion.start(2, valor=20)
    legion.start(3, valor=10)
    legion.journal.wait(1, 30)
    legion.start_uwsgi(1, valor=30)
    legion.journal.wait(2, TAKEOVER)
    assert legion.lord() == 1
    legion.journal.check()


@pytest.mark.slow
@pytest.mark.parametrize("third", ["l", "u"])
def test_higher_valor_takes_over_from_a_uwsgi_lord_without_an_overlap(legion, third):
    """uWSGI starts a daemon as soon as it wins; lowsuper waits for the old instance to exit."""
    legion.start_uwsgi(2, valor=20)
    (legion.start if third == "l" else legion.start_uwsgi)(3, valor=10)
    legion.journal.wait(1, 30)
    legion.start(1, valor=30)
    legion.journal.wait(2, TAKEOVER)
    assert legion.lord() == 1
    legion.journal.check()


def test_node_that_a_uwsgi_does_not_reach_starts_nothing_without_a_quorum(legion):
    """An isolated uWSGI lord keeps running for up to a minute; lowsuper must not add a second."""
    start(legion, "ul")
    legion.journal.wait(1, 30)
    legion.wire.isolate(2)
    legion.nodes[2].wait_line(r"no quorum: 1 node, 2 needed", 30)
    legion.wire.heal()
    legion.nodes[2].wait_line("joined", 30)
    assert len(legion.journal.pids) == 1
    legion.journal.check()


@pytest.mark.slow
def test_lowsuper_arbiter_completes_the_quorum_of_uwsgi(legion):
    legion.start_uwsgi(1, valor=10)
    legion.start(2, valor=0)
    legion.journal.wait(1, 30)
    assert legion.lord() == 1


def test_uwsgi_arbiter_completes_the_quorum_of_lowsuper(legion):
    legion.start(1, valor=10)
    legion.start_uwsgi(2, valor=0)
    legion.journal.wait(1, 30)
    assert legion.lord() == 1


@pytest.mark.slow
def test_hooks_match_those_of_uwsgi(legion):
    hooks = "\n".join(
        f"legion-{event} = l log:HOOK {event}"
        for event in ("setup", "join", "lord", "unlord", "node-joined", "node-left", "death")
    )
    one = legion.start(1, valor=30, more=hooks)
    two = legion.start_uwsgi(2, valor=20, more=hooks)
    legion.journal.wait(1, 30)
    one.wait_all("HOOK setup", "HOOK join", "HOOK lord", "HOOK node-joined")
    for event in ("setup", "join", "node-joined"):
        wait_until(lambda event=event: two.has_line(f"HOOK {event}"), event, master=two)
    assert one.stop() == 0
    for event in ("HOOK unlord", "HOOK death"):
        assert one.has_line(event), one.text
