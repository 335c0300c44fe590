"""Test the VMs of vagrant/Vagrantfile after `vagrant up`. See vagrant/machines.sh."""

from __future__ import annotations

import os

import pytest
from machine import open_hosts

pytestmark = pytest.mark.skipif(
    "LOWSUPER_MACHINES" not in os.environ, reason="on demand: sh vagrant/machines.sh vagrant"
)

LEGION = "lowsuper@legion"
IS_LORD = "lowsuper is-active beat"
FAILOVER = 120.0
"""Seconds: the tolerance is 15, and the machines are slow."""


def reach(port):
    """Return a command that succeeds if something listens on a port."""
    return f"python3 -c 'import socket; socket.create_connection((\"127.0.0.1\", {port}))'"


def fetch(url):
    """Return a command that prints the body of an HTTP response."""
    return f"busybox wget -q -O - {url}"


ASK_CELERY = "cd /srv/app; runuser -u www-data -- python3 -c 'import tasks; tasks.note.delay(7)'"
EXAMPLES = {
    "quickstart": (":", reach(6380)),
    "memcached-smart": (":", reach(11312)),
    "postgresql": (":", "runuser -u postgres -- psql -Atc 'select 6 * 7' | grep -x 42"),
    "celery": (ASK_CELERY, "grep -x 7 /srv/app/control/notes"),
    "delayed_job": (":", "kill -0 $(cat /var/apps/foobar/tmp/pids/delayed_job.pid)"),
    "nginx": (":", reach(80)),
    "dropbear-jail": (":", reach(1022)),
    "gunicorn": (":", f"{fetch('http://localhost/')} | grep gunicorn"),
    "node": (":", f"{fetch('http://127.0.0.1:3000/')} | grep Node"),
    "test-services": (":", "psql -h /tmp/test-services -U postgres -c 'table notes'"),
}
"""For each example, a request to send and a command that succeeds once the example works."""


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_works_as_a_service(machine, example):
    unit, (ask, proof) = f"lowsuper@{example}", EXAMPLES[example]
    machine.run("systemctl stop lowsuper@quickstart")  # other tests need its ports
    try:
        machine.run(f"systemctl start {unit}; {ask}", timeout=300.0)
        machine.wait(proof)
        assert {"running", "ready"} & set(machine.run(f"lowsuper -n {example} status").split())
    finally:
        # Smart daemons would outlive the unit.
        machine.run(f"lowsuper -n {example} stop '*'; systemctl stop {unit}", check=False)


def test_legion_has_one_lord_and_the_next_takes_over(tmp_path_factory):
    names = ["node1", "node2", "node3"]
    with open_hosts(names, tmp_path_factory.mktemp("nodes")) as nodes:
        first, second, _ = nodes
        for node in nodes:
            node.run(f"systemctl is-active {LEGION}")

        def find_lords():
            command = f"if {IS_LORD} >/dev/null 2>&1; then echo lord; fi"
            return [node.name for node in nodes if node.run(command).strip() == "lord"]

        first.wait(IS_LORD, FAILOVER)
        assert find_lords() == ["node1"]
        first.run(f"systemctl stop {LEGION}")
        second.wait(IS_LORD, FAILOVER)
        assert find_lords() == ["node2"]
        first.run(f"systemctl start {LEGION}")
        first.wait(IS_LORD, FAILOVER)
        assert find_lords() == ["node1"]


def test_appliance_has_lowsuper_as_init(tmp_path_factory):
    with open_hosts(["appliance"], tmp_path_factory.mktemp("machine")) as (machine,):
        assert machine.run("readlink /proc/1/exe").endswith("/lowsuper-init\n")
        machine.run("lowsuper is-active dhcp-eth0 ssh console")
        machine.run("touch /srv/written")  # the root is not read-only
