"""A shutdown runs the unlord hooks, whatever has used up its time."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from lowsuper.core.events import HookFinished
from lowsuper.legion import hooks, master, messages
from tests.support.pure.config_world import load_text

NODE = messages.NodeInfo("n", 1, "uuid")
CONFIG = """[lowsuper]
legion-etcd = l http://127.0.0.1:1
legion-lord = l cmd:add
legion-unlord = l cmd:remove
"""


class Node:
    """A lord whose agent and lord hook exit only when they are killed."""

    def __init__(self, monkeypatch):
        self.started = []
        self.events = []
        self.agent = MagicMock(is_running=False)
        agent_class = MagicMock(return_value=self.agent)
        monkeypatch.setattr(master, "AgentProcess", agent_class)
        monkeypatch.setattr(hooks, "HookRunner", self.create_runner)
        monkeypatch.setattr(hooks, "change_environment", MagicMock())
        self.context = MagicMock()
        owner = MagicMock()
        owner.is_busy.return_value = False
        self.manager = master.LegionManager(self.context, owner)
        self.manager.configure(load_text(CONFIG))
        self.receive, self.on_agent_exit = agent_class.call_args.args[2:]
        self.agent.is_running = True
        self.agent.kill = lambda: self.events.append(self.end_agent)
        self.receive(messages.LegionEvent("l", "lord", NODE))

    def create_runner(self, _context, on_result):
        def end():
            on_result(HookFinished(9, ""))
            if self.answers:
                self.receive(messages.LegionEvent("l", "unlord", NODE))
                self.answers = False

        self.end_hook = on_result
        runner = MagicMock()
        runner.run = lambda hook, _: self.started.append(hook.origin.key)
        runner.kill = lambda: self.events.append(end)
        return runner

    def end_agent(self):
        self.agent.is_running = False
        self.on_agent_exit(9)

    def shut_down(self, *, answers):
        self.answers = answers
        self.manager.finish(self.run_once)

    def run_once(self):
        expire_timer = self.context.loop.set_timer.call_args.args[2]
        action = self.events.pop(0) if self.events else expire_timer
        action()


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


def test_unlord_hook_runs_after_a_lord_hook_that_never_ends(node):
    node.shut_down(answers=True)
    assert node.started == ["legion-lord", "legion-unlord"]


def test_unlord_hook_runs_although_the_agent_hangs(node):
    node.end_hook(HookFinished(0, ""))
    node.shut_down(answers=False)
    assert node.started == ["legion-lord", "legion-unlord"]
