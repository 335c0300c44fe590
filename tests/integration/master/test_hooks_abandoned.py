"""Hooks that survive SIGKILL."""

from __future__ import annotations

import os
import signal
from time import monotonic_ns

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.hook import Exec, Hook, MakeDirectory, WriteFile
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.hooks import runner as hooks
from lowsuper.hooks.runner import HookRunner
from lowsuper.linux.loop import EventLoop
from lowsuper.process import command_run
from lowsuper.process.context import ProcessContext
from lowsuper.process.plan import Environment
from lowsuper.process.spawn import Spawner
from tests.support.masters import DEADLINE, wait_gone


class Owner:
    """A hook runner and what it has reported."""

    def __init__(self, loop, spawner):
        self.ends, self.lines = [], []
        self.context = ProcessContext(
            loop, spawner, self.lines.append, self.lines.append, null_fd=0
        )
        self.runner = HookRunner(self.context, self.ends.append)


@pytest.fixture
def loop():
    loop = EventLoop()
    yield loop
    loop.close()


@pytest.fixture
def spawner():
    spawner = Spawner()
    yield spawner
    spawner.close()


def run_until(loop, is_over):
    """Run the loop until a condition holds."""
    loop.set_timer("deadline", monotonic_ns() + int(DEADLINE * SECOND), pytest.fail)
    while not is_over():
        loop.run_once(lambda: None)
    loop.cancel_timer("deadline")


def hook_of(action):
    return Hook("asap", action, ConfigOrigin("f", 1, "hook-asap", "it"))


def test_unkillable_command_is_abandoned(loop, spawner, monkeypatch):
    """A stopped shim simulates a process in uninterruptible sleep."""
    monkeypatch.setattr(command_run, "KILL_TIMEOUT", SECOND // 20)
    owner = Owner(loop, spawner)
    runner, children = owner.runner, owner.context.children
    runner.run(hook_of(Exec(Command("sleep", ("/bin/sleep", "999")))), Environment({}))
    (pid,) = children
    os.kill(pid, signal.SIGSTOP)
    runner.kill()
    run_until(loop, lambda: owner.ends)
    assert [(end.status, end.problem) for end in owner.ends] == [
        (256, "did not exit after SIGKILL")
    ]
    assert "hook-asap: it: still running" in owner.lines[-1]
    os.kill(pid, signal.SIGCONT)  # the shim now handles commands
    wait_gone(pid)
    os.waitpid(pid, 0)
    assert owner.context.release_finished()
    assert len(owner.ends) == 1


def test_unkillable_action_is_abandoned(loop, spawner, monkeypatch, tmp_path):
    monkeypatch.setattr(hooks, "KILL_TIMEOUT", SECOND // 20)
    monkeypatch.setattr("lowsuper.linux.pidfd.send_signal", lambda *_: True)
    os.mkfifo(tmp_path / "fifo")
    owner = Owner(loop, spawner)
    runner, children = owner.runner, owner.context.children
    runner.run(hook_of(WriteFile(str(tmp_path / "fifo"), "x")), Environment({}))
    runner.kill()
    run_until(loop, lambda: owner.ends)
    assert [(end.status, end.problem) for end in owner.ends] == [
        (256, "did not exit after SIGKILL")
    ]
    (pid,) = children
    assert (tmp_path / "fifo").read_text() == "x"  # the command can now exit
    os.waitpid(pid, 0)
    children.notify(pid)
    assert len(owner.ends) == 1


def test_action_reported_twice_completes_once(loop, spawner, tmp_path):
    owner = Owner(loop, spawner)
    runner, children = owner.runner, owner.context.children
    runner.run(hook_of(MakeDirectory(str(tmp_path / "d"))), Environment({}))
    run_until(loop, lambda: owner.ends)
    (pid,) = children
    children.notify(pid)
    os.waitpid(pid, 0)
    assert [(end.status, end.problem) for end in owner.ends] == [(0, "")]
