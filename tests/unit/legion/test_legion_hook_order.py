"""The order of a legion's hooks and the terms in which its daemons may start."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import HookFinished, LordChanged
from lowsuper.legion import hooks, master, messages
from tests.support.pure.config_world import load_text

NODE = messages.NodeInfo("n", 1, "uuid")
CONFIG = """[lowsuper]
legion-etcd = l http://127.0.0.1:1
legion-setup = l cmd:clean
legion-unlord = l cmd:remove
legion-node-joined = l cmd:greet
"""


class Node:
    """A master without a running daemon, whose agent, hooks and clock the test plays."""

    def __init__(self, monkeypatch):
        self.now = SECOND
        self.started = []
        self.timers = {}
        self.agent = MagicMock(is_running=False)
        agent_class = MagicMock(return_value=self.agent)
        monkeypatch.setattr(master, "AgentProcess", agent_class)
        monkeypatch.setattr(master, "now_boot", lambda: self.now)
        monkeypatch.setattr(hooks, "HookRunner", self.create_runner)
        monkeypatch.setattr(hooks, "change_environment", MagicMock())
        context = MagicMock()
        context.loop.set_timer = lambda key, _, callback: self.timers.update({key: callback})
        context.loop.cancel_timer = lambda key: self.timers.pop(key, None)
        self.owner = MagicMock()
        self.owner.is_busy.return_value = False
        self.manager = master.LegionManager(context, self.owner)
        self.manager.configure(load_text(CONFIG))
        self.receive, self.end_agent = agent_class.call_args.args[2:]

    def create_runner(self, _context, on_result):
        self.end_hook = lambda: on_result(HookFinished(0, ""))
        return MagicMock(run=lambda hook, _: self.started.append(hook.origin.key))

    def begin_term(self):
        self.receive(messages.LegionEvent("l", "lord", NODE))
        self.receive(messages.Lease("l", self.now + 15 * SECOND))

    def run_timers(self):
        while self.timers:
            _, callback = self.timers.popitem()
            callback()

    @property
    def may_start_daemons(self):
        return ((LordChanged("l", lord=True),),) in self.owner.post_master.call_args_list


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


@pytest.mark.parametrize("has_stalled", [False, True])
def test_unlord_hook_runs_when_the_lease_of_a_dead_agent_ends(node, has_stalled):
    node.begin_term()
    node.end_agent(9)
    node.timers.popitem()  # the restart of the agent
    assert not node.started
    node.now += 20 * SECOND
    if has_stalled:
        node.manager.drop_expired_leases()
    node.run_timers()
    assert node.started == ["legion-unlord"]


@pytest.mark.parametrize("event", ["setup", "unlord"])
def test_daemons_wait_for_a_hook_that_may_undo_their_start(node, event):
    node.receive(messages.LegionEvent("l", event, NODE))
    node.begin_term()
    assert not node.may_start_daemons
    assert node.agent.send.call_args.args[0].busy  # they may start without another message
    node.end_hook()
    assert node.may_start_daemons


def test_daemons_do_not_wait_for_a_hook_about_another_node(node):
    node.receive(messages.LegionEvent("l", "node-joined", NODE))
    node.begin_term()
    assert node.may_start_daemons
