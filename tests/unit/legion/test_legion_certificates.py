"""Renewed TLS files restart the agent, but only when that interrupts no working lord."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from lowsuper.legion import master, messages
from tests.support.legion.etcd import Certificates
from tests.support.pure.config_world import load_text

pytest.importorskip("cryptography")


class Node:
    """A master with a client certificate, whose agent the test plays."""

    def __init__(self, monkeypatch, directory):
        self.files = Certificates(directory)
        spec = load_text("[lowsuper]\nlegion-etcd = l https://127.0.0.1:1\n")
        certificate, key = self.files.client
        etcd = spec.legions[0].etcd.replace(ca=self.files.ca, certificate=certificate, key=key)
        self.spec = spec.replace(legions=(spec.legions[0].replace(etcd=etcd),))
        self.agent = MagicMock(is_running=False)
        agent_class = MagicMock(return_value=self.agent)
        monkeypatch.setattr(master, "AgentProcess", agent_class)
        self.manager = master.LegionManager(MagicMock(), MagicMock())
        self.manager.configure(self.spec)
        self.agent.is_running = True
        self.receive = agent_class.call_args.args[2]

    def renew(self, *positions):
        for position in positions:
            Path(self.files.named[position]).replace(self.files.client[position])

    def configure(self, *, is_reload):
        self.manager.configure(self.spec)
        if is_reload:
            self.manager.reload_certificates()

    def report(self, state):
        self.receive(messages.LegionStatus("l", state, "", 0, 0, 0, ()))

    @property
    def is_restarting(self):
        return any(type(call.args[0]) is messages.Quit for call in self.agent.send.call_args_list)


@pytest.fixture
def node(monkeypatch, tmp_path):
    return Node(monkeypatch, tmp_path)


def test_only_a_reload_after_a_renewal_disturbs_a_lord(node):
    node.configure(is_reload=True)
    node.renew(0, 1)
    node.report("lord")
    node.configure(is_reload=False)
    assert not node.is_restarting
    node.configure(is_reload=True)
    assert node.is_restarting


def test_node_without_contact_loads_the_files_once_they_match(node):
    node.report("waiting")
    node.renew(0)
    node.report("waiting")
    assert not node.is_restarting
    node.renew(1)
    node.report("waiting")
    assert node.is_restarting
