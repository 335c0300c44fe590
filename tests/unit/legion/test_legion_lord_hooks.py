"""With `legion-death-on-lord-error`, a failed lord hook keeps the daemons down for its term."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import LordChanged
from lowsuper.legion import master, messages
from tests.sim.world import config

NODE = messages.NodeInfo("n", 1, "uuid")


class Node:
    """A master whose agent and hooks the test plays."""

    def __init__(self, monkeypatch):
        agent_class = MagicMock(return_value=MagicMock(is_running=False))
        hooks_class = MagicMock()
        monkeypatch.setattr(master, "AgentProcess", agent_class)
        monkeypatch.setattr(master, "LegionHooks", hooks_class)
        monkeypatch.setattr(master.LegionManager, "_update_terms", MagicMock())
        self.owner = MagicMock()
        self.owner.is_busy.return_value = False
        legion = MagicMock(death_on_lord_error=SECOND)
        legion.name = "l"
        master.LegionManager(MagicMock(), self.owner).configure(config().replace(legions=(legion,)))
        self.receive, self.end_agent = agent_class.call_args.args[2:]
        self.on_hook_exit = hooks_class.call_args.args[1]
        self.has_lord_hook = hooks_class.return_value.has_lord_hook
        hooks_class.return_value.delays_daemons = self.has_lord_hook

    def begin_term(self):
        self.has_lord_hook.return_value = True
        self.receive(messages.LegionEvent("l", "lord", NODE))
        self.receive(messages.Lease("l", master.now_boot() + 600 * SECOND))

    def end_hook(self, status):
        self.has_lord_hook.return_value = False
        self.on_hook_exit("l", status)

    @property
    def has_started_daemons(self):
        return ((LordChanged("l", lord=True),),) in self.owner.post_master.call_args_list


@pytest.fixture
def node(monkeypatch):
    node = Node(monkeypatch)
    node.begin_term()
    return node


def test_failure_after_a_resignation_does_not_affect_the_next_term(node):
    node.receive(messages.Resign("l", master.now_boot() + 600 * SECOND, "a better node"))
    node.end_hook(256)
    node.receive(messages.LegionEvent("l", "unlord", NODE))
    node.begin_term()
    node.end_hook(0)
    assert node.has_started_daemons


def test_failure_counts_although_the_agent_has_died(node):
    node.end_agent(9)
    node.end_hook(256)
    assert not node.has_started_daemons
    node.begin_term()
    node.end_hook(0)
    assert node.has_started_daemons
