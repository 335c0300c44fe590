"""A failed `apply` names `auto_revert` only where that key would have helped."""

from __future__ import annotations

import pytest

from tests.support.live.deployments import run

WEB = "[daemon:web]\ncommand = {}\nready = fd:4\nmin_uptime = 0.1s\n{}\n"


@pytest.mark.parametrize(
    ("keys", "is_named"), [("", True), ("stop_first = true", False), ("auto_revert = true", False)]
)
def test_failed_apply_names_the_key(masters, keys, is_named):
    masters.start(WEB.format("echo >&4; exec sleep 1000", keys))
    assert run(masters, "start", "web")[0] == 0
    masters.write(WEB.format("exit 1", keys))
    code, output = run(masters, "apply")
    assert code == 1
    assert ("auto_revert = true" in output) == is_named


@pytest.mark.timing
def test_start_that_hangs_names_the_key(masters):
    masters.start(WEB.format("echo >&4; exec sleep 1000", ""))
    assert run(masters, "start", "web")[0] == 0
    masters.write(WEB.format("sleep 1000", ""))
    assert "auto_revert = true" in run(masters, "apply", "--timeout", "3")[1]
