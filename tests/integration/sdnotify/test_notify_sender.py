"""The sender of a notification is identified while its ancestors exit."""

import os
import signal
import subprocess
from types import SimpleNamespace

from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.linux import native, process_identity
from lowsuper.sdnotify.peers import NotifyPeer, NotifyPeerTable
from tests.support.spawn.spawning import in_child

SPEC = DaemonSpec("web", Command("true", ("true",)), ConfigOrigin("f", 1, "k", "v"))


def test_sender_is_found_if_its_parent_is_reaped_during_the_search(monkeypatch):
    def act():
        native.set_child_subreaper()  # this process takes the role of the keeper
        script = "sleep 1000 & echo $!; read line"
        parent = subprocess.Popen(script, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        sender, open_directory = int(parent.stdout.readline()), process_identity._open_directory

        def reap_parent(pid):
            if pid == parent.pid:
                parent.kill()
                parent.wait()
            return open_directory(pid)

        monkeypatch.setattr(process_identity, "_open_directory", reap_parent)
        run = SimpleNamespace(keeper_pid=os.getpid(), leaf=None, command_pids=())
        peer, peers = NotifyPeer(SPEC, 1, run, adopted=False), NotifyPeerTable(str)
        peers.add(peer)
        try:
            return peers.find_by_domain(sender, -1) is peer, parent.returncode
        finally:
            os.kill(sender, signal.SIGKILL)

    assert in_child(act) == (True, -signal.SIGKILL)
