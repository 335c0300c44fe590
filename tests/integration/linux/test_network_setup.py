"""Addresses, packet filters and resolv.conf, each in namespaces of its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.masters import DEADLINE, needs_root

pytestmark = needs_root


def run_isolated(setup, code):
    """Run a shell command and then Python code in new namespaces; return the output."""
    script = f'{setup}; exec "$0" -c "$1"'
    argv = ("unshare", "--net", "--mount", "sh", "-ec", script, sys.executable, code)
    return subprocess.check_output(argv, text=True, timeout=DEADLINE)


# The interface lo takes the place of pasta's.
FILTERED = """
import os, socket
from lowsuper.core.spec.publish import PublishedPort
from lowsuper.network import udp_filter

udp_filter.INTERFACE = "lo"
udp_filter.read_version = lambda path: ""
netns = os.open("/proc/self/ns/net", os.O_RDONLY)
if udp_filter.install("", netns, []):
    print("unsupported")
    raise SystemExit
"""
FILTER = f"""{FILTERED}
published = range(1000, 1400, 2)
ports = [PublishedPort("0.0.0.0", each, each, "udp") for each in published]
assert not udp_filter.install("", netns, ports)
for port in (1, *range(990, 1410), 65535):
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", port))
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.sendto(b"new", ("127.0.0.1", port))
        server.settimeout(10 if port in published else 0)
        try:
            server.recv(9)
        except BlockingIOError:
            continue
        assert port in published, port
"""


def test_filter_admits_exactly_the_published_ports_however_many():
    if "unsupported" in run_isolated("ip link set lo up", FILTER):
        pytest.skip("needs: nftables")


UPGRADE = f"""{FILTERED}
udp_filter.read_version = lambda path: udp_filter.AUGUST_2024
assert not udp_filter.install("", netns, [PublishedPort("0.0.0.0", 53, 53, "udp")])
with socket.socket(type=socket.SOCK_DGRAM) as server:
    server.bind(("127.0.0.1", 53))
    server.sendto(b"new", ("127.0.0.1", 53))
    server.settimeout(10)
    server.recv(9)
"""


def test_filter_of_an_old_pasta_closes_no_port_after_its_upgrade():
    if "unsupported" in run_isolated("ip link set lo up", UPGRADE):
        pytest.skip("needs: nftables")


PAIR = "ip link add eth0 type veth peer far0; ip link set far0 up"
CONFIGURE = """
import contextlib, os
from lowsuper.config.instance.network import build_link
from lowsuper.network import netlink

link, _ = build_link("plain", "eth0", {!r}.split(","))
with contextlib.suppress(OSError):
    netlink.configure(link, [link])
os.system("ip -4 address; ip route")
os.system("ip link set eth0 down; ip link set eth0 up; echo restored")
with contextlib.suppress(OSError):
    netlink.restore(link, [link])
os.system("ip route")
"""


def test_ipv4_works_although_ipv6_is_disabled():
    setup = f"{PAIR}; echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6 || :"
    link = "address=fd00::2/64,address=10.9.0.2/24,gateway=fd00::1,gateway=10.9.0.1"
    for output in run_isolated(setup, CONFIGURE.format(link)).split("restored"):
        assert "default via 10.9.0.1" in output


def test_subnet_has_a_broadcast_address():
    output = run_isolated(PAIR, CONFIGURE.format("address=10.9.0.2/23,address=10.8.0.0/31"))
    assert "10.9.0.2/23 brd 10.9.1.255" in output
    assert "10.8.0.0/31 scope" in output


NAME_SERVERS = """
import os
from lowsuper.network import resolv_conf

resolv_conf.PATH = "{0}/etc/resolv.conf"
resolv_conf.FALLBACK_PATH = "{0}/resolv.conf"
resolv_conf.write_servers(["192.0.2.1"])
print(open(resolv_conf.PATH).read())
os.utime(resolv_conf.PATH, (0, 0))
resolv_conf.write_servers(["192.0.2.1"])
print("rewritten" if os.stat(resolv_conf.PATH).st_mtime else "")
"""


def test_renewal_leaves_an_unchanged_resolv_conf_alone(tmp_path):
    assert "rewritten" not in run_isolated("true", NAME_SERVERS.format(tmp_path))


def test_name_servers_are_set_on_a_full_disk(tmp_path):
    etc = tmp_path / "etc"
    etc.mkdir()
    setup = f"mount -t tmpfs -o size=4k none {etc}; cat /dev/zero >{etc}/filler || :"
    assert "nameserver 192.0.2.1" in run_isolated(setup, NAME_SERVERS.format(tmp_path))


def test_ipv6_works_although_the_ipv4_gateway_is_rejected():
    link = "address=10.9.0.2/24,address=fd00::2/64,gateway=10.9.0.255,gateway=fd00::1"
    code = CONFIGURE.format(link).replace("ip route", "ip -6 route")
    for output in run_isolated(PAIR, code).split("restored"):
        assert "default via fd00::1" in output


def test_host_bits_of_a_route_are_cleared():
    setup = f"{PAIR}; ip link set eth0 up; ip address add 10.9.0.2/24 dev eth0"
    code = """
import os
from lowsuper.network import netlink

route = netlink.NetlinkClient(), netlink.find_index("eth0"), "192.0.2.132/25"
netlink.add_route(*route, "10.9.0.1")
os.system("ip route; echo removed")
netlink.remove_route(*route, 0)
os.system("ip route")
"""
    before, after = run_isolated(setup, code).split("removed")
    assert "192.0.2.128/25 via 10.9.0.1" in before
    assert "192.0.2" not in after
