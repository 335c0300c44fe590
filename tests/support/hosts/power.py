"""An appliance in namespaces that a test can shut down."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from lowsuper.process import spawn
from tests.support.hosts.init_process import Console
from tests.support.hosts.machines import BARE, unique_instance_name
from tests.support.hosts.reboot import WITHOUT_REBOOT, report_reboots
from tests.support.masters import DEADLINE, children_of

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
            [*WITHOUT_REBOOT, sys.executable, str(BARE), str(files), "/etc/lowsuper/start"],
            env={
                **os.environ,
                "TEST_INIT": init,
                "TEST_CONSOLE": self.console.name,
                "UWSGI_INSTANCE": unique_instance_name(),
            },
            stdin=subprocess.DEVNULL,
            preexec_fn=report_reboots,  # noqa: PLW1509  # it takes no lock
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
        """Wait for init to exit; return REBOOTED, or STOPPED for a halt or poweroff."""
        return -self._process.wait(DEADLINE) % 256

    def close(self):
        self._process.kill()
        self._process.wait()
        self.console.close()
