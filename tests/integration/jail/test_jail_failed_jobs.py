"""The failure of a job is still a problem for the next jail, and for the next master."""

from __future__ import annotations

import pytest

from tests.support.masters import needs_root

CONFIG = """\
[uwsgi]
unshare = pid,ns
state-dir = {T}/state
[daemon:backup]
command = test -e {T}/orders
at = 0 0 29 2 *
"""
UNHEALTHY = 3


def replace(masters, master):
    assert master.stop() == 0
    return masters.launch(str(masters.directory / "test.ini")).wait_ready()


@needs_root
@pytest.mark.parametrize("subcommand", ["start", "reset-failed"])
def test_failure_outlasts_a_jail_until_it_is_cleared(masters, subcommand):
    master = masters.start(CONFIG)
    masters.run("start", "backup")
    master.wait_event("DaemonDied", name="backup")
    assert masters.run("reload").returncode == 0
    assert masters.run("is-healthy").returncode == UNHEALTHY
    master = replace(masters, master)
    assert masters.run("is-healthy").returncode == UNHEALTHY
    (masters.directory / "orders").touch()
    assert masters.run(subcommand, "backup").returncode == 0
    assert masters.run("reload").returncode == 0
    assert masters.run("is-healthy").returncode == 0
    replace(masters, master)
    assert masters.run("is-healthy").returncode == 0
