"""Test a legion and a remote jail login on three networked VMs.

These tests run only on demand; see vagrant/machines.sh.
"""

from __future__ import annotations

import contextlib
import re
import time

import pytest
from machine import ROOT, Machine, on_demand
from segment import Segment

pytestmark = [pytest.mark.xdist_group("machines"), on_demand]

LEGION = """[uwsgi]
exec-asap = ip route replace 225.1.1.1 dev eth1
legion-mcast = here 225.1.1.1:9191 {valor} aes-256-gcm:a-secret-of-three-machines
legion-quorum = here 2
[daemon:beat]
command = sh -c 'while :; do date +%%s.%%N >>/var/log/beat; sleep 0.3; done'
legion = here
"""
UNIT = "lowsuper@legion"
FAILOVER = 180.0
"""Seconds: the tolerance is 15, and the machines are slow."""


class Node:
    """A machine of the legion, and how far its clock is ahead of ours."""

    def __init__(self, number, machine):
        self.number, self.machine = number, machine
        self.run, self.wait = machine.run, machine.wait

    def is_lord(self):
        """Return whether the daemon of the legion runs here."""
        return "running" in self.run("lowsuper -n legion status beat || :")

    def find_beats(self):
        """Return the times of the daemon's first and last heartbeat, on the test's clock."""
        before = time.time()
        now = float(self.run("date +%s.%N"))
        # The query latency biases the result toward an overlap.
        ahead = now - (before + time.time()) / 2
        beats = [float(line) - ahead for line in self.run("cat /var/log/beat").split()]
        return beats[0], beats[-1]

    def forget_beats(self):
        self.run("rm -f /var/log/beat")


@pytest.fixture(scope="module")
def nodes(disk, tmp_path_factory):
    """Return three machines on the same network segment."""
    wire = Segment()
    with contextlib.ExitStack() as stack:
        stack.callback(wire.close)
        found = []
        for number in (1, 2, 3):
            options, fds = wire.plug()
            directory = tmp_path_factory.mktemp(f"node{number}")
            machine = Machine(disk, directory, f"node{number}", options=options, pass_fds=fds)
            stack.callback(machine.close)
            found.append(Node(number, machine))
        wire.start()
        for node in found:
            node.machine.connect()
            node.run(f"ip link set eth1 up; ip address add 10.9.0.{node.number}/24 dev eth1")
        yield found


@pytest.fixture
def legion(nodes):
    """Return the nodes with a legion across them, of which the first is the lord."""
    for node in nodes:
        node.forget_beats()
        valor = 100 - 10 * node.number
        node.machine.write("/etc/lowsuper/legion.ini", LEGION.format(valor=valor))
        node.run(f"systemctl start {UNIT}")
    nodes[0].wait("test -s /var/log/beat", FAILOVER)
    assert [node.is_lord() for node in nodes] == [True, False, False]
    yield nodes
    for node in nodes:
        node.run(f"systemctl stop {UNIT}")


def test_next_node_takes_over_when_the_cable_is_cut(legion):
    first, second, third = legion
    first.machine.qemu.command("set_link", name="wire", up=False)
    second.wait("test -s /var/log/beat", FAILOVER)
    assert first.find_beats()[1] < second.find_beats()[0]
    assert [node.is_lord() for node in legion] == [False, True, False]
    first.forget_beats()
    first.machine.qemu.command("set_link", name="wire", up=True)
    first.wait("test -s /var/log/beat", FAILOVER)
    assert second.find_beats()[1] < first.find_beats()[0]
    assert not third.is_lord()


def test_node_with_a_wrong_clock_is_ignored_until_corrected(legion):
    first, second, _ = legion
    first.run("date -s '2 hours ago'")
    try:
        second.wait("test -s /var/log/beat", FAILOVER)
        said = second.run(f"journalctl --no-pager -o cat -u {UNIT}")
        assert re.search(r"packets from node1: they are 7[12]\d\d seconds old", said), said
    finally:
        first.run("rm -f /var/log/beat; date -s '2 hours'")
    first.wait("test -s /var/log/beat", FAILOVER)
    assert [node.is_lord() for node in legion] == [True, False, False]


def test_login_from_another_machine_into_a_jail(nodes):
    inside, outside, _ = nodes
    said = outside.run("dropbearkey -t ed25519 -f /root/.ssh/id_dropbear")
    key = re.search(r"^ssh-ed25519 \S+", said, re.MULTILINE)[0]
    scripts = ("vagrant/machines/examples.sh", "vagrant/jail-root.sh")
    for path in (*scripts, "lowsuper/examples/dropbear-jail.ini"):
        inside.run(f"mkdir -p $(dirname /srv/{path})")
        inside.machine.write(f"/srv/{path}", (ROOT / path).read_text())
    inside.run(
        f"echo '{key}' >>/root/.ssh/authorized_keys\n"
        "sh /srv/vagrant/machines/examples.sh dropbear-jail; systemctl start lowsuper@dropbear-jail"
    )
    inside.wait("ss -Hltn sport = 1022 | grep .")
    login = "dbclient -y -y -p 1022 root@10.9.0.1"
    seen = outside.run(f"{login} 'hostname; ls /; cat /proc/1/comm' 2>/dev/null")
    assert seen.split()[0] == "testns", seen
    assert seen.split()[-1] == "lowsuper"
    assert "srv" not in seen
    # Stopping the unit terminates every session.
    inside.run("systemctl stop lowsuper@dropbear-jail")
    assert "refused" in outside.run(f"{login} true || :")


def test_next_node_takes_over_when_the_lord_loses_power(legion):
    """This test must run last, because the machine is not restarted."""
    first, second, third = legion
    first.machine.qemu.command("quit")
    first.machine.qemu.wait_off()
    second.wait("test -s /var/log/beat", FAILOVER)
    assert not third.is_lord()
    legion.remove(first)
