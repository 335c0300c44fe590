"""Test lowsuper-init with `lowsuper boot` in a PID namespace, from boot to shutdown."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from lowsuper.process import spawn
from tests.support.init_process import Console
from tests.support.machines import BARE, unique_instance_name
from tests.support.masters import DEADLINE, children_of, needs_root

pytestmark = needs_root
LAUNCHER = f"""#!{sys.executable}
import sys
sys.path[:] = {sys.path!r}
from lowsuper.cli import main
sys.exit(main())
"""
CONFIG = r"""
[daemon:plain]
command = sleep 1000
[daemon:smart]
command = sh -c "trap 'exit 7' TERM; echo there; while :; do sleep 0.1; done"
pidfile = /run/smart.pid
daemonize = true
"""


class Appliance:
    """A machine and its console output."""

    def __init__(self, files, text):
        (files / "etc" / "lowsuper").mkdir(parents=True)
        (files / "etc" / "lowsuper" / "init.ini").write_text(text)
        launcher = files / "etc" / "lowsuper" / "start"
        launcher.write_text(LAUNCHER)
        launcher.chmod(0o755)
        self.console = Console()
        init = str(Path(spawn.HELPER).with_name("lowsuper-init"))
        self._process = subprocess.Popen(
            [sys.executable, str(BARE), str(files), "/etc/lowsuper/start"],
            env={
                **os.environ,
                "TEST_INIT": init,
                "TEST_CONSOLE": self.console.name,
                "UWSGI_INSTANCE": unique_instance_name(),
            },
            stdin=subprocess.DEVNULL,
        )

    def expect(self, pattern):
        return self.console.expect(pattern)

    def run(self, *words):
        """Run lowsuper in the namespace; return its exit status and output."""
        (first,) = children_of(self._process.pid)
        command = ("nsenter", f"--target={first}", "--all", "/etc/lowsuper/start", *words)
        done = subprocess.run(
            command, check=False, capture_output=True, text=True, timeout=DEADLINE
        )
        return done.returncode, done.stdout + done.stderr

    def wait(self):
        """Return the signal caused by reboot(2): SIGHUP for a reboot, otherwise SIGINT."""
        return signal.Signals(256 - self._process.wait(DEADLINE))

    def close(self):
        self._process.kill()
        self._process.wait()
        self.console.close()


@pytest.fixture
def appliance(tmp_path):
    found = Appliance(tmp_path, CONFIG)
    yield found
    found.close()


@pytest.mark.parametrize(("verb", "end"), [("poweroff", signal.SIGINT), ("reboot", signal.SIGHUP)])
def test_power_command_waits_for_all_daemons(appliance, verb, end):
    appliance.expect("ready: 2 daemons up")
    appliance.run(verb)
    appliance.expect(f"lowsuper-init: {verb}: stopping all daemons")
    appliance.expect("smart: pid .* exited with 7")
    appliance.expect(rf"shutdown \(lowsuper-init: {verb}\)")
    appliance.expect("shutdown complete")
    assert appliance.wait() == end


def test_restarted_master_adopts_smart_daemon_and_gets_its_exit_status(appliance):
    pid = appliance.expect(r"smart: started, pid (\d+)")[1]
    appliance.expect("ready: 2 daemons up")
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
    assert appliance.wait() == signal.SIGINT


def test_subcommand_has_no_effect_under_another_init():
    done = subprocess.run(
        [sys.executable, "-m", "lowsuper", "poweroff"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert re.search(r"PID 1 is \S+, not lowsuper-init; use the system's poweroff", done.stderr)
