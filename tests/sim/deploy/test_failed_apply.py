"""The oneshots for which the client of a failed `apply` waits."""

from __future__ import annotations

import pytest

from lowsuper.client.deployment import _Aftermath
from lowsuper.client.oneshots import Oneshots
from tests.sim.scenario import Control, Operator

ONESHOTS = "migrate: type=oneshot; warm: type=oneshot; assets: type=oneshot"
SLOW = "migrate: --exit=100; warm: --exit=100"


@pytest.mark.parametrize(
    ("change", "failed", "awaited"),
    [
        ("assets: --crash; worker: v2", "assets", ["migrate", "warm"]),
        ("assets: --crash=40; worker: v2", "assets", ["migrate", "warm"]),
        ("assets: v2; worker: --crash", "worker", ["migrate", "warm"]),
        ("assets: v2; worker: --crash auto_revert=false", "worker", ["migrate"]),
        ("assets: --crash; worker: v2; web: stop_first=true", "assets", ["migrate"]),
    ],
    ids=["failed oneshot", "running retry", "reverted daemon", "failed daemon", "stopped first"],
)
def test_first_attempts_are_awaited_unless_they_prolong_an_outage(change, failed, awaited):
    operator = Operator()
    operator.play(f"boot {ONESHOTS}; web: requires=migrate; worker:")
    operator.play(f"apply {SLOW}; web: v2; {change}")
    daemons = Control(operator.master.supervisor).status()
    runs = dict.fromkeys(daemons, 1)
    aftermath = _Aftermath({}, runs, failed, Oneshots({"runs": runs}))
    assert aftermath._list_awaited(daemons, aftermath._sort(daemons)) == awaited
