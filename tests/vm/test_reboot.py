"""Test that every kind of daemon starts after a reboot despite stale files."""

from __future__ import annotations

import pytest
from machine import on_demand

pytestmark = [pytest.mark.xdist_group("machine"), on_demand]

NAMES = ("plain", "inner", "smart", "forking")
FILE = """[uwsgi]
exec-as-root = mkdir -p /var/lib/kinds
[daemon:plain]
command = sleep 1001
[daemon:inner]
command = sleep 1002
ns_pid = true
[daemon:smart]
command = sleep 1003
pidfile = /var/lib/kinds/smart.pid
daemonize = true
[daemon:forking]
command = sh -c 'sleep 1004 & echo $! >/var/lib/kinds/forking.pid'
pidfile = /var/lib/kinds/forking.pid
[daemon:once]
command = sh -c 'echo done >>/var/lib/kinds/once'
type = oneshot
"""
COUNT = "n=0; for p in /proc/[0-9]*; do case $(tr '\\0' ' ' <$p/cmdline 2>/dev/null) in "
COUNT += "'sleep 100'*) n=$((n + 1));; esac; done; echo $n"


def test_daemons_of_every_kind_are_back_after_a_reboot(machine):
    machine.write("/etc/lowsuper/kinds.ini", FILE)
    # A running master would stop the smart daemons at shutdown, and remove the pidfile it wrote.
    machine.run("systemctl enable --now lowsuper@kinds; systemctl stop lowsuper@kinds")
    before = machine.run("cat /proc/sys/kernel/random/boot_id")
    machine.reboot()
    assert machine.run("cat /proc/sys/kernel/random/boot_id") != before
    machine.wait("systemctl is-active lowsuper@kinds")
    status = machine.run("lowsuper -n kinds status")
    assert [name for name in NAMES if f"{name} " in status] == [*NAMES], status
    assert status.count("running") == len(NAMES), status
    # The shell prints errors for processes that exit meanwhile.
    assert int(machine.run(COUNT).split()[-1]) == len(NAMES)
    assert machine.run("cat /var/lib/kinds/once").split() == ["done", "done"]
    said = machine.run("journalctl -b -o cat -u lowsuper@kinds")
    for name in ("smart", "forking"):
        assert f"{name}: the pidfile /var/lib/kinds/{name}.pid refers to pid " in said, said
        assert f"{name}: adopted, running" not in said


def test_pidfile_from_previous_boot_does_not_match_a_reused_pid(machine):
    """After a reboot, low pids are reused, in this case by sshd."""
    machine.write("/etc/lowsuper/kinds.ini", FILE)
    said = machine.run(
        "systemctl start lowsuper@kinds; systemctl stop lowsuper@kinds\n"
        "kill $(cat /var/lib/kinds/smart.pid)\n"
        "sshd=$(systemctl show --value --property=MainPID ssh)\n"
        # Write the file with the clock set back, because touch(1) cannot set the ctime.
        "now=$(date +%s); date -s @$((now - 86400)); echo $sshd >/var/lib/kinds/smart.pid\n"
        "date -s @$((now + 1))\n"
        "rm -rf /run/lowsuper/state; systemctl start lowsuper@kinds\n"
        "systemctl is-active ssh; journalctl -o cat -u lowsuper@kinds | tail -n 15\n"
        "systemctl disable --now lowsuper@kinds; kill $(cat /var/lib/kinds/*.pid)\n"
        "rm -r /etc/lowsuper/kinds.ini /var/lib/kinds"
    )
    assert "smart: the pidfile /var/lib/kinds/smart.pid refers to pid " in said, said
    assert "sshd" in said
    assert "smart: started" in said
