"""The legion agent as a real process: elections, sandboxing and malformed packets."""

from __future__ import annotations

import base64
import contextlib
import os
import random
import re
import select
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.legion import EtcdSpec, LegionSpec
from lowsuper.core.spec.values import ConfigOrigin, Secret
from lowsuper.legion import messages
from lowsuper.legion.promises import PromiseFile
from lowsuper.legion.udp.cipher import create_cipher
from lowsuper.legion.udp.driver import PACKET_BATCH, UdpDriver
from lowsuper.legion.udp.packet import Packet, encode
from tests.support.hosts.networks import Host
from tests.support.legion.legion_agents import (
    FREQ,
    SECRET,
    TOLERANCE,
    UID,
    Agents,
    endpoint,
    free_ports,
    make_legion,
    now,
    rss_of,
)
from tests.support.legion.legions import uwsgi_binary
from tests.support.masters import DEADLINE, NOBODY, need, needs_root

GROUP, GROUP6 = "225.1.1.1", "ff15::91"
LOOPBACK = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


@pytest.fixture
def agents():
    found = Agents()
    yield found
    found.close()


@pytest.fixture
def network():
    # Loopback has no multicast of IPv6.
    host = Host(
        "ip route add 224.0.0.0/4 dev lo; echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad"
        "; ip link add v0 type veth peer name v1; ip link set v0 up"
        "; ip -6 addr add fd91::1/64 dev v0"
    )
    yield host
    host.close()


