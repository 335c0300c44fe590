"""Unlike a second signal, `shutdown --kill` spares no smart daemon. See also `rules/smart.txt`."""

from __future__ import annotations

import pytest

from lowsuper.core.base.signals import SIGINT
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import ControlCommand, SignalReceived
from tests.sim.scenario import Operator


@pytest.mark.parametrize("earlier_signals", [0, 1, 2])
@pytest.mark.parametrize(
    "event",
    [ControlCommand("kill"), SignalReceived(SIGINT, reason="kill", forced=True)],
    ids=["request", "signal from outside the jail"],
)
def test_kill_ends_a_hanging_smart_daemon_at_once(event, earlier_signals):
    operator = Operator()
    operator.play(
        "boot master: unshare=fs,pid; db: pidfile=/db.pid --stop=never; worker: --stop=never"
    )
    for _ in range(earlier_signals):
        assert "kill db" not in operator.play("shutdown (1s)")
    operator.master.ask(event)
    operator.host.run(SECOND)
    assert [text for _, text in operator.seen][-2:] == ["kill db", "exit 0"]
