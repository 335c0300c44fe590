"""The DHCP client of `lowsuper boot`, against a server in another network namespace."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.machine import LEASE_SCRIPT, POWEROFF
from lowsuper.init.channel import DOWN, SHUTDOWN
from lowsuper.network.dhcp import HANDLER
from tests.support.hosts.machines import Machine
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

    def begin(text, links="eth0"):
        (tmp_path / "etc/lowsuper/init.ini").write_text(text)
        machines.append(Machine(tmp_path, env={"TEST_LINK": links}))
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


@pytest.mark.slow
def test_cable_moved_to_another_network_gets_a_new_lease(start):
    machine = start(
        "[machine]\nlink = eth0,dhcp\n[daemon:server]\ncommand = unshare --net sh /etc/serve\n"
    )
    routes = {"default via 10.0.0.1", "10.0.0.0/24", "192.0.2.0/24 via 10.0.0.2", "198.51.100.0/24"}
    assert describe(machine) == (1400, routes, ["a.example", "b.example"])
    machine.run("sh", "-c", "echo >/run/move")
    machine.wait_line("dhcp: eth0: leased 10.1.0.5/24", timeout=120)
    assert describe(machine) == (1500, {"default via 10.1.0.1", "10.1.0.0/24"}, ["c.example"])


@pytest.mark.slow
def test_renewal_replaces_the_routes_and_keeps_a_configured_mtu(start):
    machine = start("[machine]\nlink = eth0,dhcp,mtu=1300\n[daemon:dhcp-eth0]\ncommand = sleep 999")

    def renew(*options):
        lease = ("interface=eth0", "ip=10.0.0.5", "mtu=1400", "router=10.0.0.1", "dns=10.0.0.1")
        machine.run("sh", "-c", 'env "$@" || :', "sh", *lease, *options, LEASE_SCRIPT, "renew")
        mtu, routes, _ = describe(machine)
        assert mtu == 1300
        return routes - {"10.0.0.0/24"}

    # The first route is invalid, which must not affect the others.
    routes = renew("staticroutes=192.0.2.1/33 10.0.0.2 192.0.2.0/24 10.0.0.2 0.0.0.0/0 10.0.0.3")
    assert routes == {"default via 10.0.0.3", "192.0.2.0/24 via 10.0.0.2"}
    assert renew("routes=192.0.2.7/10.0.0.2") == {"default via 10.0.0.1", "192.0.2.7 via 10.0.0.2"}
    assert renew("router=") == set()


IDLE_CLIENT = "[daemon:dhcp-eth0]\ncommand = sleep 999\n"


def send_event(machine, event, name="eth0", network="10.0.0"):
    lease = (f"interface={name}", f"ip={network}.5", f"router={network}.1", f"dns={network}.1")
    machine.run("sh", "-c", 'umask 077; exec env "$@"', "sh", *lease, LEASE_SCRIPT, event)


def wait_until(machine, condition):
    machine.run("sh", "-c", f"until {condition}; do sleep 0.05; done")


@pytest.mark.slow
def test_lease_leaves_other_addresses_alone(start):
    machine = start(f"[machine]\nlink = eth0,address=10.7.0.9/24\nlink = eth0,dhcp\n{IDLE_CLIENT}")
    send_event(machine, "deconfig")
    send_event(machine, "bound")
    machine.run("ip", "address", "add", "10.0.0.77/24", "dev", "eth0")
    send_event(machine, "deconfig")
    lines = machine.run("ip", "-4", "-o", "address", "show", "eth0").splitlines()
    assert {line.split()[3] for line in lines} == {"10.7.0.9/24", "10.0.0.77/24"}
    assert not machine.run("ip", "route", "show", "default")


@pytest.mark.slow
def test_first_listed_link_with_a_carrier_takes_priority(start):
    clients = IDLE_CLIENT + IDLE_CLIENT.replace("eth0", "eth1")
    machine = start(f"[machine]\nlink = eth1,dhcp\nlink = eth0,dhcp\n{clients}", "eth0 eth1")
    for number in (0, 1):
        machine.run("ip", "link", "set", f"far-eth{number}", "up")
        send_event(machine, "bound", f"eth{number}", f"10.{number}.0")
    assert machine.run("cat", "/etc/resolv.conf").split()[1::2] == ["10.1.0.1", "10.0.0.1"]
    wait_until(machine, "! ip route | grep -q linkdown")
    assert "eth1" in machine.run("ip", "route", "get", "192.0.2.1")
    machine.run("ip", "link", "set", "far-eth1", "down")
    wait_until(machine, "ip route get 192.0.2.1 | grep -q eth0")


@pytest.mark.slow
def test_lease_is_applied_although_the_first_attempt_is_killed(start):
    machine = start(f"[machine]\nlink = eth0,dhcp\n{IDLE_CLIENT}")
    once = "os.path.exists('/run/once') or os.mkdir('/run/once') or os.kill(os.getpid(), 9)"
    machine.run("sed", "-i", f"1a import os; {once}", HANDLER)
    send_event(machine, "bound")
    assert "10.0.0.5/24" in machine.run("ip", "address")


def test_every_user_can_read_name_servers_behind_a_dangling_link(start):
    machine = start(f"[machine]\nlink = eth0,dhcp\n{IDLE_CLIENT}")
    machine.run("ln", "-sf", "/run/resolver/stub/resolv.conf", "/etc/resolv.conf")
    send_event(machine, "bound")
    paths = ("/run/resolver", "/run/resolver/stub", "/etc/resolv.conf")
    assert machine.run("stat", "-Lc%a", *paths).split() == ["755", "755", "644"]


@pytest.mark.slow
def test_client_that_a_reload_adds_can_apply_its_lease(start):
    machine = start("[machine]\nlink = eth0\n[daemon:a]\ncommand = sleep 999\n")
    text = f"[machine]\nlink = eth0,dhcp\n{IDLE_CLIENT}"
    machine.run("sh", "-c", 'echo "$0" >/etc/lowsuper/init.ini', text)
    machine.run("sh", "-c", "kill -HUP $(cat /proc/1/task/1/children | cut -d' ' -f1)")
    machine.wait_started("dhcp-eth0")
    send_event(machine, "bound")
    assert "10.0.0.5/24" in machine.run("ip", "address")


def test_static_settings_of_a_late_link_return_after_it_was_down(start):
    keys = "link = eth0,address=10.1.0.9/24\nlink = eth0,address=10.0.0.9/24,gateway=10.0.0.1"
    machine = start(f"[machine]\n{keys}\n[daemon:a]\ncommand = sleep 999\n")
    machine.run("ip", "link", "delete", "eth0")
    machine.run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "far-eth0")
    machine.run("ip", "link", "set", "far-eth0", "up")
    wait_until(machine, "ip route | grep -q default")
    machine.run("sh", "-c", "ip link set eth0 down; ip link set eth0 up")
    wait_until(machine, "ip route | grep -q default")
    assert "10.1.0.9/24" in machine.run("ip", "address")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "number", "servers"),
    [("deconfig", 0, ["10.1.0.1"]), ("renew", 1, ["10.1.0.1", "10.0.0.1"])],
)
def test_name_servers_of_a_removed_link_give_way(start, event, number, servers):
    clients = IDLE_CLIENT + IDLE_CLIENT.replace("eth0", "eth1")
    machine = start(f"[machine]\nlink = eth0,dhcp\nlink = eth1,dhcp\n{clients}", "eth0 eth1")
    for each in (0, 1):
        send_event(machine, "bound", f"eth{each}", f"10.{each}.0")
    machine.run("ip", "link", "delete", "eth0")
    send_event(machine, event, f"eth{number}", f"10.{number}.0")
    assert machine.run("cat", "/etc/resolv.conf").split()[1::2] == servers


def test_lease_is_applied_although_run_is_mounted_noexec(start):
    mount = "mount = run:/run:tmpfs:nodev,noexec,nosuid"
    machine = start(f"[machine]\n{mount}\nlink = eth0,dhcp\n{IDLE_CLIENT}")
    send_event(machine, "bound")
    assert "10.0.0.5/24" in machine.run("ip", "address")
    machine.run("sh", "-c", "cp /bin/true /run/lowsuper/other && ! /run/lowsuper/other")


def test_every_static_gateway_has_a_route_and_the_last_takes_priority(start):
    keys = "".join(
        f"link = eth{n},address=10.{n}.0.9/24,gateway=10.{n}.0.1\n"
        f"link = eth{n},address=fd0{n}::9/64,gateway=fd0{n}::1\n"
        for n in (0, 1)
    )
    machine = start(f"[machine]\n{keys}[daemon:a]\ncommand = sleep 999\n", "eth0 eth1")

    def list_gateways():
        routes = (machine.run("ip", family, "route", "show", "default") for family in ("-4", "-6"))
        return [line.split()[2] for line in "".join(routes).splitlines()]

    everything = ["10.1.0.1", "10.0.0.1", "fd01::1", "fd00::1"]
    assert list_gateways() == everything
    machine.run("ip", "link", "set", "eth1", "down")
    assert list_gateways() == ["10.0.0.1", "fd00::1"]
    machine.run("sh", "-c", "ip link set far-eth1 up; ip link set eth1 up")
    wait_until(machine, "ip -6 route show default | grep -q eth1")
    assert list_gateways() == everything


SLOW_TO_STOP = """
[machine]
link = eth0,dhcp
[daemon:slow]
command = sh -c 'mkfifo /run/go; sleep 999 & trap "read _ </run/go; exit" TERM; touch /run/up; wait'
ready = file:/run/up
stop_timeout = 10m
"""


@pytest.mark.parametrize("keys", ["", "pidfile = /run/slow.pid\ndaemonize = true\n"])
def test_address_outlasts_the_other_daemons_at_a_power_off(start, keys):
    machine = start(SLOW_TO_STOP + keys + "[daemon:server]\ncommand = unshare --net sh /etc/serve")
    # Without its namespace, the server would take the cable with it.
    namespace = f"/proc/{machine.pid_of('server')}/ns/net"
    machine.run("sh", "-c", f"touch /run/far; mount --bind {namespace} /run/far")
    machine.send(SHUTDOWN, POWEROFF, 600_000)
    machine.wait_event("DaemonStopped", name="server")
    machine.expect_no_event("DaemonStopping", name="dhcp-eth0")
    assert "10.0.0.5/24" in machine.run("ip", "address")
    machine.run("sh", "-c", "echo >/run/go")
    machine.wait_event("DaemonStopped", name="dhcp-eth0")
    assert machine.receive(DOWN) == (POWEROFF, 0)
    assert machine.wait() == 0


def test_own_client_does_not_wait_at_a_power_off(start):
    machine = start(SLOW_TO_STOP + IDLE_CLIENT)
    machine.send(SHUTDOWN, POWEROFF, 600_000)
    machine.wait_event("DaemonStopped", name="dhcp-eth0")
    machine.run("sh", "-c", "echo >/run/go")
    assert machine.wait() == 0


@pytest.mark.slow
def test_missing_lease_is_not_blamed_on_a_key(tmp_path):
    (tmp_path / "etc/lowsuper").mkdir(parents=True)
    (tmp_path / "etc/lowsuper/init.ini").write_text(
        "[machine]\nlink = eth0,dhcp\n[daemon:idle]\ncommand = sleep 1000\n"
    )
    machine = Machine(tmp_path, env={"TEST_LINK": "eth0"})
    try:
        line = machine.wait_line("dhcp-eth0: warning: not ready", timeout=90).string
    finally:
        machine.end()
    assert "DHCP server" in line
    assert "ready key" not in line
