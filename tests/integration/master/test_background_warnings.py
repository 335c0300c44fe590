"""What the caller of `run -d` must learn, although the master logs to a file."""

from __future__ import annotations

import pytest

from tests.support.masters import RUNTIME

pytestmark = pytest.mark.slow

HEAD = "[lowsuper]\nedition = 2\n[daemon:db]\n"
USES_RUN_DIR = f"{HEAD}type = oneshot\ncommand = echo data in %(run-dir).\n"


def run_in_background(masters, *arguments, **keywords):
    """Run a master until its oneshots are done; return the output of the command, and the log."""
    log = masters.directory / "log"
    caller = masters.launch("run", "-d", str(log), "--exit-when-done", *arguments, **keywords)
    assert caller.wait() == 0
    caller.wait_end_of_output()
    caller.wait_family_gone()
    return caller.text, log.read_text()


def test_default_run_directory_stays_and_causes_a_warning(masters):
    output, log = run_in_background(masters, str(masters.write(USES_RUN_DIR)))
    assert "warning: %(run-dir)" in output
    assert output.count("lowsuper:") == 1
    assert "data in /tmp." in log
    assert log.count("%(run-dir)") == 1


def test_chosen_run_directory_is_silent(masters):
    path = masters.write(USES_RUN_DIR)
    output, _ = run_in_background(masters, "--set-placeholder", "run-dir=/tmp", str(path))
    assert output == ""


def test_missing_control_socket_is_only_logged(masters):
    path = masters.write(f"{HEAD}type = oneshot\ncommand = true")
    output, log = run_in_background(masters, str(path), env={RUNTIME: f"{path}/run"})
    assert output == ""
    assert RUNTIME in log
