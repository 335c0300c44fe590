"""The commands in the development guide work and print the output that it shows."""

from __future__ import annotations

import pytest

from tests.support.guides import Shell
from tests.support.masters import needs_root


@pytest.mark.slow
@needs_root
def test_development_guide(tmp_path):
    with Shell(tmp_path) as shell:
        shell.run_guide("workstation.rst")
