"""A re-exec changes nothing that `why` says about a failed deployment."""

import pytest

from lowsuper import ClientError
from tests.support.live.deployments import connect
from tests.support.masters import DEADLINE
from tests.support.polling import wait_until

WEB = "[lowsuper]\nedition = 2\n[daemon:web]\n{}{}"
GOOD = "command = seq 100; exec sleep 1000\nmin_uptime = 0.3s\n"
BAD = """command = echo no such column; until test -e {T}/exit; do sleep 0.02; done; exit 3
min_uptime = 1h
"""
CLOCKS = ("monotonic", "time", "history")


def wait_logged(client, end, count=1):
    """Wait until this many lines of the log have this end."""

    def count_lines():
        lines = client.request("logs", name="web", lines=1000)["lines"]
        return sum(line.endswith(end) for line in lines)

    wait_until(lambda: count_lines() == count)


@pytest.mark.parametrize("log", ["", "log = {T}/web.log\n"], ids=["buffer", "file"])
def test_reverted_release_is_explained_as_before(masters, tmp_path, log):
    masters.start(WEB.format(log, GOOD))
    with connect(masters) as client:
        client.start("web", timeout=DEADLINE)
        wait_logged(client, "100")
        masters.write(WEB.format(log, BAD))
        response = client.apply(wait=False, timeout=DEADLINE)
        # The master marks the failure by the last bytes of the buffer, which must not be repeated.
        wait_logged(client, "no such column")
        (tmp_path / "exit").touch()
        with pytest.raises(ClientError) as error:
            client.await_up(response)
        assert error.value.code == "failed"
        client.start("web", timeout=DEADLINE)
        wait_logged(client, "100", count=2)
        before = client.request("why", name="web")
        client.reexec()
        after = client.request("why", name="web")
    assert any("no such column" in line for line in after["lines"])
    assert after | dict.fromkeys(CLOCKS) == before | dict.fromkeys(CLOCKS)