def start_unicast(agents, count=2, hosts=LOOPBACK, timeout=SECOND // 10, **fields):
    """Start agents that know each other, the last one with the highest valor."""
    addresses = free_ports(*hosts[:count])
    return [
        agents.start(
            make_legion(
                address,
                tuple(each for each in addresses if each != address),
                **{"valor": 10 + number, **fields},
            ),
            timeout=timeout,
        )
        for number, address in enumerate(addresses)
    ]


def wait_lord(agents, lord):
    """Wait until an agent is the lord and all others agree."""
    agents.wait(lambda: lord.leads)
    live = [each for each in agents.all if not each.is_closed]
    agents.wait(lambda: all(each.of(messages.LegionStatus) for each in live))
    agents.wait(lambda: all(each.last(messages.LegionStatus).lord == lord.uuid for each in live))


# Elections.


@pytest.mark.timing
@pytest.mark.parametrize("cipher", ["aes-256-gcm", "chacha20-poly1305", "aes-256-cbc", "bf-cbc"])
def test_two_agents_elect_the_higher_valor_and_hand_over(agents, cipher):
    low, high = start_unicast(agents, cipher=cipher, quorum=2, tolerance=SECOND)
    wait_lord(agents, high)
    assert low.occurred()[:2] == ["setup", "node-joined"]
    assert "join" in low.occurred()
    assert high.occurred().count("lord") == 1
    leases = len(high.of(messages.Lease))
    agents.wait(lambda: len(high.of(messages.Lease)) >= leases + 3)
    assert not low.of(messages.Lease)
    high.send(messages.Quit("the master is stopping"))
    agents.wait(lambda: high.is_closed)
    assert isinstance(high.received[-1], messages.AgentExiting)
    assert high.wait() == 0
    assert high.occurred()[-2:] == ["unlord", "death"]
    agents.wait(lambda: "node-left" in low.occurred())
    assert "node0 (valor 10) joined" in high.log_lines()
    assert "node1 (valor 11) left: announced its departure" in low.log_lines()


@pytest.mark.timing
def test_killed_lord_is_replaced_only_after_its_lease_expires(agents):
    low, middle, high = start_unicast(agents, 3)
    wait_lord(agents, high)
    agents.wait(lambda: len(high.of(messages.Lease)) >= 3)
    high.kill()
    agents.wait(lambda: high.is_closed)
    until = high.last(messages.Lease).until
    killed = now()
    agents.wait(lambda: middle.leads)
    first = middle.received.index(middle.of(messages.Lease)[0])
    assert middle.times[first] > until
    assert middle.times[first] < killed + TOLERANCE + 6 * FREQ + 2 * SECOND
    assert not low.of(messages.Lease)


def test_isolated_lord_resigns_before_its_lease_is_over(agents):
    # The lord resigns one stop timeout early, and the test must read the message in that time.
    low, high = start_unicast(agents, timeout=3 * SECOND, tolerance=7 * SECOND)
    wait_lord(agents, high)
    low.kill()
    agents.wait(lambda: high.of(messages.Resign))
    resigned = high.last(messages.Resign)
    at = high.times[high.received.index(resigned)]
    assert at < resigned.until
    assert resigned.until == high.last(messages.Lease).until
    agents.wait(lambda: "unlord" in high.occurred())
    agents.wait(lambda: "no quorum" in high.last(messages.LegionStatus).note)


def test_silent_master_loses_leadership(agents):
    _, middle, high = start_unicast(agents, 3, tolerance=4 * SECOND)  # no stall ends a lease
    high.answers = False
    agents.wait(lambda: high.of(messages.Lease))
    agents.wait(lambda: high.of(messages.Resign))
    assert high.last(messages.Resign).why == "the master is not responding"
    agents.wait(lambda: middle.leads)
    high.answers = True
    high.send(messages.BusyReport("web", False, high.last(messages.Lease).until))
    wait_lord(agents, high)
    assert middle.last(messages.Resign).why == "node2 has a higher valor"


@pytest.mark.timing
@needs_root
def test_agents_of_ipv6_elect(agents):
    _, high = start_unicast(agents, hosts=("::1", "::1"), tolerance=SECOND)
    wait_lord(agents, high)
    port = high.log_lines()[0].rpartition(":")[2]
    assert high.log_lines()[0] == f"listening on [::1]:{port}"


@pytest.mark.timing
@needs_root
@pytest.mark.parametrize("group", [GROUP, GROUP6, f"{GROUP6}%v0"])
def test_agents_of_one_host_share_a_multicast_group(agents, network, group):
    address = endpoint(group, 9191)
    low, high = (
        agents.start(
            make_legion(address, (address,), valor=valor, multicast=True, tolerance=SECOND),
            prefix=network.prefix,
        )
        for valor in (1, 2)
    )
    wait_lord(agents, high)
    assert [node.name for node in low.last(messages.LegionStatus).nodes] == ["node0", "node1"]


@needs_root
@pytest.mark.parametrize("is_multicast", [True, False])
def test_lord_returns_when_its_interface_is_created_again(agents, network, is_multicast):
    def create_link():
        network.busybox("ip", "link", "add", "e0", "type", "veth")
        network.busybox("ip", "link", "set", "e0", "up")
        for host in ("fe80::1/64", "fe80::2/64"):
            network.busybox("ip", "-6", "addr", "add", host, "dev", "e0")

    create_link()
    hosts = ("ff02::91", "ff02::91") if is_multicast else ("fe80::1", "fe80::2")
    first, second = (endpoint(f"{host}%e0", 9191) for host in hosts)
    _, high = (
        agents.start(
            make_legion(own, (other,), valor=valor, multicast=is_multicast, tolerance=SECOND),
            prefix=network.prefix,
        )
        for valor, own, other in ((1, first, second), (2, second, first))
    )
    wait_lord(agents, high)
    network.busybox("ip", "link", "del", "e0")
    agents.wait(lambda: not high.leads)
    create_link()
    wait_lord(agents, high)


@pytest.mark.timing
def test_follower_is_suspended_while_its_master_reads_nothing(agents):
    low, hung, high = start_unicast(agents, 3, tolerance=SECOND)
    wait_lord(agents, high)
    agents.all.remove(hung)
    try:
        agents.read_for(1)
        high.send(messages.Quit("the master is stopping"))
        agents.wait(lambda: low.leads)
    finally:
        agents.all.append(hung)
    agents.wait(lambda: hung.of(messages.LegionStatus, state="suspended"))
    suspension = hung.received.index(hung.of(messages.LegionStatus, state="suspended")[0])
    assert not any(isinstance(each, messages.Lease) for each in hung.received[:suspension])
    wait_lord(agents, hung)


def test_agent_of_two_legions_leaves_both(agents):
    first, second, other = free_ports(*LOOPBACK)
    agent = agents.start(
        make_legion(first, (other,), quorum=0),
        make_legion(second, (other,), quorum=0, cipher="aes-128-cbc").replace(name="mail"),
    )
    agents.wait(lambda: {each.legion for each in agent.of(messages.Lease)} == {"web", "mail"})
    agent.send(messages.BusyReport("mail", True, 0))
    agent.send(messages.Quit("the master is stopping"))
    agents.wait(lambda: agent.is_closed)
    assert agent.wait() == 0
    assert {each.legion for each in agent.of(messages.LegionEvent, event="death")} == {
        "web",
        "mail",
    }


def test_agent_exits_cleanly_while_its_threads_are_blocked(agents):
    with socket.socket() as server:
        # The server accepts connections but never responds.
        server.bind(("127.0.0.1", 0))
        server.listen()
        url = f"http://localhost:{server.getsockname()[1]}"
        origin = ConfigOrigin("", 0, "", "")
        legion = LegionSpec("web", origin, valor=1, etcd=EtcdSpec((url,), 5 * SECOND))
        agent = agents.start(legion)
        assert select.select([server], [], [], DEADLINE)[0]
        connection, _ = server.accept()
        with connection:
            assert connection.recv(1)
            agents.wait(lambda: agent.of(messages.LegionStatus))
            agent.send(messages.Quit("the master is stopping"))
            agents.wait(lambda: agent.is_closed)
            assert agent.wait() == 0


def test_failed_hook_suspends_the_node(agents):
    _, middle, high = start_unicast(agents, 3, death_on_lord_error=60 * SECOND)
    wait_lord(agents, high)
    high.send(messages.HookFailed("web"))
    agents.wait(lambda: middle.leads)
    agents.wait(lambda: high.last(messages.LegionStatus).state == "suspended")


def test_scroll_that_is_too_long_is_not_shown(agents):
    addresses = free_ports(*LOOPBACK[:2])
    for address, other, scroll in zip(
        addresses, reversed(addresses), ["x" * 100, "y" * 10], strict=True
    ):
        agents.start(make_legion(address, (other,), scroll=scroll, scroll_max_size=50))
    first, second = agents.all
    agents.wait(lambda: all("node-joined" in each.occurred() for each in agents.all))
    agents.wait(lambda: all(each.of(messages.LegionStatus) for each in agents.all))
    agents.wait(
        lambda: all(len(each.last(messages.LegionStatus).nodes) == 2 for each in agents.all)
    )
    assert first.last(messages.LegionStatus).nodes[1].scroll == "y" * 10
    assert second.last(messages.LegionStatus).nodes[1].scroll == ""


# The agent's interfaces to the master and the network.


def test_status_is_sent_once_per_freq(agents):
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,)))
    agents.wait(lambda: len(agent.of(messages.LegionStatus)) >= 3)
    began = now()
    agent.read()
    count = len(agent.of(messages.LegionStatus))
    agents.wait(lambda: len(agent.of(messages.LegionStatus)) >= count + 10)
    assert now() - began >= 8 * FREQ  # the first one may have been due earlier


