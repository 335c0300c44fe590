"""Before it stops a ready daemon, the master expands the templates as the next start will."""

import pytest

from lowsuper.client import ClientError, connect
from tests.support.control import socket_of

APP = "[daemon:app]\ncommand = sleep 1000\n"
NEW = "[daemon:app]\ncommand = sh -c 'echo got $A; exec sleep 1000'\n"
REQUIRED = "env_expand = A=${WANTED:?set it}\n"
FROM_FILE = f"expand_file = -values\n{REQUIRED}"
WRITE = "sh -c 'umask 077; echo WANTED=1 >values'"


@pytest.mark.parametrize("command", ["apply", "reload"])
def test_start_that_is_certain_to_fail_stops_nothing(masters, command):
    master = masters.start(APP)
    with connect(socket_of(masters)) as control:
        for text in (
            APP + REQUIRED,
            APP + FROM_FILE,
            f"{APP}{REQUIRED}pre_start = true\n",
            f"{APP}pre_start = ./missing\n",
            f"{APP}env_expand = PATH=${{WANTED:-/secret}}\n",
            "env = P=/secret\n[daemon:app]\ncommand = $P 1000\nexpand_command = words\n",
        ):
            masters.write(text)
            with pytest.raises(ClientError) as caught:
                getattr(control, command)()
            assert "secret" not in str(caught.value)
            assert control.status()["app"].ready, text
    master.expect_no_event("DaemonStopping")
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("apply", f"env = WANTED=1\n{NEW}{REQUIRED}"),
        ("apply", f"env = PATH=/missing\n{NEW}env = A=1\nclean_env = true\n"),
        ("reload", f"hook-as-user = putenv:WANTED=1\n{NEW}{REQUIRED}"),
        ("reload", f"exec-as-user = {WRITE}\n{NEW}{FROM_FILE}"),
        ("apply", f"[daemon:a]\ntype = oneshot\ncommand = {WRITE}\n{NEW}{FROM_FILE}requires = a\n"),
    ],
)
def test_start_that_will_succeed_is_accepted(masters, command, text):
    master = masters.start(APP)
    masters.write(text)
    with connect(socket_of(masters)) as control:
        getattr(control, command)(wait=True)
    master.wait_output("^got 1$")
    assert master.stop() == 0


def test_variable_of_a_removed_hook_still_counts(masters):
    master = masters.start(f"hook-as-user = putenv:WANTED=1\n{APP}")
    masters.write(NEW + REQUIRED)
    with connect(socket_of(masters)) as control:
        control.reload(wait=True)
    master.wait_output("^got 1$")
    assert master.stop() == 0
