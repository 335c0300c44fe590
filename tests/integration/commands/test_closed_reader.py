"""Clients that only watch exit when nothing reads their output."""

import socket
import subprocess

import pytest

from tests.support.masters import DEADLINE, PROGRAM
from tests.support.shell import Shell

QUIET = "[daemon:a]\ncommand = echo running; exec sleep 1000\n[daemon:b]\ncommand = sleep 1000\n"


@pytest.fixture
def env(masters):
    masters.start(QUIET).wait_output("running")
    return Shell(masters.runtime).env


@pytest.mark.parametrize("arguments", ["logs -f a", "logs -f", "status --watch"])
def test_pipeline_succeeds_under_pipefail(env, arguments):
    script = f'set -o pipefail; timeout {DEADLINE} "$@" {arguments} | grep -m1 running'
    command = ["bash", "-c", script, "bash", *PROGRAM]
    done = subprocess.run(command, env=env, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize(
    ("arguments", "status"), [("events", 0), ("logs -f a", 0), ("logs a b", 141)]
)
def test_closed_socket_is_the_normal_end_only_of_an_endless_stream(env, arguments, status):
    output, reader = socket.socketpair()  # as from sshd
    reader.close()
    with output:
        command = [*PROGRAM, *arguments.split()]
        assert subprocess.call(command, env=env, stdout=output, timeout=DEADLINE) == status