def test_agent_exits_immediately_when_its_master_exits(agents):
    low, high = start_unicast(agents)
    wait_lord(agents, high)
    high.channel.close()
    high.is_closed = True
    assert high.wait() == 1
    # The node did not announce its departure: smart daemons may run until the lease expires.
    agents.wait(lambda: "node-left" in low.occurred())
    assert any(
        text.startswith("node1 (valor 11) left: no packet received") for text in low.log_lines()
    )


def test_crash_is_a_traceback_and_exit_code_1(agents):
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,)))
    agents.wait(lambda: agent.received)
    agent.channel.send(b'{"kind":"Nonsense"}')
    assert agent.wait() == 1
    agents.all.remove(agent)
    errors = agent.close()
    assert "Traceback (most recent call last)" in errors
    assert errors.endswith("ValueError: unknown message type\n")
    assert SECRET not in errors


def test_agent_ignores_terminal_signals(agents):
    _, high = start_unicast(agents)
    wait_lord(agents, high)
    for signo in (1, 2, 15):
        high.process.send_signal(signo)
    leases = len(high.of(messages.Lease))
    agents.wait(lambda: len(high.of(messages.Lease)) >= leases + 3)


def test_master_that_does_not_read_costs_no_memory_and_misses_no_lease(agents):
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,), quorum=0), buffer=4608)
    agents.wait(lambda: agent.leads)
    time.sleep(3 * TOLERANCE / SECOND)  # do not read the agent's messages meanwhile
    assert agent.process.poll() is None
    before = now()
    agents.wait(lambda: agent.of(messages.Resign))
    assert agent.last(messages.Resign).why == "the master is not responding"
    assert len(agent.received) < 50
    agents.wait(lambda: agent.last(messages.Lease).until > before and agent.leads)


@needs_root
def test_address_in_use_is_reported_once_and_retried(agents):
    address, other = free_ports(*LOOPBACK[:2])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as holder:
        holder.bind((address.host, address.port))
        agent = agents.start(make_legion(address, (other,)))
        agents.wait(lambda: len(agent.of(messages.LegionStatus)) >= 4)
        problem = f"bind {address.text}: Address already in use"
        assert agent.log_lines() == [f"{problem}; will keep retrying"]
        assert agent.last(messages.LegionStatus).note == problem
        assert agent.occurred() == []
    agents.wait(lambda: "setup" in agent.occurred())
    assert agent.log_lines()[1] == f"listening on {address.text}"


def test_agent_that_never_listened_exits_on_request(agents):
    address, other = free_ports(*LOOPBACK[:2])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as holder:
        holder.bind((address.host, address.port))
        agent = agents.start(make_legion(address, (other,)))
        agents.wait(agent.log_lines)
        agent.send(messages.Quit("the master is stopping"))
        agents.wait(lambda: agent.is_closed)
        assert agent.wait() == 0


@needs_root
def test_unreachable_node_is_reported_once(agents, network):
    first, second = endpoint("127.0.0.1", 9191), endpoint("192.0.2.1", 9191)
    agent = agents.start(make_legion(first, (second,)), prefix=network.prefix)
    agents.wait(lambda: len(agent.of(messages.LegionStatus)) >= 8)
    wanted = "cannot send to 192.0.2.1:9191: Network is unreachable"
    assert agent.log_lines().count(wanted) == 1
    network.busybox("ip", "route", "add", "192.0.2.0/24", "dev", "lo")
    agents.wait(lambda: "sending to 192.0.2.1:9191 works again" in agent.log_lines())


