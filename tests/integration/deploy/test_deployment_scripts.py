"""What a script that deploys can rely on."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.support.control import Client, socket_of
from tests.support.live.deployments import QUICK, SLEEP, command
from tests.support.masters import DEADLINE, wait_file
from tests.support.shell import Shell

WEB = f"[lowsuper]\nedition = 2\n[daemon:web]\n{QUICK}"
OVERLAP = "overlap = true\nlisten = {T}/sockets/web.sock\n"
# After its stop signal, it runs until the test lets it exit.
DRAINING = """
sleep 1000 &
trap 'touch draining; until test -e drained; do sleep 0.02; done; exit' TERM
echo ready >&4
wait
"""


@pytest.fixture
def sockets(masters):
    directory = masters.directory / "sockets"
    directory.mkdir()
    return directory


def test_checkout_reaches_the_only_master_which_runs_an_installed_copy(masters, monkeypatch):
    master = masters.start(WEB + SLEEP, name="shop.ini")
    before = master.pid_of("web")
    checkout = masters.directory / "checkout"
    checkout.mkdir()
    shutil.copy(masters.directory / "shop.ini", checkout / "lowsuper.ini")
    monkeypatch.chdir(checkout)
    shell = Shell(masters.runtime)
    assert shell.pipe("restart", "web").returncode == 0
    assert master.wait_started("web") != before
    assert shell.pipe("is-healthy").returncode == 0


@pytest.mark.slow
@pytest.mark.usefixtures("sockets")
@pytest.mark.parametrize("has_reexec", [False, True])
def test_apply_succeeds_while_the_old_process_drains(masters, has_reexec):
    (masters.directory / "server.sh").write_text(DRAINING)
    keys = "command = sh server.sh\nready = fd:4\nhealth = exec:true\nstop_timeout = 600\n"
    masters.start(WEB + OVERLAP + keys)
    masters.write(f"{WEB}{OVERLAP}{keys}env = VERSION=2\n")
    argv = command(masters, "apply", "-q", "--timeout", str(DEADLINE))
    with subprocess.Popen(argv) as apply, Client(socket_of(masters)) as client:
        wait_file(masters.directory / "draining")
        if has_reexec:
            client.done("reexec")
        assert apply.wait() == 0
        states = {each["name"]: each["state"] for each in client.done("status")["daemons"]}
    assert states == {"web": "ready", "web~1": "stopping"}


def test_directory_of_a_socket_can_be_removed_after_a_restart(masters, sockets):
    master = masters.start(WEB + OVERLAP + SLEEP)
    with Client(socket_of(masters)) as client:
        client.done("restart", "web")
    master.wait_event("DaemonStopped")
    master.wait_idle()
    (sockets / "web.sock").unlink()
    master.wait_idle()  # a watch would have put the file back by now
    sockets.rmdir()
