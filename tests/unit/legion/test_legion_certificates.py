"""Renewed TLS files restart the agent, but only when that interrupts no working lord."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from lowsuper.core.base.serialize import to_plain
from lowsuper.legion import master, messages
from lowsuper.legion.reexec_state import LegionSnapshot
from tests.support.pure.config_world import load_text

pytest.importorskip("cryptography")
pytest.importorskip("ssl")  # the master loads the files with it

from tests.support.legion.etcd import Certificates


class Node:
    """A master with a client certificate, whose agent the test plays."""

    def __init__(self, monkeypatch, directory, other=""):
        self.files = Certificates(directory)
        spec = load_text(f"[lowsuper]\nlegion-etcd = l https://127.0.0.1:1\n{other}\n")
        certificate, key = self.files.client
        etcd = spec.legions[0].etcd.replace(ca=self.files.ca, certificate=certificate, key=key)
        self.spec = spec.replace(legions=(spec.legions[0].replace(etcd=etcd), *spec.legions[1:]))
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

    def report(self, state, legion="l"):
        self.receive(messages.LegionStatus(legion, state, "", 0, 0, 0, ()))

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


def test_rewritten_file_with_the_same_contents_is_no_renewal(node):
    key = Path(node.files.client[1])
    copy = key.with_name("copy")
    copy.write_bytes(key.read_bytes())
    copy.replace(key)
    node.configure(is_reload=True)
    assert not node.is_restarting


def test_outage_of_one_etcd_disturbs_no_other_legion(monkeypatch, tmp_path):
    node = Node(monkeypatch, tmp_path, "legion-etcd = m http://127.0.0.1:2")
    node.renew(0, 1)
    node.report("lord", "m")
    node.report("waiting")
    assert not node.is_restarting
    node.report("waiting", "m")
    assert node.is_restarting


def test_renewal_waits_for_the_files_of_every_legion(monkeypatch, tmp_path):
    other = "legion-etcd = m https://127.0.0.1:2\nlegion-etcd-ca = m " + str(tmp_path / "later")
    node = Node(monkeypatch, tmp_path, other)
    node.renew(0, 1)
    node.configure(is_reload=True)
    assert not node.is_restarting
    (tmp_path / "later").write_bytes(Path(node.files.ca).read_bytes())
    node.configure(is_reload=True)
    assert node.is_restarting


def test_reexec_is_no_renewal(node):
    saved = {
        "agent": None,
        "snapshot": to_plain(LegionSnapshot(messages.PROTOCOL_VERSION)),
        "commands": node.manager._commands.save_state(),
        "tls_stamps": dict(node.manager._certificates.stamps),
    }
    node.manager._certificates.stamps = {}
    node.manager.resume(node.spec, saved)
    node.configure(is_reload=True)
    assert not node.is_restarting
    node.renew(0, 1)
    node.configure(is_reload=True)
    assert node.is_restarting