def test_agent_exits_with_an_error_for_an_unavailable_cipher(agents):
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,), cipher="no-such"))
    agents.wait(lambda: agent.is_closed)
    assert agent.log_lines() == ["unknown cipher no-such"]  # the master adds the legion
    assert agent.wait() == 1


# Dropped privileges.


@needs_root
def test_agent_has_no_privileges_and_no_unneeded_resources(agents):
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,)))
    agents.wait(lambda: agent.received)
    assert agent.status("Uid").split() == [str(UID)] * 4
    assert agent.status("Gid").split() == [str(UID)] * 4
    assert agent.status("Groups") == ""
    for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"):
        assert int(agent.status(name), 16) == 0, name
    assert agent.status("NoNewPrivs") == "1"
    assert agent.status("Threads") == "1"
    if os.uname().machine in ("x86_64", "aarch64"):
        assert agent.status("Seccomp") == "2"
    # Only root may inspect the agent; other processes of the same user may not.
    assert os.stat(f"/proc/{agent.pid}/mem").st_uid == 0
    links = {
        int(fd): os.readlink(f"/proc/{agent.pid}/fd/{fd}")
        for fd in os.listdir(f"/proc/{agent.pid}/fd")
    }
    kinds = sorted(re.sub(r":\[\d+\]$", "", link) for fd, link in links.items() if fd > 2)
    assert kinds == ["anon_inode:[eventpoll]", "anon_inode:[timerfd]", "socket", "socket"]
    limits = Path(f"/proc/{agent.pid}/limits").read_text()
    for name, bound in (
        ("core file size", 0),
        ("processes", 0),
        ("open files", max(links) + 1),
        ("address space", r"\d{1,9}"),
    ):
        assert re.search(rf"^Max {name} +({bound}) +\1 ", limits, re.MULTILINE), limits
    assert not any("agent sandbox" in text for text in agent.log_lines())


@needs_root
def test_secret_is_not_readable_by_other_users(agents):
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,)))
    agents.wait(lambda: agent.received)
    for name in ("cmdline", "environ", "comm", "status"):
        assert SECRET.encode() not in Path(f"/proc/{agent.pid}/{name}").read_bytes()
    assert SECRET not in repr(agent.received)


AS_NOBODY = """
import os, prctl, sys
from lowsuper.legion import agent
from lowsuper.legion.udp.cipher import create_cipher
from lowsuper.core.spec.legion import LegionSpec
from lowsuper.core.spec.values import ConfigOrigin
# What is imported when it is needed is perhaps where only root can read.
create_cipher(LegionSpec("", ConfigOrigin("", 0, "", ""), cipher="aes-256-gcm"))
os.setgroups([])
os.setresgid({0}, {0}, {0})
os.setresuid({0}, {0}, {0})
prctl.set_dumpable(1)  # as who has always been that user
sys.exit(agent.main())
"""


@needs_root
def test_agent_that_is_not_root_reports_it_and_works(agents):
    addresses = free_ports(*LOOPBACK[:2])
    for valor, (address, other) in enumerate(zip(addresses, reversed(addresses), strict=True)):
        program = ("-I", "-c", AS_NOBODY.format(NOBODY))
        agents.start(make_legion(address, (other,), valor=valor + 1), program=program)
    low, high = agents.all
    wait_lord(agents, high)
    assert low.status("Uid").split() == [str(NOBODY)] * 4
    assert (
        f"agent sandbox: cannot switch user without root; running as UID {NOBODY}"
        in low.log_lines()
    )
    assert low.status("NoNewPrivs") == "1"
    assert int(low.status("CapEff"), 16) == 0
    assert os.stat(f"/proc/{low.pid}/mem").st_uid == 0


