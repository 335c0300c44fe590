"""The fast exit of the `lowsuper` command loses no output and skips no exit handler."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.parametrize(
    "setup", ["print('text')", "import atexit; atexit.register(print, 'text')"]
)
def test_exit_keeps_the_status_and_pending_output(setup):
    script = f"{setup}; from lowsuper.cli import main_and_exit; main_and_exit()"
    done = subprocess.run([sys.executable, "-c", script], env={}, capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (2, b"text\n")
