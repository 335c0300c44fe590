"""Daemons find their master through PARENT_LOWSUPER, also after a re-exec."""

from __future__ import annotations

import pytest

from tests.support.control import Client, socket_of

JOB = "[daemon:job]\ncommand = sh -c 'echo parent=$PARENT_LOWSUPER'\ntype = oneshot\n"


@pytest.mark.parametrize("env", [{}, {"PARENT_LOWSUPER": "1:/outer.sock"}], ids=["top", "nested"])
def test_variable_survives_a_reexec(masters, env):
    master = masters.begin(JOB, env=env)
    expected = f"{master.pid}:{socket_of(masters)}"
    assert master.wait_output(r"parent=(\S*)")[1] == expected
    with Client(socket_of(masters)) as client:
        client.wait("stopped", "job")
        client.done("reexec")
        client.done("start", "job")
    assert master.wait_output(r"parent=(\S*)")[1] == expected
    assert master.stop() == 0