CONFINED = """
import ctypes, errno, mmap, os, socket, sys, threading, time
from lowsuper.legion.sandbox import confine
problems = confine({uid}, {uid}, threads={threads})
assert not problems, problems

def libc(name, *args):
    call = getattr(ctypes.CDLL(None, use_errno=True), name)
    if call(*args) == -1:
        raise OSError(ctypes.get_errno(), name)

def start():
    thread = threading.Thread(target=lambda: None)
    thread.start()
    thread.join()

def connect():
    # There is nobody there; that is not for us to say.
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(("127.0.0.1", 9))

for name, deed in {{
    "read": lambda: os.close(os.open("/etc/passwd", os.O_RDONLY)),
    "write": lambda: os.open("/tmp/x", os.O_WRONLY),
    "create": lambda: os.open("/tmp/x", os.O_WRONLY | os.O_CREAT),
    "connect": connect,
    "thread": start,
    "fork": os.fork,
    "exec": lambda: os.execv("/bin/true", ["true"]),
    "code": lambda: mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_EXEC),
    "data": lambda: mmap.mmap(-1, 4096).close(),
    "signal": lambda: os.kill(os.getppid(), 0),
    "mount": lambda: libc("mount", b"x", b"/tmp", b"tmpfs", 0, None),
    "ptrace": lambda: libc("ptrace", 0, 0, 0, 0),
    "root": lambda: os.setuid(0),
    "unshare": lambda: libc("unshare", 0x10000000),
    "keyring": lambda: libc("syscall", 250, 0, 0, 0, 0, 0),
}}.items():
    try:
        deed()
    except (OSError, RuntimeError) as error:
        print(name, errno.errorcode.get(getattr(error, "errno", None), "no"))
    else:
        print(name, "ok")

def tick():
    while True:
        time.sleep(0.0001)  # it is never at rest for long

# They are ended as they are, by the C library, when the interpreter ends.
for _ in range({threads}):
    threading.Thread(target=tick, daemon=True).start()
"""

ALONE = {
    **dict.fromkeys(("read", "write", "create", "connect", "fork", "exec", "code"), "EPERM"),
    **dict.fromkeys(("signal", "mount", "ptrace", "root", "unshare", "keyring"), "EPERM"),
    "thread": "no",
    "data": "ok",
}
WITH_THREADS = {**ALONE, "read": "ok", "connect": "ok", "thread": "ok"}


@needs_root
@pytest.mark.parametrize(("threads", "wanted"), [(0, ALONE), (8, WITH_THREADS)])
def test_system_call_that_is_not_needed_is_an_error(threads, wanted):
    need(os.uname().machine in ("x86_64", "aarch64"), "a list of system calls for this machine")
    program = CONFINED.format(uid=UID, threads=threads)
    done = subprocess.run(
        [sys.executable, "-I", "-c", program],
        check=True,
        capture_output=True,
        text=True,
        timeout=20,
    )
    assert dict(line.split() for line in done.stdout.splitlines()) == wanted


# Hostile packets.


class Attacker:
    """Sends arbitrary packets to an agent."""

    def __init__(self, legion):
        self.legion, self.seal = legion, create_cipher(legion)
        self.target = (legion.address.host, legion.address.port)
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", 0))
        self.random = random.Random(1)

    def send(self, data: bytes) -> None:
        self.socket.sendto(data, self.target)

    def make(self, **fields: object) -> bytes:
        packet = Packet("web", 5, int(time.time()), "mallory", 1, "m" * 36)
        return self.seal.encrypt(encode(packet.replace(**fields)))

    def kinds(self, valid: list[bytes]) -> list[bytes]:
        """Return one meaningless packet of each kind."""
        draw = self.random
        flipped = bytearray(draw.choice(valid))
        flipped[draw.randrange(4, len(flipped))] ^= 1 << draw.randrange(8)
        # CBC is not authenticated, so a changed bit can yield the valid packet of another node.
        damaged = [bytes(flipped)] if self.legion.cipher.endswith("-gcm") else []
        whole = draw.choice(valid)
        return [
            draw.randbytes(draw.randrange(1400)),
            whole[:1] + draw.randbytes(draw.randrange(1400)),
            whole[:17] + draw.randbytes(draw.randrange(1400)),
            *damaged,
            whole[: draw.randrange(len(whole))],
            whole,
            self.make(legion="mail"),
        ]


@pytest.fixture
def attacker():
    with contextlib.ExitStack() as stack:

        def make(legion):
            found = Attacker(legion)
            stack.enter_context(found.socket)
            return found

        yield make


