"""In a container, the engine's SIGTERM after a shutdown command is not a second request."""

from __future__ import annotations

import pytest

from lowsuper.core.base.signals import SIGINT, SIGQUIT, SIGTERM
from lowsuper.core.base.units import SECOND
from lowsuper.core.events import ControlCommand, FifoCommand, SignalReceived, SmartFateChanged
from tests.sim.scenario import Operator

REQUESTS = {
    "TERM": SignalReceived(SIGTERM),
    "INT": SignalReceived(SIGINT),
    "QUIT": SignalReceived(SIGQUIT),
    "shutdown": ControlCommand("shutdown"),
    "kill": ControlCommand("kill"),
    "q": FifoCommand("q"),
    "Q": FifoCommand("Q"),
}


def check_that_only_the_last_request_kills(requests, *, options="", ends_container=True):
    operator = Operator()
    operator.play(f"boot {options}worker: --stop=never")
    if ends_container:
        operator.master.ask(SmartFateChanged("stop"))
    for name in requests.split():
        assert "kill worker" not in [text for _, text in operator.seen]
        operator.master.ask(REQUESTS[name])
        operator.host.run(SECOND)
    assert "kill worker" in [text for _, text in operator.seen]


@pytest.mark.parametrize("options", ["", "master: die-on-term=false; "])
@pytest.mark.parametrize("hook", ["shutdown", "q"])
@pytest.mark.parametrize("last", REQUESTS)
def test_one_sigterm_is_ignored_after_a_command(hook, last, options):
    check_that_only_the_last_request_kills(f"{hook} TERM {last}", options=options)


@pytest.mark.parametrize("last", [name for name in REQUESTS if name != "TERM"])
def test_any_other_request_kills(last):
    check_that_only_the_last_request_kills(f"shutdown {last}")


@pytest.mark.parametrize("requests", ["TERM TERM", "INT TERM", "TERM shutdown"])
def test_sigterm_counts_unless_a_command_came_first(requests):
    check_that_only_the_last_request_kills(requests)


def test_sigterm_kills_outside_a_container():
    check_that_only_the_last_request_kills("shutdown TERM", ends_container=False)


def test_sigterm_kills_in_a_jail():
    check_that_only_the_last_request_kills("shutdown TERM", options="master: unshare=fs,pid; ")
