"""A daemon can notify before its shim or namespace init has reported its pid to the master."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from lowsuper.core.events import Ready
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.linux.loop import EventLoop
from lowsuper.sdnotify.receive import NotifyServer

SENDER = """\
import os, socket, sys
if sys.argv[1] == "child" and os.fork():
    sys.exit(os.wait()[1])
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1", "socket")
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(("sender", "expected"), [("main", [Ready(1)]), ("child", [])])
def test_only_the_child_of_the_keeper_is_trusted(tmp_path, monkeypatch, sender, expected):
    monkeypatch.chdir(tmp_path)
    spec = DaemonSpec("web", Command("true", ("true",)), ConfigOrigin("f", 1, "k", "v"))
    # This process takes the role of the keeper.
    run = SimpleNamespace(
        run=1, known_pid=0, known_pidfd=-1, keeper_pid=os.getpid(), leaf=None, command_pids=()
    )
    events = []
    with closing(EventLoop()) as loop:
        server = NotifyServer(
            loop,
            path="socket",
            identity="",
            instance=str,
            post=lambda _name, event: events.append(event),
            log_line=print,
            on_change=print,
        )
        with closing(server):
            server.prepare()
            server.register(spec, 1, run, adopted=False)
            argv = [sys.executable, "-c", SENDER, sender]
            with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
                assert process.stdout.readline()
                loop.run_once(lambda: None)
    assert events == expected
