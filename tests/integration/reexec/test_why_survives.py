"""A re-exec changes nothing that `why` says about a failed deployment."""

import pytest

from tests.support.live.deployments import apply_badly, connect
from tests.support.masters import DEADLINE

WEB = "[lowsuper]\nedition = 2\n[daemon:web]\nmin_uptime = 0.3s\n{}command = {}\n"
CLOCKS = ("monotonic", "time", "history")


@pytest.mark.parametrize("log", ["", "log = {T}/web.log\n"], ids=["buffer", "file"])
def test_reverted_release_is_explained_as_before(masters, log):
    masters.start(WEB.format(log, "seq 100; exec sleep 1000"))
    with connect(masters) as client:
        client.start("web", timeout=DEADLINE)
        apply_badly(client, masters, WEB.format(log, "echo no such column; exit 3"))
        client.start("web", timeout=DEADLINE)
        before = client.request("why", name="web")
        client.reexec()
        after = client.request("why", name="web")
    assert any("no such column" in line for line in after["lines"])
    assert after | dict.fromkeys(CLOCKS) == before | dict.fromkeys(CLOCKS)
