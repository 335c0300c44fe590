"""Slow and blocked startup hooks do not keep `lowsuper boot` from reaching its fallback."""

from __future__ import annotations

import sys

import pytest

from lowsuper.init import channel
from tests.support.hosts.machines import Machine
from tests.support.masters import needs_root

pytestmark = needs_root

SSH = "[daemon:ssh]\ncommand = sleep 1000\n"
APP = "[daemon:app]\ncommand = sleep 1000\n"
COUNT = "exec-asap = echo >>/run/starts"
# Any hook outlasts this uptime, so that the tests need not wait for 30 seconds.
MASTER = """
import sys
from lowsuper.init import startup
from lowsuper.cli import main
startup.STABLE_UPTIME = 1
sys.exit(main(sys.argv[1:]))
"""


class RetryingMachine(Machine):
    """A machine whose master is started up to four times, as lowsuper-init would do."""

    program = ("sh", "-c", '"$@" || "$@" || "$@" || exec "$@"', "sh", sys.executable, "-c", MASTER)


@pytest.fixture
def start(tmp_path):
    machines = []
    (directory := tmp_path / "etc/lowsuper").mkdir(parents=True)

    def begin(text, fallback=SSH):
        (directory / "init.ini").write_text(text)
        if fallback:
            (directory / "fallback.ini").write_text(fallback)
        machines.append(RetryingMachine(tmp_path))
        return machines[-1]

    yield begin
    for machine in machines:
        machine.end()


@pytest.mark.slow
def test_slow_failure_counts_as_a_failed_start(start):
    machine = start(f"[lowsuper]\n{COUNT}\nexec-as-root = sleep 0.1; false\n{APP}")
    machine.wait_started("ssh")
    assert machine.run("cat", "/run/starts") == "\n" * 3
    assert "init.ini:3" in machine.run("cat", "/run/lowsuper/degraded")


@pytest.mark.parametrize("hook", ["exec-as-root = sleep 1000", "wait-for-file = /dev/absent"])
def test_blocked_hook_leads_to_the_fallback_without_retries(start, hook):
    machine = start(f"[lowsuper]\n{hook}\n{COUNT}\n[machine]\nhook_timeout = 2s\n{APP}")
    machine.wait_started("ssh")
    assert machine.run("sh", "-c", "cat /run/starts 2>/dev/null; :") in ("", "\n")
    assert "init.ini:2" in machine.run("cat", "/run/lowsuper/degraded")


@pytest.mark.slow
def test_hook_timeout_applies_to_each_hook_and_not_to_daemons(start):
    hooks = "exec-as-root = sleep 1\n" * 4
    slow = "[daemon:slow]\ncommand = sleep 4\ntype = oneshot\n"
    machine = start(f"[machine]\nhook_timeout = 3s\n[lowsuper]\n{hooks}{slow}{APP}after = slow\n")
    machine.wait_started("app")
    assert "degraded" not in machine.run("ls", "/run/lowsuper")


def test_slow_hook_without_a_fallback_causes_no_crash_loop(start):
    machine = start(f"[lowsuper]\nwait-for-file = /run/device\n{APP}", fallback="")
    assert machine.receive(channel.ALIVE) == (0, 0)
    machine.run("touch", "/run/device")
    machine.wait_started("app")
