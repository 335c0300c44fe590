"""When a master may become another program."""

from __future__ import annotations

import json

import pytest

from lowsuper.core.daemon import Awaiting, Backoff, Down, Looking, Starting, Stopping, Up
from lowsuper.core.events import Absent, Emptied, Exited, Unseen
from lowsuper.core.master import RELOADING, RUNNING, Master
from lowsuper.core.model import DaemonSpec
from lowsuper.core.reexec import catch_up, find_risk, find_unfinished
from lowsuper.core.serialize import to_plain, to_value
from lowsuper.core.units import SECOND
from lowsuper.core.values import Command, Origin, Readiness, Secret

PLAIN = DaemonSpec("web", Command("web", ("web",)), Origin("f", 1, "command", "web"))
SMART = PLAIN.replace(pidfile="/run/web.pid")
BY_PIPE = PLAIN.replace(ready=Readiness("fd", "3"))
CALM = Master(phase=RUNNING)


@pytest.mark.parametrize(
    ("spec", "state", "goes_over"),
    [
        (PLAIN, Down(), True),
        (PLAIN, Starting(1, 2, 3), True),
        (SMART, Starting(1, 2, 3), False),
        (PLAIN, Stopping(1, 2, 3, 4, 5, 6, "down"), True),
        (SMART, Stopping(1, 2, 3, 4, 5, 6, "down"), False),
        (SMART, Awaiting(1, 2, 3, 4, 5, 6), True),
        (SMART, Looking(1, 2), False),
        (SMART, Looking(1, 2, held=True), True),
        (SMART, Up(1, 2, 3, 4), True),
        (BY_PIPE, Up(1, 2, 3, 4, ready=False), True),
        (BY_PIPE, Up(1, 2, 3, 4), True),
        (PLAIN, Backoff(1, 2, 3), True),
    ],
)
def test_what_is_half_done_is_waited_for(spec, state, goes_over):
    found = find_unfinished(CALM, {"web": spec}, {"web": state})
    assert found == ("" if goes_over else "web is being started, or ends")


@pytest.mark.parametrize("state", [CALM.replace(phase=RELOADING), CALM.replace(loading=True)])
def test_master_that_is_at_something_goes_on_with_that_first(state):
    assert "reloading" in find_unfinished(state, {}, {})


def test_secret_of_a_legion_goes_over():
    (secret,) = to_value(json.loads(json.dumps(to_plain((Secret("caf\udce9"),)))), {})
    assert secret == Secret("caf\udce9")


@pytest.mark.parametrize(
    ("took", "watchdog", "is_risky"),
    [(1, 30, False), (15, 30, True), (40, 30, True), (40, 0, False)],
)
def test_watchdog_of_a_machine_does_not_expire_meanwhile(took, watchdog, is_risky):
    assert bool(find_risk(took * SECOND, watchdog * SECOND)) == is_risky


@pytest.mark.parametrize(
    ("state", "result", "left", "event"),
    [
        (Up(1, 2, 3, 4), Absent(1, "", True, False), True, Exited(1, 9, True)),
        (Up(1, 2, 3, 4), Unseen(1, ""), True, Exited(1, 9, False)),
        (Awaiting(1, 2, 3, 4, 5, 6, gone=True), Absent(1, "", False, False), False, Emptied(1)),
        (Looking(1, 2, held=True), Unseen(1, ""), False, Unseen(1, "")),
    ],
)
def test_smart_daemon_that_is_not_found_again(state, result, left, event):
    assert catch_up(state, result, 9, left=left) == event
