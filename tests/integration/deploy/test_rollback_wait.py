"""The `--timeout` of a rollback says for how long a migration may run."""

from __future__ import annotations

import pytest

from tests.support.live.deployments import connect, run
from tests.support.masters import DEADLINE
from tests.support.polling import wait_until

# The first attempt fails at once, as after a deadlock. The retry outlasts the default limit.
MIGRATION = """
test -e failed || { touch failed; exit 1; }
touch begun; sleep 12; touch finished
"""
CONFIG = "[lowsuper]\nedition = 2\n[daemon:migrate]\ntype = oneshot\ncommand = {}\n"


@pytest.mark.slow
def test_rollback_with_a_long_timeout_waits_for_a_long_retry(masters):
    (masters.directory / "migration").write_text(MIGRATION)
    masters.start(CONFIG.format("true"))
    with connect(masters) as client:
        client.start("migrate", timeout=DEADLINE)
    masters.write(CONFIG.format("sh migration"))
    run(masters, "apply", "--no-block")
    wait_until((masters.directory / "begun").exists, "the retry has not begun")
    masters.write(CONFIG.format("true"))
    with connect(masters) as client:
        client.apply(wait=True, timeout=600)
    assert (masters.directory / "finished").exists()
