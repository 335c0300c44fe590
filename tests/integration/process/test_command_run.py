"""The policies and the deadline of a command under a shim."""

from __future__ import annotations

import os
import signal
from contextlib import closing

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.linux.loop import EventLoop
from lowsuper.process.command_run import CommandPolicy, CommandResult, CommandRun
from lowsuper.process.context import ProcessContext
from lowsuper.process.plan import SHIM, FdSource
from lowsuper.process.spawn import Spawner
from tests.support.masters import DEADLINE
from tests.support.spawn.spawning import make_plan, poll_fd, read_all, read_exactly

LEAVES_CAT = "exec 3<&0; setsid cat <&3 & exit {}"


class Harness:
    """Runs one shell command with a pipe on its standard input and another on its output."""

    def __init__(self, loop, spawner):
        self.context = ProcessContext(loop, spawner, pytest.fail, pytest.fail, null_fd=0)
        self.results = []

    def start(self, script, policy, deadline=0):
        command_input, self.input = os.pipe()
        self.output, command_output = os.pipe()
        fds = FdSource(0, command_input), FdSource(1, command_output), FdSource(2, 2)
        self.command = CommandRun(self.context, policy, self.results.append)
        self.command.start(
            make_plan("/bin/sh", "-c", script, role=SHIM, fds=fds), deadline=deadline
        )
        os.close(command_input)
        os.close(command_output)
        (self.shim,) = self.context.children

    def run_until(self, condition):
        loop = self.context.loop
        loop.set_timer("test", loop.now() + int(DEADLINE * SECOND), pytest.fail)
        while not condition():
            loop.run_once(lambda: None)
        loop.cancel_timer("test")

    def run_until_released(self):
        self.run_until(self.context.release_finished)
        assert not self.context.children

    def assert_cat_responds(self):
        os.write(self.input, b"x")
        assert read_exactly(self.output, 1) == b"x"

    def close_input(self):
        os.dup2(self.output, self.input)

    def close(self):
        os.close(self.input)
        os.kill(self.shim, signal.SIGCONT)
        assert read_all(self.output) == b""
        os.close(self.output)
        os.waitpid(self.shim, 0)


@pytest.fixture
def harness():
    with (
        closing(EventLoop()) as loop,
        closing(Spawner()) as spawner,
        closing(Harness(loop, spawner)) as harness,
    ):
        yield harness


@pytest.mark.parametrize(("leftovers", "code"), [("kill", 0), ("discard", 0), ("detach", 3)])
def test_leftovers_are_killed(harness, leftovers, code):
    harness.start(LEAVES_CAT.format(code), CommandPolicy(leftovers))
    harness.run_until_released()
    assert harness.results == [CommandResult(code << 8)]
    assert poll_fd(harness.output, timeout_ms=0), "a process still holds the pipe"


def test_leftovers_of_a_success_are_detached(harness):
    harness.start(LEAVES_CAT.format(0), CommandPolicy("detach"))
    harness.run_until_released()
    assert harness.results == [CommandResult(is_detached=True)]
    harness.assert_cat_responds()


def test_result_waits_for_leftovers(harness):
    harness.start(LEAVES_CAT.format(3), CommandPolicy("wait"))
    harness.run_until(lambda: harness.command.has_exited)
    harness.assert_cat_responds()
    assert harness.results == []
    harness.close_input()
    harness.run_until_released()
    assert harness.results == [CommandResult(3 << 8)]


def test_deadline_is_reported_once_even_if_the_command_survives(harness):
    """A stopped shim simulates a process in uninterruptible sleep."""
    harness.start("exec cat", CommandPolicy("kill"), deadline=1)
    os.kill(harness.shim, signal.SIGSTOP)
    harness.run_until(lambda: harness.results)
    assert not harness.command.has_exited
    os.kill(harness.shim, signal.SIGCONT)
    harness.run_until_released()
    assert harness.results == [CommandResult(timed_out=True)]


def test_deadline_can_wait_for_the_exit(harness):
    harness.start("exec cat", CommandPolicy("kill", awaits_kill=True), deadline=1)
    harness.assert_cat_responds()
    harness.run_until_released()
    assert harness.results == [CommandResult(signal.SIGKILL, timed_out=True)]


def test_cancelled_command_is_killed_and_released_without_a_result(harness):
    harness.start("exec cat", CommandPolicy("kill"))
    harness.command.cancel()
    harness.run_until_released()
    assert harness.results == []
