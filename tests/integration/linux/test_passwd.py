"""The event loop never queries the user database, which may block on the network."""

from __future__ import annotations

import sys

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import RUNTIME, Master, needs_root
from tests.support.ports import free_port

# A lowsuper wrapper that records each user lookup, its caller, and event loop creation.
ASKED = """import os, sys
import grp, pwd
from lowsuper.linux.loop import EventLoop

def watch(module, name):
    ask = getattr(module, name)
    def watched(*arguments):
        with open(os.environ["ASKED"], "a") as file:
            file.write(f"{os.getpid()} {name} {arguments[0] if module != EventLoop else ''}\\n")
        return ask(*arguments)
    setattr(module, name, watched)

for each in ((pwd, "getpwnam"), (pwd, "getpwuid"), (grp, "getgrnam"), (os, "getgrouplist")):
    watch(*each)
watch(EventLoop, "__init__")
from lowsuper.cli import main
sys.exit(main())
"""


class TracedMaster(Master):
    program = (sys.executable, "-c", ASKED)


@pytest.fixture
def start(masters, tmp_path):
    """Start a master that records its lookups in the file `asked`."""

    def start(text):
        environment = {RUNTIME: str(masters.runtime), "ASKED": str(tmp_path / "asked")}
        master = TracedMaster(str(masters.write(text)), cwd=tmp_path, env=environment)
        return masters.adopt(master).wait_ready()

    return start


@needs_root
def test_reload_resolves_users_in_the_config_reader(masters, tmp_path, start):
    report = tmp_path / "asked"
    text = "control-allow = nobody status\n[daemon:web]\ncommand = sleep 1000\nuid = USER\n"
    master = start(text.replace("USER", "nobody"))
    masters.write(text.replace("USER", "daemon\ngid = nogroup"))
    with Client(socket_of(masters)) as client:
        client.done("status")
        report.write_text("")
        client.done("apply")
        client.wait("running", "web")
        assert client.daemon("web")["uid"] == 1
        client.done("reload")
        client.wait("running", "web")
    asked = [line.split() for line in report.read_text().splitlines()]
    assert {"daemon", "nogroup"} <= {words[2] for words in asked if len(words) > 2}
    assert [words for words in asked if int(words[0]) == master.pid] == []
    assert master.stop() == 0


@needs_root
def test_users_are_resolved_before_the_event_loop_exists(masters, tmp_path, start):
    legion = f"legion = mail 127.0.0.1:{free_port()} 1 aes-128-cbc:secret\n"
    master = start(
        f"control-allow = nobody status\nstats = @{{T}}/stats\n{legion}"
        "[daemon:web]\ncommand = sleep 1000\nuid = nobody\ngid = nogroup\nlog = {T}/web.log\n"
        "[daemon:other]\ncommand = sleep 1000\nuid = 12345\ngid = 1\nlisten = @{T}/other\n"
    )
    with Client(socket_of(masters)) as client:
        client.done("status")
        client.done("restart", names=["*"])
        client.done("reexec")
        client.done("restart", names=["*"])
        client.wait("running", "web")
        assert client.daemon("web")["uid"] == 65534
    lines = (tmp_path / "asked").read_text().split("\n")
    asked = [line.split()[1] for line in lines if line.startswith(f"{master.pid} ")]
    assert "getpwnam" in asked
    assert [each for each in asked[asked.index("__init__") :] if each != "__init__"] == []
    assert master.stop() == 0
