"""The commands in the development guide work and print the output that it shows."""

from __future__ import annotations

import pytest

from tests.support.guides import IsolatedShell
from tests.support.masters import find_program, needs_root


@pytest.mark.slow
@needs_root
def test_development_guide(open_masters):
    find_program("pg_isready")
    with IsolatedShell(open_masters.directory) as shell:
        shell.run_guide("workstation.rst", healthy_after="lowsuper (wait|exec)")
