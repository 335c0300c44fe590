"""The `lowsuper` command works with standard streams that are closed or full."""

from __future__ import annotations

import subprocess
import sys

import pytest

COMMAND = "from lowsuper.cli import main_and_exit; main_and_exit()"


def run(directory, arguments, script=COMMAND):
    """Run a script with arguments that may include redirections."""
    line = f'exec "$0" -c "$1" {arguments}'
    command = ["sh", "-c", line, sys.executable, script]
    return subprocess.run(command, cwd=directory, capture_output=True, check=False, timeout=60)


def test_closed_descriptors_stay_filled_for_the_next_program(tmp_path):
    script = (
        "import os; from lowsuper.cli import main; main(['--version']); "
        "os.execlp('sh', 'sh', '-c', 'cd /proc/$$/fd && test -e 0 -a -e 1 -a -e 2')"
    )
    assert run(tmp_path, "<&- >&- 2>&-", script).returncode == 0


@pytest.mark.parametrize(("arguments", "status"), [("convert 2>&-", 2), ("run --help >&-", 0)])
def test_closed_stream_does_not_change_the_status(tmp_path, arguments, status):
    assert run(tmp_path, arguments).returncode == status


@pytest.mark.parametrize("subcommand", ["run", "doctor"])
def test_full_standard_error_does_not_change_the_status(tmp_path, subcommand):
    assert run(tmp_path, f"{subcommand} missing.ini 2>/dev/full").returncode == 78


def test_interrupt_prints_no_traceback(tmp_path):
    script = (
        "import signal, lowsuper.check.command as check; "
        f"check.main = lambda args: signal.default_int_handler(2, None); {COMMAND}"
    )
    done = run(tmp_path, "check", script)
    assert (done.returncode, done.stderr) == (130, b"")
