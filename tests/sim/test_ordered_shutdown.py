"""The system's final stop, in which the DHCP clients outlast the other daemons."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lowsuper.core.base.signals import SIGINT
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import ControlCommand, SignalReceived
from lowsuper.core.report.log_events import DaemonStopping
from lowsuper.master.shutdown import OrderedShutdown
from tests.sim.host import Program, SimulatedHost
from tests.sim.scenario import Operator
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

CLIENT = daemon("client", pidfile="/client.pid")
DB = daemon("db", pidfile="/db.pid")
WEB = daemon("web", requires=("db",), stop_timeout=60 * SECOND)
TICK = SECOND // 10


class FinalStop:
    """A simulated master that has begun to shut down, with `client` to stop last."""

    def __init__(self, *daemons, **scripts):
        scripts |= {each.name: [Program()] for each in daemons if each.pidfile}
        self.world = SimulatedMaster(config(*daemons), 0, scripts, host=SimulatedHost(0))
        self.world.boot().run(10 * SECOND)
        loop = SimpleNamespace(now=self.world.now, set_timer=lambda _key, _at, call: call())
        self._shutdown = OrderedShutdown(loop, self.world.supervisor, "test", stop_last={"client"})

    def run(self, seconds):
        """Let time pass, and return the daemons that have been asked to stop so far."""
        for _ in range(seconds * SECOND // TICK):
            if self.world.run(TICK).code is None:
                self._shutdown.poll()
        return [each.name for each in self.world.logged(DaemonStopping)]


def test_client_outlasts_slow_and_smart_daemons():
    stop = FinalStop(DB, WEB, CLIENT, web=[Behaviour(stops_after=20 * SECOND)])
    assert stop.run(19) == ["web"]
    assert stop.run(10) == ["web", "db", "client"]
    assert stop.world.code == 0


def test_daemon_that_is_started_meanwhile_is_stopped_again():
    stop = FinalStop(DB, WEB, daemon("other"), web=[Behaviour(stops_after=5 * SECOND)])
    stop.run(2)
    stop.world.steer("start", ("other",))
    assert stop.run(10) == ["other", "web", "db", "other"]
    assert stop.world.code == 0


def test_client_stops_if_it_is_the_only_daemon():
    stop = FinalStop(CLIENT)
    assert stop.run(5) == ["client"]
    assert stop.world.code == 0


def test_waiting_client_does_not_delay_the_exit_at_the_deadline():
    stop = FinalStop(DB, WEB, CLIENT, web=[Behaviour(stops_after=50 * SECOND)])
    assert stop.run(10) == ["web"]
    stop.world.ask(ControlCommand("kill"))
    stop.run(1)
    assert stop.world.code == 0


@pytest.mark.parametrize("earlier_signals", [0, 1, 2])
@pytest.mark.parametrize(
    "event",
    [ControlCommand("kill"), SignalReceived(SIGINT, reason="kill", forced=True)],
    ids=["request", "signal from outside the jail"],
)
def test_kill_ends_a_hanging_smart_daemon_at_once(event, earlier_signals):
    """Unlike a second signal, `shutdown --kill` spares no smart daemon. See `rules/smart.txt`."""
    operator = Operator()
    operator.play(
        "boot master: unshare=fs,pid; db: pidfile=/db.pid --stop=never; worker: --stop=never"
    )
    for _ in range(earlier_signals):
        assert "kill db" not in operator.play("shutdown (1s)")
    operator.master.ask(event)
    operator.host.run(SECOND)
    assert [text for _, text in operator.seen][-2:] == ["kill db", "exit 0"]
