"""What a daemon inherits from the master does not defeat its settings."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.masters import DEADLINE, PROGRAM, needs_root

pytestmark = needs_root


def run_oneshot(masters, options: str, keys: str, *wrapper: str) -> str:
    """Run a master with one daemon, and return all output."""
    file = masters.write(f"[lowsuper]\n{options}\n[daemon:d]\ntype = oneshot\n{keys}\n")
    command = [*wrapper, *PROGRAM, "run", str(file), "--", "true"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE, check=False)
    return result.stdout + result.stderr


@pytest.mark.parametrize("is_option", [False, True])
def test_change_of_user_drops_capabilities_despite_securebits(open_masters, is_option):
    user = "uid = 4321\ngid = 4321\n"
    output = run_oneshot(
        open_masters,
        user if is_option else "",
        f"{'' if is_option else user}command = grep CapEff /proc/self/status",
        *("setpriv", "--securebits=+no_setuid_fixup", "--inh-caps=+kill", "--ambient-caps=+kill"),
    )
    assert "0" * 16 in output


def test_working_directory_does_not_bypass_a_mount(masters):
    app = masters.directory / "app"
    app.mkdir()
    master = masters.start(
        f"[lowsuper]\nchdir = {app}\n[daemon:d]\nmounts = {app}:{app}:ro\n"
        "command = sh -c 'touch x; echo in $(pwd); exec sleep 600'\n"
    )
    assert master.wait_output("in (/.*)$")[1] == str(app)
    assert not (app / "x").exists()
