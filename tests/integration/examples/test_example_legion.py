"""The example legion sends each task once, with real Celery, RedBeat and Redis."""

from __future__ import annotations

import contextlib
import importlib.util
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.events import BECAME_LORD
from tests.support.hosts.networks import Host
from tests.support.legion.legions import FREQ, TOLERANCE
from tests.support.legion.virtual_network import VirtualNetwork
from tests.support.masters import find_program, need, needs_root, replace_file, send, wait_text
from tests.support.polling import retry
from tests.support.programs.real_programs import read_example, read_pid

pytestmark = [needs_root, pytest.mark.slow]

TAKEOVER = 90  # seconds for an election and Celery's start on a busy host

# The clock is a file, so that days pass at once. "ticks" shows who has handled which time.
TASKS = """\
import datetime, os, pathlib
from celery import Celery, schedules, signals

def read_clock():
    return pathlib.Path("clock").read_text()

def record(name, time):
    with open(name, "a") as file:
        file.write(f"{os.environ['NODE']} {time}\\n")

class Application(Celery):
    def now(self):
        return datetime.datetime.fromisoformat(f"2030-01-{read_clock()}+00:00")

@signals.before_task_publish.connect(sender="bill")
def record_task(**_):
    record("sent", read_clock())

@signals.beat_init.connect
def record_ticks(sender, **_):
    def tick(original=sender.scheduler.tick):
        time = read_clock()
        delay = original()
        if delay > 0:
            record("ticks", time)
        return min(delay, 0.2)
    sender.scheduler.tick = tick

app = Application(broker="memory://")
app.conf.beat_schedule = {"bill": {"task": "bill", "schedule": schedules.crontab(0, 4)}}
"""


class Hosts:
    """The example's three hosts, of which the first has the highest valor."""

    def __init__(self, masters, network):
        self.masters = masters
        self.network = network
        self.directory = masters.directory
        self.nodes = {}
        (self.directory / "secret").write_text("0123456789abcdef" * 2)
        (self.directory / "secret").chmod(0o600)

    def start(self, number):
        text = read_example(
            "legion",
            app=f"{self.directory}\nlegion-freq = {FREQ}\nlegion-tolerance = {TOLERANCE}",
            celery=f"= {Path(sys.executable).with_name('celery')} -A",
            secret=f"{self.directory}/secret",
            valor=f":9191 {100 - 10 * number} ",
        )
        text = text[text.index("[lowsuper]") :].replace("/run/celery", f"{self.directory}/{number}")
        self.nodes[number] = self.masters.begin(
            f"{text}env = NODE={number}\n",
            name=f"node{number}.ini",
            prefix=self.network.places[number].prefix,
        )

    def start_redis(self):
        """Return the master of a server on the third host."""
        place = self.network.places[3]
        command = f"{find_program('redis-server')} --protected-mode no --appendonly yes"
        text = f"[daemon:redis]\ncommand = {command}\nready = tcp:6379\n"
        return self.masters.start(text, name="redis.ini", prefix=place.prefix)

    def set_clock(self, time):
        replace_file(self.directory / "clock", time)

    def run_until(self, time, lord):
        """Set the clock, and wait until the lord has sent all that is due."""
        self.set_clock(time)
        wait_text(self.directory / "ticks", f"^{lord} {time}$", TAKEOVER)

    def fail_over_around_a_task(self, settings):
        """Let the second host lead before and after the first has sent the task of 04:00."""
        (self.directory / "tasks.py").write_text(TASKS + settings)
        self.set_clock("01T01:00")
        self.start(2)
        self.start(3)
        self.run_until("01T01:00", lord=2)
        self.start(1)
        self.run_until("01T02:00", lord=1)
        self.run_until("01T04:00", lord=1)
        # As in a power failure, beat gets no chance to release a lock.
        self.nodes[1].signal(signal.SIGSTOP)
        send(read_pid(self.directory / "1/beat.pid"), signal.SIGKILL)
        self.nodes[1].kill()
        self.run_until("01T15:00", lord=2)

    def read_sent(self):
        return (self.directory / "sent").read_text().splitlines()


@pytest.fixture
def network():
    found = VirtualNetwork(3)
    yield found
    found.close()


@pytest.fixture
def hosts(network, open_masters):
    open_masters.allow_survivors()
    return Hosts(open_masters, network)


def test_shared_schedule_sends_each_task_once(hosts, network):
    need(importlib.util.find_spec("redbeat"), "RedBeat (pip install .[slow-test])")
    redis = hosts.start_redis()
    lines = re.findall(r"^;   (app\.conf.*\n)", read_example("legion"), re.MULTILINE)
    hosts.fail_over_around_a_task("".join(lines).replace("HOST", network.places[3].address))
    assert hosts.read_sent() == ["1 01T04:00"]

    # A task that falls due while Redis and beat are down is sent late.
    assert redis.stop() == 0
    hosts.nodes[2].wait_event("DaemonDied", name="beat", within=TAKEOVER)
    hosts.set_clock("02T04:30")
    hosts.start_redis()
    hosts.run_until("02T04:30", lord=2)
    assert hosts.read_sent() == ["1 01T04:00", "2 02T04:30"]


def test_schedule_files_still_work_but_repeat_a_task(hosts):
    hosts.fail_over_around_a_task("")
    assert hosts.read_sent() == ["1 01T04:00", "2 01T15:00"]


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
    """Test the floating IP address example on three nodes, as seen by a client."""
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
