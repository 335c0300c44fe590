"""A re-exec changes nothing that `why` says about a failed deployment."""

import pytest

from tests.support.live.deployments import apply_badly, connect
from tests.support.masters import DEADLINE
from tests.support.polling import wait_until

WEB = "[lowsuper]\nedition = 2\n[daemon:web]\n{}{}"
GOOD = "command = seq 100; exec sleep 1000\nmin_uptime = 0.3s\n"
BAD = "command = echo no such column; exit 3\nmin_uptime = 1h\n"  # however slowly it exits
CLOCKS = ("monotonic", "time", "history")


def wait_logged(client, runs):
    """Wait until the log has all output of this many runs of the good release."""

    def count_runs():
        lines = client.request("logs", name="web", lines=1000)["lines"]
        return sum(line.split()[-1] == "100" for line in lines)

    wait_until(lambda: count_runs() == runs)


@pytest.mark.parametrize("log", ["", "log = {T}/web.log\n"], ids=["buffer", "file"])
def test_reverted_release_is_explained_as_before(masters, log):
    masters.start(WEB.format(log, GOOD))
    with connect(masters) as client:
        client.start("web", timeout=DEADLINE)
        wait_logged(client, runs=1)
        apply_badly(client, masters, WEB.format(log, BAD))
        client.start("web", timeout=DEADLINE)
        wait_logged(client, runs=2)
        before = client.request("why", name="web")
        client.reexec()
        after = client.request("why", name="web")
    assert any("no such column" in line for line in after["lines"])
    assert after | dict.fromkeys(CLOCKS) == before | dict.fromkeys(CLOCKS)
