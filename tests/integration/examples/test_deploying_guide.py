"""The commands in the Deploying guide work and print the output that it shows."""

from __future__ import annotations

from tests.support.guides import Shell
from tests.support.masters import need, needs_root


@needs_root
def test_deploying_guide(tmp_path):
    with Shell(tmp_path) as shell:
        for program in ("gunicorn", "uvicorn", "curl"):
            need(shell.run(f"command -v {program}")[0] == 0, program)
        shell.run_guide("deploying.rst")
