"""The commands in the tutorial work and print the output that it shows."""

from __future__ import annotations

import pytest

from tests.support.guides import IsolatedShell
from tests.support.masters import need, needs_root


@pytest.mark.slow
@needs_root
def test_tutorial(tmp_path):
    with IsolatedShell(tmp_path) as shell:
        for program in ("gunicorn", "redis-server", "curl"):
            need(shell.run(f"command -v {program}")[0] == 0, program)
        # The commands with || show a failure.
        shell.run_guide("tutorial.rst", healthy_after=r"lowsuper (wait|apply|why|restart)[^|]*$")
