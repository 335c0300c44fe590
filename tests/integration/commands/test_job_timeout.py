"""A new `start_timeout` for a job that is running."""

import json
from pathlib import Path

from tests.support.shell import Shell

JOBS = """\
[daemon:hung]
command = sleep 1000
every = 1h
[daemon:idle]
command = sleep 1000
every = 1h
"""


def test_apply_names_the_command_that_ends_the_run(masters):
    master = masters.begin(JOBS)
    master.wait_event("DaemonStarted", name="hung")
    shell = Shell(masters.runtime)
    assert shell.pipe("stop", "idle").returncode == 0
    file = Path(json.loads(shell.pipe("status", "--json").stdout)["instance"]["files"][0])
    file.write_text(file.read_text().replace("every", "start_timeout = 100ms\nevery"))
    done = shell.pipe("apply")
    assert done.returncode == 0
    (notice,) = done.stderr.splitlines()
    assert "lowsuper restart hung" in notice
    assert shell.pipe("restart", "--no-block", "hung").returncode == 0
    master.wait_event("StartTimedOut", name="hung")
