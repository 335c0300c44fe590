"""`status` and `why` for a program that drops root by itself."""

import json
import os
import signal

import pytest

from tests.support.live.smart_daemons import PYTHON
from tests.support.masters import NOBODY, needs_root
from tests.support.shell import Shell

DROPPER = f"""\
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print("privileged", flush=True)
signal.sigwait([signal.SIGUSR1])
os.setgid({NOBODY})
os.setuid({NOBODY})
print("dropped", flush=True)
signal.pause()
"""


@needs_root
@pytest.mark.parametrize("options", ["", "kill-domain = shim\n"])
def test_present_user_is_shown(masters, options):
    (masters.directory / "drop.py").write_text(DROPPER)
    master = masters.begin(f"{options}[daemon:a]\ncommand = {PYTHON} -S {{T}}/drop.py\n")
    shell = Shell(masters.runtime)
    master.wait_output("^privileged")
    (before,) = json.loads(shell.pipe("wait", "--json", "a").stdout)["daemons"]
    os.kill(before["pid"], signal.SIGUSR1)  # no event tells the master of the change
    master.wait_output("^dropped")
    (after,) = json.loads(shell.pipe("status", "--json").stdout)["daemons"]
    assert (before["current_uid"], after["current_uid"], after["uid"]) == (0, NOBODY, 0)
    assert f"uid {NOBODY}, gid {NOBODY}" in shell.pipe("why", "a").stdout
