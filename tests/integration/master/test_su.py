"""The stop signal passes su(1) and runuser(1), which kill their child after two seconds."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from lowsuper.core.base.signals import SIGTERM
from lowsuper.linux import proc
from lowsuper.process.su import find_bypass
from tests.support.masters import need, needs_root

pytestmark = needs_root

# It prints each signal, and needs longer to save its data than su would allow.
SERVER = """\
trap 'echo signalled; stopping=1' TERM HUP INT
echo serving
until [ "$stopping" ]; do sleep 0.05; done
for step in 1 2 3 4 5; do sleep 0.5; done
echo saved
"""
SU = "su -s /bin/sh root -c"


def stop_daemon(masters, lines):
    """Stop the daemon once it serves, and return what it has printed."""
    need(all(map(shutil.which, ("su", "runuser"))), "su and runuser")
    (masters.directory / "server").write_text(SERVER)
    master = masters.start(f"[lowsuper]\nedition = 2\n{lines}\nstop_timeout = 10m\n")
    master.wait_output("serving")
    assert master.stop() == 0
    master.wait_end_of_output()
    return [x for x in master.text.split() if x in ("signalled", "saved", "continued")]


@pytest.mark.slow
@pytest.mark.parametrize("domain", ["auto", "shim"])
@pytest.mark.parametrize(
    "keys",
    [
        f"command = {SU} 'exec sh server'",
        f"command = {SU} 'sh server; true'",
        f"command = {SU} 'exec sh server'\nstop_group = false\nstop_signal = HUP",
        "command = runuser -u root -- sh server",
        "command = runuser -u root -- sh -c 'sh server; true'",
        f"command = cd . && {SU} 'exec sh server'; echo contin''ued",
        f"command = {SU} 'sh server; true'; true\nnamespaces = pid\nns_init = false",
        f"command = bash -c \"{SU} 'exec sh server'; echo contin''ued\"; true\nstop_signal = INT",
    ],
)
def test_server_gets_one_signal_and_time_to_save(masters, domain, keys):
    lines = f"kill-domain = {domain}\n[daemon:db]\n{keys}"
    assert stop_daemon(masters, lines) == ["signalled", "saved"]


@pytest.mark.slow
def test_server_beside_su_does_not_wait_for_it(masters):
    helper = "trap '' TERM; touch helping; until [ -e done ]; do sleep 0.05; done"
    script = f'{SU} "{helper}" & until [ -e helping ]; do sleep 0.05; done'
    script += '; sh -c ". ./server; >done"; true'
    assert "saved" in stop_daemon(masters, f"[daemon:db]\ncommand = {script}")


def test_stop_of_an_ordinary_program_opens_no_file(monkeypatch):
    opened = []
    monkeypatch.setattr(proc, "read_file", lambda path: opened.append(path) or "")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        assert find_bypass(process.pid, SIGTERM) is None
    assert not opened