@pytest.fixture
def observer():
    """A node that only listens."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        yield sock


def receive_all(sock: socket.socket) -> list[bytes]:
    found = []
    with contextlib.suppress(BlockingIOError):
        while True:
            found.append(sock.recv(65535))
    return found


@pytest.mark.parametrize("cipher", ["aes-256-gcm", "aes-256-cbc"])
@pytest.mark.timing
def test_invalid_packets_are_ignored_and_logged_once(agents, attacker, observer, cipher):
    first, second = free_ports(*LOOPBACK[:2])
    listener = endpoint(*observer.getsockname())
    # The test acknowledges no lease while it sends, so a lease must outlast a burst.
    settings = {"cipher": cipher, "tolerance": 5 * SECOND}
    low = agents.start(make_legion(first, (second, listener), **settings))
    legion = make_legion(second, (first, listener), valor=20, **settings)
    high = agents.start(legion)
    wait_lord(agents, high)
    agents.wait(lambda: "node-joined" in high.occurred())
    valid = receive_all(observer)
    assert len(valid) > 5
    mallory = attacker(legion)
    events, leases, line_count = (
        len(each) for each in (high.occurred(), high.of(messages.Lease), high.log_lines())
    )
    began = rss_of(high.pid)
    for _ in range(20):
        for _ in range(50):
            for data in mallory.kinds(valid):
                mallory.send(data)
        agents.read_for(0.02)
    agents.wait(lambda: len(high.of(messages.Lease)) >= leases + 5)
    assert high.occurred()[events:] == []
    assert low.last(messages.LegionStatus).lord == high.uuid
    (news,) = high.log_lines()[line_count:]
    sender = f"127.0.0.1:{mallory.socket.getsockname()[1]}"
    assert re.fullmatch(rf"rejected a packet from {sender}: \w.+", news)
    assert rss_of(high.pid) - began < 4 << 20


def test_replayed_packets_do_not_keep_a_departed_uwsgi_node_alive(agents, attacker):
    address, other = free_ports(*LOOPBACK[:2])
    legion = make_legion(address, (other,), cipher="aes-256-cbc")
    agent = agents.start(legion)
    agents.wait(lambda: agent.of(messages.LegionStatus))
    mallory = attacker(legion)
    data = mallory.make()

    def send_and_check(event):
        mallory.send(data)
        return event in agent.occurred()

    agents.wait(lambda: send_and_check("node-joined"))
    agents.wait(lambda: send_and_check("node-left"), timeout=8)


@pytest.mark.parametrize("what", ["another legion", "its own", "no packet at all"])
@needs_root
def test_foreign_and_own_packets_are_not_logged(agents, attacker, what):
    address, other = free_ports(*LOOPBACK[:2])
    # After the tolerance, the agent also logs that there is no lord.
    legion = make_legion(address, (other,), cipher="aes-256-cbc", tolerance=60 * SECOND)
    agent = agents.start(legion)
    agents.wait(lambda: agent.of(messages.LegionStatus))
    mallory = attacker(legion)
    match what:
        case "another legion":
            mallory.send(mallory.make(legion="mail"))
        case "its own":
            mallory.send(mallory.make(uuid=agent.uuid))
        case _:
            mallory.send(b"GET / HTTP/1.0\r\n\r\n")
            mallory.send(b"")
    mallory.send(b"m????")  # once this packet is reported, the previous one has been handled
    agents.wait(lambda: len(agent.log_lines()) == 2)
    assert "length does not match" in agent.log_lines()[1]
    assert len(agent.last(messages.LegionStatus).nodes) == 1


@pytest.mark.timing
def test_ten_thousand_packets_a_second_do_not_hinder_an_election(agents, attacker, observer):
    addresses = free_ports(*LOOPBACK)
    listener = endpoint(*observer.getsockname())
    legions = [
        make_legion(
            address,
            (*(each for each in addresses if each != address), listener),
            valor=number + 1,
            cipher="aes-256-cbc",
        )
        for number, address in enumerate(addresses)
    ]
    floods = []
    try:
        for legion in legions:
            prioritize(agents.start(legion).pid)
        agents.wait(lambda: all(each.of(messages.LegionStatus) for each in agents.all))
        began = [rss_of(each.pid) for each in agents.all]
        agents.wait(lambda: select.select([observer], [], [], 0)[0])
        kinds = attacker(legions[0]).kinds(receive_all(observer))
        floods = [flood(legion, kinds) for legion in legions]
        low, middle, high = agents.all
        wait_lord(agents, high)
        high.kill()
        killed = now()
        agents.wait(lambda: middle.leads)
        assert now() - killed < TOLERANCE + 6 * FREQ + 4 * SECOND
        # The flood is still running, and the lord is unchanged.
        assert all(each.poll() is None for each in floods)
        agents.read_for(2 * TOLERANCE / SECOND)
        assert middle.leads
        assert not middle.of(messages.Resign)
        for agent, before in zip((low, middle), began, strict=False):
            assert rss_of(agent.pid) - before < 6 << 20
    finally:
        sent = [stop_flood(each) for each in floods]
    assert all(each > 9000 for each in sent), sent


FLOOD = """
import base64, random, select, socket, sys, time
host, port, rate = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
packets = [base64.b64decode(word) for word in sys.argv[4:]]
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
began, sent = time.monotonic(), 0
while (age := time.monotonic() - began) < 60:
    # Limit the batch, so that a sender that falls behind still notices the request to stop.
    for _ in range(min(int(rate * age) - sent, 100)):
        sock.sendto(packets[sent % len(packets)], (host, port))
        sent += 1
    if select.select([sys.stdin], [], [], 0.001)[0]:
        break
