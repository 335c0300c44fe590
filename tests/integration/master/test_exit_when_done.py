"""`exit-when-done` and the resulting exit status of the master."""

from __future__ import annotations

import pytest

ONCE = "[daemon:{0}]\ntype = oneshot\ncommand = {1}\n"
SETUP = ONCE.format("setup", "true")


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("daemons", "code"),
    [
        (SETUP + ONCE.format("more", "sh -c 'sleep 0.2; exit 0'"), 0),
        (SETUP + "[daemon:web]\ncommand = sh -c 'sleep 0.1; exit 3'\nrestart = no\n", 3),
        (SETUP + "[daemon:web]\ncommand = sh -c 'kill -TERM $$'\nrestart = no\n", 143),
        # A daemon that requires the failed daemon never starts.
        (
            ONCE.format("bad", "sh -c 'exit 4'")
            + "max_restarts = 1\n[daemon:web]\ncommand = cat\nrequires = bad\n",
            4,
        ),
        ("[daemon:web]\ncommand = /no/such/program\nrestart = no\n", 1),
    ],
)
def test_master_exits_when_all_daemons_finish(masters, daemons, code):
    master = masters.begin("[uwsgi]\nexit-when-done = true\n" + daemons)
    assert master.wait() == code, master.text
    assert master.has_event("ShutdownStarted", reason="all daemons have finished", count=0)
