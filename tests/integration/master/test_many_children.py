"""A master with many children postpones its search for orphans, but misses none."""

from __future__ import annotations

import signal

import pytest

from lowsuper.master.runtime import MANY_CHILDREN
from tests.support.masters import children_of, has_cgroups, name_of, need, send
from tests.support.polling import wait_until


@pytest.mark.slow
def test_orphans_that_exit_in_quick_succession_are_reaped(masters):
    need(has_cgroups(), "cgroup v2")
    master = masters.start(
        f"[daemon:idle]\ncommand = sleep 1000\nreplicas = {MANY_CHILDREN}\n[daemon:parent]\n"
        "command = sh -c 'for n in 1 2 3 4 5; do (tail -f /dev/null &); done; exec sleep 1000'\n"
    )

    def find_orphans():
        return [pid for pid in children_of(master.pid) if name_of(pid) == "tail"]

    wait_until(lambda: len(find_orphans()) == 5, "no orphans")
    for orphan in find_orphans():
        send(orphan, signal.SIGKILL)
        wait_until(lambda pid=orphan: pid not in children_of(master.pid), "a zombie remains")
    assert master.stop() == 0