print(int(sent / (time.monotonic() - began)))
"""


def flood(legion, kinds: list[bytes]) -> subprocess.Popen:
    """Send ten thousand packets a second of these kinds to an agent, or as many as can be sent."""
    packets = [base64.b64encode(data).decode() for data in kinds if data]
    address = legion.address
    process = subprocess.Popen(
        [sys.executable, "-I", "-c", FLOOD, address.host, str(address.port), "10000", *packets],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    prioritize(process.pid, -10)
    return process


def prioritize(pid: int, nice: int = -20) -> None:
    """Let a session leader run ahead of concurrent tests, if permitted.

    Each agent and each sender stands for a separate host. An agent needs about twice as much CPU
    time to reject a packet as the sender needs to send it. If both get the same share of a busy
    CPU, the receive queue overflows at any packet rate, and valid packets are lost.
    """
    with contextlib.suppress(PermissionError, FileNotFoundError):
        os.setpriority(os.PRIO_PROCESS, pid, nice)
        # With autogroups, the nice value of a process counts only within its session; see sched(7).
        Path(f"/proc/{pid}/autogroup").write_text(str(nice))


def stop_flood(process: subprocess.Popen) -> int:
    """Return how many packets a second it has sent."""
    try:
        output, _ = process.communicate(b"x", timeout=DEADLINE)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        raise
    return int(output)


def test_packets_per_loop_iteration_are_limited(attacker):
    (address,) = free_ports(LOOPBACK[0])
    legion = make_legion(address, (), quorum=0)
    said = []
    engine = UdpDriver(legion, "node", 1, 0, send=said.append, store=PromiseFile(-1))
    engine.on_timer(now())
    mallory = attacker(legion)
    for _ in range(3 * PACKET_BATCH):
        mallory.send(mallory.make(legion="mail"))
    engine.on_readable()
    with socket.socket(fileno=os.dup(engine.fileno())) as sock:
        left = len(receive_all(sock))
    engine.close()
    assert left == 2 * PACKET_BATCH


@needs_root
def test_root_that_lacks_capabilities_drops_the_remaining_capabilities(agents):
    first, second = free_ports(*LOOPBACK[:2])
    prefix = ("setpriv", "--bounding-set", "-setpcap")
    agent = agents.start(make_legion(first, (second,)), prefix=prefix)
    agents.wait(lambda: "setup" in agent.occurred())
    (warning,) = (text for text in agent.log_lines() if text.startswith("agent sandbox: "))
    assert "cannot clear the capability bounding set" in warning
    assert agent.status("Uid").split() == [str(UID)] * 4
    assert int(agent.status("CapPrm"), 16) == int(agent.status("CapEff"), 16) == 0
    assert agent.status("Seccomp") == "2"
    prefix = ("setpriv", "--bounding-set", "-setuid")
    agent = agents.start(make_legion(first, (second,)), prefix=prefix)
    agents.wait(lambda: agent.is_closed)
    assert agent.wait() == 1
    (error,) = agent.log_lines()
    assert error.startswith(f"agent sandbox: setresuid {UID}:{UID}: Operation not permitted")


def test_agents_with_each_others_next_secret_elect(agents):
    """The cipher may change with the secret, which lets a legion migrate from uWSGI's format."""
    first, second = free_ports(*LOOPBACK[:2])
    old = "aes-256-cbc", Secret(SECRET)
    new = "aes-256-gcm", Secret("another secret that is long enough")
    high = agents.start(make_two(first, second, old, new, valor=20))
    low = agents.start(make_two(second, first, new, old))
    wait_lord(agents, high)
    agents.wait(lambda: "node-joined" in low.occurred())
    assert not [
        text
        for text in (*high.log_lines(), *low.log_lines())
        if re.search("rejected|ignoring", text)
    ]


def make_two(address, other, now_used, taken, **fields):
    cipher, secret = now_used
    next_cipher, next_secret = taken
    return make_legion(
        address,
        (other,),
        cipher=cipher,
        secret=secret,
        next_cipher=next_cipher,
        next_secret=next_secret,
        **fields,
    )


# With uWSGI.


def test_cipher_incompatible_with_uwsgi_is_reported_with_a_remedy(agents, tmp_path):
    """The cipher's counter continues across packets, so it fails between uWSGI nodes too."""
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,), cipher="aes-256-ctr"))
    words = [
        *(uwsgi_binary(), "--master", "--legion", f"web {other.text} 9 aes-256-ctr:{SECRET}"),
        *("--legion-node", f"web {address.text}", "--legion-freq", "1"),
    ]
    uwsgi = subprocess.Popen(
        words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, cwd=tmp_path
    )
    try:
        text = "cannot be decrypted with aes-256-ctr; use aes-256-cbc on all nodes"
        agents.wait(lambda: any(text in each for each in agent.log_lines()))
    finally:
        uwsgi.kill()
        uwsgi.wait(DEADLINE)


