"""Test lowsuper-init with `lowsuper boot` in a PID namespace, from boot to shutdown."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.support.hosts.power import CONFIG, Appliance
from tests.support.hosts.reboot import REBOOTED, STOPPED
from tests.support.masters import PROGRAM, needs_root

pytestmark = needs_root

# The smart daemon prints "there" once it has set its trap, before or after the master's lines.
READY = r"(?sm)\A(?=.*^there\b).*smart: started, pid (\d+).*ready: 2 daemons up"


@pytest.fixture
def appliance(tmp_path):
    found = Appliance(tmp_path, CONFIG)
    yield found
    found.close()


@pytest.mark.parametrize(("verb", "end"), [("poweroff", STOPPED), ("reboot", REBOOTED)])
def test_power_command_waits_for_all_daemons(appliance, verb, end):
    appliance.expect(READY)
    appliance.run(verb)
    appliance.expect(f"lowsuper-init: {verb}: stopping all daemons")
    appliance.expect("smart: pid .* exited with 7")
    appliance.expect(rf"shutdown \(lowsuper-init: {verb}\)")
    appliance.expect("shutdown complete")
    assert appliance.wait() == end


@pytest.mark.slow
def test_restarted_master_adopts_smart_daemon_and_gets_its_exit_status(appliance):
    pid = appliance.expect(READY)[1]
    _, text = appliance.run("instances", "--json")
    master = re.search(r'"pid": ?(\d+)', text)[1]
    appliance.run("run", "--", "kill", "-KILL", master)
    found = appliance.expect(r"smart: adopted, running for .*, pid (\d+)")
    assert found[1] == pid
    appliance.expect("ready: 2 daemons up")
    appliance.run("run", "--", "kill", "-TERM", pid.decode())
    # On a busy machine, the status may be logged after the restart.
    appliance.expect(rf"smart: .*pid {pid.decode()} exited with 7")
    appliance.run("poweroff")
    assert appliance.wait() == STOPPED


def test_subcommand_has_no_effect_under_another_init():
    done = subprocess.run([*PROGRAM, "poweroff"], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert re.search(r"PID 1 is \S+, not lowsuper-init; use the system's poweroff", done.stderr)
