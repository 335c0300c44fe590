"""The commands in the guide "Integration tests" work, with a real sshd in place of Vagrant."""

from __future__ import annotations

import pytest

from tests.support.guides import IsolatedShell, Step
from tests.support.masters import ROOT, find_program, needs_root
from tests.support.sshd import check_requirements

SETUP = r"""
mkdir bin && PATH=$HOME/bin:$PATH &&
printf '#!/bin/sh\n[ "$*" = ssh-config ] && cat "$HOME/config"\n' >bin/vagrant &&
chmod +x bin/vagrant &&
cat <(cd "$LOWSUPER" && exec python -m tests.support.sshd "$HOME") >config
"""


@pytest.mark.slow
@needs_root
def test_guide(tmp_path):
    check_requirements()
    find_program("redis-server")
    find_program("mariadb-install-db")
    with IsolatedShell(tmp_path, {"LOWSUPER": str(ROOT)}) as shell:
        shell.check(Step(SETUP))
        shell.run_guide("integration-tests.rst", timeout=120)
        shell.check(Step("lowsuper run -q services.ini -- lowsuper is-healthy", "...healthy..."))
