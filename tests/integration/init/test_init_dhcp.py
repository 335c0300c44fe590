"""The DHCP client of `lowsuper boot`, against a server in another network namespace."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.machine import LEASE_SCRIPT
from tests.support.machines import Machine
from tests.support.masters import needs_root

pytestmark = needs_root

# The cable leads to network 10.0.0.0/24, and to 10.1.0.0/24 once a line is written to /run/move.
SERVE = """
serve() {
  ip link set far-eth0 down
  ip address flush dev far-eth0
  ip address add 10.$1.0.1/24 dev far-eth0
  printf '%s\\n' "start 10.$1.0.5" "end 10.$1.0.5" 'interface far-eth0' \\
    "lease_file /run/$1.leases" 'pidfile /run/server.pid' 'option subnet 255.255.255.0' \\
    "option router 10.$1.0.1" "option dns 10.$1.0.1" "$2" >/run/$1.conf
  : >/run/$1.leases
  ip link set far-eth0 up
  busybox udhcpd -f /run/$1.conf &
}
nsenter --net=/proc/1/ns/net ip link set far-eth0 netns $$
mkfifo /run/move
serve 0 'option mtu 1400
option search a.example b.example
option staticroutes 192.0.2.0/24 10.0.0.2, 198.51.100.0/24 0.0.0.0'
read -r _ </run/move
kill $!
wait
serve 1 'option domain c.example'
wait
"""


@pytest.fixture
def start(tmp_path):
    machines = []
    (tmp_path / "etc/lowsuper").mkdir(parents=True)
    (tmp_path / "etc/serve").write_text(SERVE)

    def begin(text):
        (tmp_path / "etc/lowsuper/init.ini").write_text(text)
        machines.append(Machine(tmp_path, env={"TEST_LINK": "eth0"}))
        return machines[-1].wait_ready()

    yield begin
    for machine in machines:
        machine.end()


def describe(machine):
    """Return the MTU, the routes and the search list."""
    lines = machine.run("ip", "route").splitlines()
    routes = {line.partition(" dev ")[0] for line in lines}
    search = machine.run("sed", "-n", "s/^search //p", "/etc/resolv.conf").split()
    return int(machine.run("cat", "/sys/class/net/eth0/mtu")), routes, search


def test_cable_moved_to_another_network_gets_a_new_lease(start):
    machine = start(
        "[machine]\nlink = eth0,dhcp\n[daemon:server]\ncommand = unshare --net sh /etc/serve\n"
    )
    routes = {"default via 10.0.0.1", "10.0.0.0/24", "192.0.2.0/24 via 10.0.0.2", "198.51.100.0/24"}
    assert describe(machine) == (1400, routes, ["a.example", "b.example"])
    machine.run("sh", "-c", "echo >/run/move")
    machine.wait_line("dhcp: eth0: leased 10.1.0.5/24", timeout=120)
    assert describe(machine) == (1500, {"default via 10.1.0.1", "10.1.0.0/24"}, ["c.example"])


def test_renewal_replaces_the_routes_and_keeps_a_configured_mtu(start):
    machine = start("[machine]\nlink = eth0,dhcp,mtu=1300\n[daemon:dhcp-eth0]\ncommand = sleep 999")

    def renew(*options):
        lease = ("interface=eth0", "ip=10.0.0.5", "mtu=1400", "router=10.0.0.1", "dns=10.0.0.1")
        machine.run("sh", "-c", 'env "$@" || :', "sh", *lease, *options, LEASE_SCRIPT, "renew")
        mtu, routes, _ = describe(machine)
        assert mtu == 1300
        return routes - {"10.0.0.0/24"}

    # The first route is invalid, which must not affect the others.
    routes = renew("staticroutes=192.0.2.1/8 10.0.0.2 192.0.2.0/24 10.0.0.2 0.0.0.0/0 10.0.0.3")
    assert routes == {"default via 10.0.0.3", "192.0.2.0/24 via 10.0.0.2"}
    assert renew("routes=192.0.2.7/10.0.0.2") == {"default via 10.0.0.1", "192.0.2.7 via 10.0.0.2"}
    assert renew("router=") == set()
