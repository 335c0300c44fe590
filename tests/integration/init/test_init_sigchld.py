"""lowsuper-init under a parent that ignores SIGCHLD."""

from __future__ import annotations

import subprocess
from pathlib import Path

from lowsuper.process.spawn import HELPER
from tests.support.masters import DEADLINE


def test_exit_status_is_passed_on():
    init = Path(HELPER).with_name("lowsuper-init")
    command = ["env", "--ignore-signal=CHLD", init, "--", "sh", "-c", "exit 7"]
    assert subprocess.run(command, timeout=DEADLINE, check=False).returncode == 7
