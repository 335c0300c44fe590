"""An emptyDir of Kubernetes on /run, which has mode 777, gets advice that works."""

from __future__ import annotations

import re

import pytest

from tests.support.guides import DOCS, IsolatedShell, Step
from tests.support.masters import needs_root

pytestmark = [needs_root, pytest.mark.slow]

PLAIN = "[lowsuper]\nedition = 2\n[daemon:web]\ncommand = sleep 1000\nmin_uptime = 10ms\n"


def test_every_refusal_names_the_directory_of_the_guide(tmp_path):
    (tmp_path / "plain.ini").write_text(PLAIN)
    (tmp_path / "smart.ini").write_text(f"{PLAIN}pidfile = web.pid\ndaemonize = true\n")
    (variables,) = re.findall(r"ENV (LOWSUPER_.*)", (DOCS / "containers.rst").read_text())
    with IsolatedShell(tmp_path) as shell:
        assert "/dev/shm" not in shell.run("lowsuper status")[1]
        shell.check(Step("chmod 777 /run && mount -t tmpfs tmpfs /dev/shm"))
        for command in (
            "lowsuper run plain.ini -- true",
            "lowsuper smart.ini 2>&1 | grep state",
            "lowsuper check smart.ini",
            "lowsuper doctor | grep -A2 'runtime directory'",
            "lowsuper wait --all --timeout 2",
        ):
            assert "/dev/shm" in shell.run(command)[1], command
        shell.check(Step(f"{variables} lowsuper run smart.ini -- lowsuper wait --all", "..."))
