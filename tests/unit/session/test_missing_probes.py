"""When a run gives up on a ready probe whose program is missing."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up
from lowsuper.probes.missing import MissingProbes
from lowsuper.probes.runner import MissingProgram
from tests.support.pure.config_world import load_text

DB = "[daemon:db]\ncommand = db\nready = exec:check\n"
LIMITED = f"{DB}start_timeout = 5s\n"
TASK = "[daemon:task]\ncommand = make\ntype = oneshot\n"
RUNNING = {"task": Up(1, 0, 1, 77, ready=False)}


def expires(probes, text, second, states=None, unready=("db",)):
    """Report that an attempt which began at this second has just failed."""
    missing = {"db": MissingProgram("no such file", 0, second * SECOND)}
    now = second * SECOND + 1
    return probes.find_expired(missing, load_text(text), states or {}, unready, now) == ["db"]


def test_each_daemon_is_reported_once():
    probes = MissingProbes()
    missing = {"db": MissingProgram("no such file", 0, 0)}
    [message] = probes.take_messages(missing)
    assert "no such file" in message
    assert not probes.take_messages(missing)
    assert len(probes.take_messages(missing | {"web": missing["db"]})) == 1


@pytest.mark.parametrize(("text", "is_limited"), [(LIMITED, True), (DB, False)])
def test_only_start_timeout_ends_the_wait(text, is_limited):
    probes = MissingProbes()
    results = [expires(probes, text, second) for second in (1, 4, 6, 1000)]
    assert results == [False, False, is_limited, is_limited]


def test_probe_is_tried_again_after_a_oneshot_has_ended():
    probes = MissingProbes()
    assert not expires(probes, LIMITED + TASK, 1)
    assert not expires(probes, LIMITED + TASK, 10, RUNNING)
    assert not expires(probes, LIMITED + TASK, 11)  # this attempt may have begun before the end
    assert expires(probes, LIMITED + TASK, 12)


@pytest.mark.parametrize(
    ("keys", "states", "unready", "is_awaited"),
    [
        ("requires = web", {}, ("db", "web", "task"), True),
        ("requires = db", {}, ("db", "task"), False),
        ("after = proxy", {}, ("db", "proxy", "task"), False),
        ("start = manual", {}, ("db",), False),
        ("start = manual", RUNNING, ("db",), True),
        ("every = 1s", RUNNING, ("db",), False),
    ],
)
def test_oneshot_is_awaited_only_if_it_can_build_the_probe(keys, states, unready, is_awaited):
    others = "[daemon:web]\ncommand = web\n[daemon:proxy]\ncommand = proxy\nwants = db\n"
    text = f"{LIMITED}{TASK}{keys}\n{others}"
    probes = MissingProbes()
    results = [expires(probes, text, second, states, unready) for second in (1, 10)]
    assert results == [False, not is_awaited]