@pytest.mark.parametrize("cipher", ["aes-128-cbc", "aes-256-cbc"])
def test_uwsgi_and_an_agent_discover_each_other(agents, cipher, tmp_path):
    address, other = free_ports(*LOOPBACK[:2])
    agent = agents.start(make_legion(address, (other,), cipher=cipher, valor=1, scroll="ours"))
    words_of_uwsgi = [
        uwsgi_binary(),
        "--master",
        *("--legion", f"web {other.text} 9 {cipher}:{SECRET}"),
        *("--legion-node", f"web {address.text}"),
        *("--legion-freq", "1", "--legion-scroll", "web theirs"),
    ]
    log = tmp_path / "log"
    with log.open("wb") as file:
        uwsgi = subprocess.Popen(words_of_uwsgi, stdout=file, stderr=file, cwd=tmp_path)
    try:
        agents.wait(
            lambda: (
                len(agent.of(messages.LegionStatus))
                and len(agent.last(messages.LegionStatus).nodes) == 2
            )
        )
        found = agent.last(messages.LegionStatus).nodes[1]
        assert (found.valor, found.scroll, found.peer) == (9, "theirs", "uwsgi")
        agents.wait(lambda: re.search(r"node: node0 valor: 1 .*joined Legion web", log.read_text()))
        agents.wait(
            lambda: (
                "is now the Lord of the Legion web" in log.read_text() or "Lord" in log.read_text()
            )
        )
    finally:
        uwsgi.kill()
        uwsgi.wait(DEADLINE)


SHARED_USER = """
import os, threading, time
from lowsuper.legion.sandbox import confine
ready, parent = os.pipe(), os.pipe()
if not os.fork():
    os.close(parent[1])
    os.setuid({uid})
    for _ in range(100):
        threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
    os.write(ready[1], b"x")
    os.read(parent[0], 1)
    os._exit(0)
os.close(ready[1])
assert os.read(ready[0], 1)
assert not confine({uid}, {uid}, threads=1)
threading.Thread(target=int).start()
"""


MANY_THREADS = """
import threading
from lowsuper.legion.sandbox import confine
assert not confine({uid}, {uid}, threads=60)
everyone = threading.Barrier(61)

def work():
    data = bytearray(4096)  # makes glibc reserve an arena
    everyone.wait()

for _ in range(60):
    threading.Thread(target=work, daemon=True).start()
everyone.wait(50)
"""


@needs_root
def test_agent_has_room_for_the_threads_of_many_legions():
    command = [sys.executable, "-c", MANY_THREADS.format(uid=NOBODY)]
    subprocess.run(command, check=True, timeout=60, env={**os.environ, "MALLOC_ARENA_MAX": "64"})


@needs_root
def test_threads_of_the_same_user_do_not_use_up_those_of_the_agent():
    command = [sys.executable, "-c", SHARED_USER.format(uid=NOBODY)]
    subprocess.run(command, check=True, timeout=60)


BINDS = """
import socket
from lowsuper.legion.sandbox import confine
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
status = open("/proc/self/status")
{prelude}
confine({uid}, {uid}, threads=0, binds_low_port={is_low})
udp.bind(("0.0.0.0", 694 if {is_low} else 9191))
print(*(line.split()[1] for line in status if line.startswith(("CapPrm", "CapEff"))))
"""
AS_USER = f"""
import os, prctl
prctl.set_keepcaps(True)
os.setresuid({NOBODY}, {NOBODY}, {NOBODY})
prctl.cap_effective.net_bind_service = True
"""


@needs_root
@pytest.mark.parametrize(
    ("bounding", "prelude", "uid", "is_low"),
    [
        ("", "", NOBODY, True),
        ("", "", NOBODY, False),
        ("", AS_USER, NOBODY, True),
        ("-all,+net_bind_service", "", 0, True),
        ("-all", "", 0, False),
    ],
    ids=["root", "high port", "user with capabilities", "container", "root without capabilities"],
)
def test_agent_keeps_only_the_capability_that_its_port_needs(bounding, prelude, uid, is_low):
    code = BINDS.format(prelude=prelude, uid=uid, is_low=is_low)
    limit = ("setpriv", f"--bounding-set={bounding}") if bounding else ()
    command = ["unshare", "--net", *limit, sys.executable, "-c", code]
    output = subprocess.check_output(command, text=True, timeout=DEADLINE)
    net_bind_service = 1 << 10
    assert [int(each, 16) for each in output.split()] == [net_bind_service if is_low else 0] * 2


@needs_root
def test_agent_listens_on_a_low_port(agents, network):
    legion = make_legion(endpoint("127.0.0.1", 694), (), quorum=0)
    agent = agents.start(legion, prefix=network.prefix)
    agents.wait(lambda: agent.leads)


@needs_root
def test_packets_of_another_legion_in_the_group_are_not_reported(agents, network):
    address = endpoint(GROUP, 9191)
    first = make_legion(address, (address,), multicast=True, quorum=0)
    second = first.replace(name="other", secret=Secret(SECRET[::-1] + "x"))
    agent = agents.start(first, second, prefix=network.prefix)
    agents.wait(lambda: agent.occurred().count("lord") == 2)
    assert not [line for line in agent.log_lines() if "secret" in line]
