"""Re-executing a master that runs under lowsuper-init."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.machine import POWEROFF
from lowsuper.init import channel
from tests.support.events import REEXECUTED
from tests.support.hosts.machines import Machine
from tests.support.hosts.power import CONFIG, Appliance
from tests.support.hosts.reboot import STOPPED
from tests.support.masters import PROGRAM, RUNTIME, needs_root

pytestmark = needs_root

TEXT = """
[machine]
hostname = box
on_crash = hold
link = eth0,dhcp
[daemon:dhcp-eth0]
command = sleep 1000
[daemon:plain]
command = sleep 1000
[daemon:smart]
command = sleep 1000
pidfile = /run/smart.pid
daemonize = true
"""
NAMES = ("dhcp-eth0", "plain", "smart")


@pytest.fixture
def machine(tmp_path):
    (tmp_path / "etc" / "lowsuper").mkdir(parents=True)
    (tmp_path / "etc" / "lowsuper" / "init.ini").write_text(TEXT)
    found = Machine(tmp_path, env={"TEST_LINK": "eth0"})
    yield found
    found.end()


def test_machine_master_reexecs_installed_version(machine, tmp_path):
    place = f"{RUNTIME}={tmp_path}/.run"
    assert machine.receive(channel.CONFIGURE) == (2, 0)
    machine.wait_ready()
    pids = {name: machine.pid_of(name) for name in NAMES}
    assert machine.receive(channel.ALIVE) == (0, 0)
    for number in (1, 2, 3):
        machine.run("env", place, *PROGRAM, "reexec")
        machine.wait_line(REEXECUTED)
        machine.send(channel.PING, number)
        # Only the response is sent; no device and no second start is reported.
        assert channel.MESSAGE.unpack(machine.channel.recv(64)) == (channel.ALIVE, number, 0)
    for name, pid in pids.items():
        assert machine.run("readlink", f"/proc/{pid}/exe").strip(), name
    machine.run("kill", "-9", str(pids["smart"]))
    machine.wait_started("smart")
    machine.send(channel.SHUTDOWN, POWEROFF, 20_000)
    machine.wait_event("DaemonStopped", name="smart")
    assert machine.receive(channel.DOWN) == (POWEROFF, 0)
    assert machine.wait() == 0
    assert len(machine.find_events("DaemonStarted", name="plain")) == 1


@pytest.mark.slow
def test_init_reports_exit_statuses_after_reexec(tmp_path):
    appliance = Appliance(tmp_path, CONFIG)
    try:
        pid = appliance.expect(r"smart: started, pid (\d+)")[1]
        appliance.expect("ready: 2 daemons up")
        for _ in range(2):
            code, text = appliance.run("reexec")
            assert code == 0, text
            appliance.expect("now running lowsuper")
        appliance.run("run", "--", "kill", "-TERM", pid.decode())
        appliance.expect(r"smart: pid \d+ exited with 7")
        appliance.expect(r"smart: started, pid \d+")
        appliance.run("poweroff")
        appliance.expect("shutdown complete")
        assert appliance.wait() == STOPPED
    finally:
        appliance.close()
