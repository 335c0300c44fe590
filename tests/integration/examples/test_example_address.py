"""Test the floating IP address example on three nodes, as seen by a client."""

from __future__ import annotations

import contextlib
import subprocess

import pytest

from tests.support.events import BECAME_LORD
from tests.support.hosts.networks import Host
from tests.support.masters import find_program, needs_root
from tests.support.polling import retry
from tests.support.programs.real_programs import read_example

pytestmark = needs_root

URL = "http://10.0.0.9/"
NODES = (1, 2, 3)

NGINX = """
user root;
pid {T}/nginx{node}.pid;
error_log {T}/error{node}.log;
worker_processes 1;
events {{ worker_connections 64; }}
http {{
  access_log off;
  client_body_temp_path {T}/body{node};
  proxy_temp_path {T}/proxy{node};
  fastcgi_temp_path {T}/fastcgi{node};
  uwsgi_temp_path {T}/uwsgi{node};
  scgi_temp_path {T}/scgi{node};
  server {{ listen 80; return 200 {node}; }}
}}
"""


@pytest.fixture
def switch():
    """Connect hosts through their eth0; yield the switch and the hosts."""
    with contextlib.ExitStack() as stack:
        setup = "ip link add br0 type bridge; ip addr add 10.0.0.100/24 dev br0; ip link set br0 up"
        middle = stack.enter_context(contextlib.closing(Host(setup)))
        hosts = {}
        for node in NODES:
            host = hosts[node] = stack.enter_context(contextlib.closing(Host()))
            peer = ("peer", "name", "eth0", "netns", str(host.pid))
            middle.run("ip", "link", "add", f"port{node}", "type", "veth", *peer)
            middle.run("ip", "link", "set", f"port{node}", "master", "br0", "up")
            host.run("ip", "address", "add", f"10.0.0.{node}/24", "dev", "eth0")
            host.run("ip", "link", "set", "eth0", "up")
            host.run("ip", "route", "add", "default", "via", "10.0.0.100")
        yield middle, hosts


def find_responder(client: Host) -> str:
    """Wait for a response from the address and return the responder.

    The response must arrive before the client would refresh its ARP entry.
    """
    command = ("curl", "--silent", "--max-time", "1", URL)
    return retry(lambda: client.run(*command), subprocess.CalledProcessError, timeout=15)


@pytest.mark.slow
def test_address_fails_over_when_its_node_stops(masters, switch):
    client, hosts = switch
    directory = masters.directory
    (directory / "secret").write_text("one-secret-for-all-that-is-long-enough\n")
    nodes = {}
    for node, host in hosts.items():
        conf = directory / f"nginx{node}.conf"
        conf.write_text(NGINX.format(T=directory, node=node))
        text = read_example(
            "address",
            nginx=f"{find_program('nginx')} -e {directory}/error{node}.log -c {conf} -g",
            secret=f"{directory}/secret",
            valor=f":9191 {100 - node} ",
        )
        nodes[node] = masters.begin(text, name=f"node{node}.ini", prefix=host.prefix)
    nodes[1].wait_line(BECAME_LORD)
    assert find_responder(client) == "1"
    assert nodes[1].stop() == 0, nodes[1].text
    nodes[2].wait_line(BECAME_LORD)
    assert find_responder(client) == "2"
    assert "10.0.0.9" not in hosts[1].run("ip", "address", "show", "dev", "eth0")
