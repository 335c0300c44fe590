"""`--no-block` returns while the operation is still held up, and the operation then finishes."""

import pytest

from tests.support.live.deployments import run
from tests.support.masters import wait_file

GATE = "sh -c 'touch began; until test -e go; do sleep 0.05; done; touch ended{}'"
WEB = f"""[lowsuper]
edition = 2
[daemon:web]
command = sleep 1000
min_uptime = 0
reload_command = {GATE.format("")}
stop_command = {GATE.format("; kill $MAINPID")}
"""


@pytest.mark.parametrize("words", ["reload web", "restart web", "stop web", "shutdown"])
def test_command_returns_before_its_operation_ends(masters, words):
    master = masters.start(WEB)
    assert run(masters, *words.split(), "--no-block")[0] == 0
    wait_file(masters.directory / "began")
    (masters.directory / "go").touch()
    wait_file(masters.directory / "ended")
    if words == "shutdown":  # a kill after its guard has left would leak an empty cgroup
        assert master.wait() == 0


def test_reexec_returns_while_a_reload_command_delays_it(masters):
    master = masters.start(WEB)
    assert run(masters, "reload", "web", "--no-block")[0] == 0
    wait_file(masters.directory / "began")
    assert run(masters, "reexec", "--no-block")[0] == 0
    (masters.directory / "go").touch()
    master.wait_line("reexec: now running")


@pytest.mark.parametrize("verb", ["apply", "reload"])
def test_change_behind_a_slow_one_is_queued_and_then_made(masters, verb):
    masters.start(WEB.replace("stop_command", "post_stop").replace("; kill $MAINPID", ""))
    assert run(masters, "reload", "--no-block")[0] == 0
    wait_file(masters.directory / "began")
    masters.write(f"{WEB}[daemon:new]\ntype = oneshot\ncommand = touch added\n")
    assert run(masters, verb, "--no-block")[0] == 0
    (masters.directory / "go").touch()
    wait_file(masters.directory / "added")


@pytest.mark.parametrize("verb", ["apply", "reload"])
def test_queued_change_fails_for_an_invalid_file(masters, verb):
    masters.start(WEB.replace("stop_command", "post_stop").replace("; kill $MAINPID", ""))
    assert run(masters, "reload", "--no-block")[0] == 0
    wait_file(masters.directory / "began")
    masters.write(f"{WEB}min_uptme = 1\n")
    result = run(masters, verb, "--no-block")
    (masters.directory / "go").touch()
    assert result[0] == 1
    assert "min_uptme" in str(result)
