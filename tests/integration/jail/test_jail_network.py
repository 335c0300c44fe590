"""Test the creation and removal of a jail's network links.

Each test uses a private network namespace in place of the host's.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys

import pytest

from tests.support.effort import times
from tests.support.events import JAIL_DIED
from tests.support.hosts.jails import BUSYBOX, PatchedMaster, find_jail_init, make_root
from tests.support.hosts.networks import Host, links_of
from tests.support.masters import DEADLINE, PROGRAM, needs_root, send, wait_gone

pytestmark = needs_root

BRIDGE = (
    "echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad;"  # of this network alone
    "ip link add br0 type bridge; ip addr add 10.9.0.1/24 dev br0;"
    "ip addr add fd00:9::1/64 dev br0; ip link set br0 up"
)
PAIR = "ip link add blue0 type veth; ip link set veth0 name blue1"
PING = f"{BUSYBOX} ping -c 1 -W 5"
DAEMON = "attach-daemon = sleep 1000"
ON_BRIDGE = "namespace-net-link = veth:eth0,address=10.9.0.2/24,gateway=10.9.0.1,bridge=br0"


@pytest.fixture
def hosts():
    """Make hosts."""
    made = []

    def _make(setup="true"):
        made.append(Host(setup))
        return made[-1]

    yield _make
    for each in made:
        each.close()


@pytest.fixture
def host(hosts):
    """Return a host with a bridge."""
    return hosts(BRIDGE)


@pytest.fixture
def root(tmp_path):
    """Return a root file system."""
    return make_root(tmp_path / "root")


def jail(root, *lines, net="true"):
    return "\n".join([f"namespace = {root}:web", f"namespace-net = {net}", *lines, ""])


def test_loopback_is_up(masters, host, root):
    hook = f"exec-as-root = {PING} 127.0.0.1 && echo answered"
    master = masters.begin(jail(root, hook, DAEMON), prefix=host.prefix).wait_ready()
    master.wait_output("^answered$")
    assert links_of(find_jail_init(master)) == {"lo"}
    assert master.stop() == 0


def test_bridge_link_exists_from_first_hook_until_shutdown(masters, host, root):
    before = host.links()
    link = f"{ON_BRIDGE},address=fd00:9::2/64,gateway=fd00:9::1,mtu=1400,mac=02:00:00:00:00:07"
    hook = (
        f"exec-in-jail = {PING} 10.9.0.1 && {PING} -6 fd00:9::1 && {BUSYBOX} ip route &&"
        f" {BUSYBOX} ip -6 route && {BUSYBOX} ip link show eth0 && echo over"
    )
    daemon = f"attach-daemon = {BUSYBOX} httpd -f -p 80 -h /etc"
    master = masters.start(jail(root, link, hook, daemon), prefix=host.prefix)
    master.wait_output("^over$")
    assert "default via 10.9.0.1 dev eth0" in master.text
    assert "default via fd00:9::1 dev eth0" in master.text
    assert "mtu 1400" in master.text
    assert "02:00:00:00:00:07" in master.text
    (name,) = host.links() - before
    assert len(name) <= 15
    fetch = f"until {BUSYBOX} wget -qO- http://10.9.0.2/group; do {BUSYBOX} usleep 50000; done"
    assert "web:x:1235" in host.run("sh", "-c", fetch)
    assert "web:x:1235" in host.busybox("wget", "-qO-", "http://[fd00:9::2]/group")
    assert master.stop() == 0
    assert host.links() == before  # removed immediately, not by deferred kernel cleanup


@pytest.mark.slow
def test_two_jails_on_one_bridge_can_communicate(masters, host, tmp_path):
    before = host.links()
    first = masters.start(
        jail(
            make_root(tmp_path / "a"),
            ON_BRIDGE,
            f"attach-daemon = {BUSYBOX} httpd -f -p 80 -h /etc",
        ),
        name="a.ini",
        prefix=host.prefix,
    )
    fetch = (
        f"exec-as-root = until {BUSYBOX} wget -qO- http://10.9.0.2/group;"
        f" do {BUSYBOX} usleep 50000; done"
    )
    second = masters.start(
        jail(
            make_root(tmp_path / "b"),
            "namespace-net-link = veth:eth0,address=10.9.0.3/24,bridge=br0",
            fetch,
            DAEMON,
        ),
        name="b.ini",
        prefix=host.prefix,
    )
    second.wait_output("web:x:1235")
    assert len(host.links() - before) == 2
    assert first.stop() == 0
    assert len(host.links() - before) == 1
    assert second.stop() == 0
    assert host.links() == before


@pytest.mark.slow
def test_link_to_the_host_without_a_bridge(masters, hosts, root):
    host = hosts()
    link = (
        "namespace-net-link = veth:eth0,address=10.9.0.2/31,gateway=10.9.0.3,"
        "peer-address=10.9.0.3/31,peer-address=fd00::1/64,address=fd00::2/64,host-name=to-web"
    )
    hook = f"exec-as-root = {PING} 10.9.0.3 && {PING} -6 fd00::1 && echo over"
    master = masters.start(jail(root, link, hook, DAEMON), prefix=host.prefix)
    master.wait_output("^over$")
    assert host.links() == {"lo", "to-web"}
    host.busybox("ping", "-c", "1", "-W", "5", "10.9.0.2")
    assert master.stop() == 0
    assert host.links() == {"lo"}


@pytest.mark.slow
def test_macvlan_is_on_a_link_of_the_host(masters, hosts, root):
    host = hosts(
        "ip link add eth0 type veth; ip link set veth0 name far0; ip addr add 10.8.0.1/24 dev far0;"
        "ip link set eth0 up; ip link set far0 up"
    )
    link = "namespace-net-link = macvlan:eth0,link=eth0,address=10.8.0.2/32,gateway=10.8.0.1"
    hook = f"exec-as-root = {PING} 10.8.0.1 && echo over"
    master = masters.start(jail(root, link, hook, DAEMON), prefix=host.prefix)
    master.wait_output("^over$")
    assert links_of(find_jail_init(master)) == {"lo", "eth0"}
    assert master.stop() == 0
    assert host.links() == {"lo", "eth0", "far0"}


@pytest.mark.slow
def test_master_that_unshares_only_its_network_gets_a_link(masters, host):
    before = host.links()
    hook = f"exec-as-root = {PING} 10.9.0.1 && {PING} 127.0.0.1 && echo over"
    text = f"unshare = net\n{ON_BRIDGE}\n{hook}\n{DAEMON}\n"
    master = masters.start(text, prefix=host.prefix)
    master.wait_output("^over$")
    assert len(host.links() - before) == 1
    assert master.stop() == 0
    assert host.links() == before


@pytest.mark.slow
def test_post_jail_hook_finds_the_link(masters, host, root):
    link = f"{ON_BRIDGE},host-name=to-web"
    hook = f"exec-post-jail = {PING} 10.9.0.2 && {BUSYBOX} ip link show to-web"
    master = masters.start(jail(root, link, hook, DAEMON), prefix=host.prefix)
    assert "to-web" in host.links()
    assert "master br0" in master.text
    assert master.stop() == 0


def test_killed_outside_process_leaves_no_link(masters, host, root):
    before = host.links()
    master = masters.start(jail(root, ON_BRIDGE, DAEMON), prefix=host.prefix)
    first = find_jail_init(master)
    master.kill()
    wait_gone(first)
    host.wait_links(before)  # the kernel removes it with the namespace


@pytest.mark.slow
def test_starts_and_stops_and_reloads_leave_no_link(masters, host, root):
    before = host.links()
    text = jail(root, ON_BRIDGE, DAEMON)
    for _ in range(times(2)):
        master = masters.start(text, prefix=host.prefix)
        names = host.links() - before
        for number in range(4):
            if number % 2:
                send(find_jail_init(master), signal.SIGKILL)  # recreated after a delay of 1 s
                master.wait_line(JAIL_DIED)
            else:
                master.signal(signal.SIGHUP)
            master.wait_ready()
            assert host.links() - before == names
        assert master.stop() == 0
        assert host.links() == before


@pytest.mark.slow
def test_missing_bridge_is_fatal_and_leaves_no_link(masters, hosts, root):
    host = hosts()
    master = masters.begin(jail(root, ON_BRIDGE, DAEMON), prefix=host.prefix)
    master.wait_line(
        "jail: namespace-net-link eth0: cannot find br0: bridge br0 does not exist; create it first"
    )
    assert master.wait() == 125
    assert host.links() == {"lo"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "link", "reason"),
    [
        (
            "ip link add br0 type veth",
            "veth:b,bridge=br0",
            r"b: cannot attach \S+ to bridge br0: Operation not supported.*not a bridge",
        ),
        (
            "true",
            "macvlan:b,link=eth9",
            "b: cannot find eth9: link eth9 does not exist; create it first",
        ),
        (
            "ip link add web type veth",
            "veth:b,host-name=web",
            "b: cannot create veth pair web: the link already exists .* not created by lowsuper",
        ),
    ],
)
def test_failure_removes_links_created_earlier(masters, hosts, root, setup, link, reason):
    host = hosts(setup)
    before = host.links()
    links = ("namespace-net-link = veth:a", f"namespace-net-link = {link}")
    master = masters.begin(jail(root, *links, DAEMON), prefix=host.prefix)
    master.wait_line(f"jail: namespace-net-link {reason}")
    assert master.wait() == 125
    assert host.links() == before


def test_link_of_another_instance_is_left_alone(masters, host, tmp_path):
    link = f"{ON_BRIDGE},host-name=to-web"
    first = masters.start(
        jail(make_root(tmp_path / "a"), link, DAEMON), name="a.ini", prefix=host.prefix
    )
    second = masters.begin(
        jail(make_root(tmp_path / "b"), link, DAEMON), name="b.ini", prefix=host.prefix
    )
    second.wait_line("create veth pair to-web: the link already exists .* belongs to lowsuper:a-")
    assert second.wait() == 125
    host.busybox("ping", "-c", "1", "-W", "5", "10.9.0.2")
    assert first.stop() == 0


@pytest.mark.slow
def test_stale_link_of_a_killed_master_is_replaced(masters, host, root):
    """The link outlives the master if the jail's network namespace is still referenced."""
    before = host.links()
    text = jail(root, ON_BRIDGE, DAEMON)
    master = masters.start(text, prefix=host.prefix)
    (name,) = host.links() - before
    netns_fd = os.open(f"/proc/{find_jail_init(master)}/ns/net", os.O_RDONLY)
    try:
        first = find_jail_init(master)
        master.kill()
        wait_gone(first)
        assert name in host.links()
        again = masters.start(text, prefix=host.prefix)
        assert again.has_line(f"eth0: removed stale link {name} ")
        host.busybox("ping", "-c", "1", "-W", "5", "10.9.0.2")
        assert again.stop() == 0
    finally:
        os.close(netns_fd)
    assert host.links() == before


HANG = """
import sys
from lowsuper.network import links
links.HELPER_TIMEOUT = {deadline}
original = links.LinkManager._start
def start(self, action, *rest):
    if action == "make":
        was, sys.executable = sys.executable, {program!r}
        try:
            original(self, action, *rest)
        finally:
            sys.executable = was
    else:
        original(self, action, *rest)
links.LinkManager._start = start
"""


@pytest.fixture
def hang(tmp_path):
    """Return a program that partly sets up the link, reports that, and then hangs."""
    program = tmp_path / "hang"
    program.write_text(
        f"#!{sys.executable}\n"
        "import sys, time\n"
        "from lowsuper.network import link_helper\n"
        "def hang(*_):\n"
        "    print('HANGS', flush=True)\n"
        "    time.sleep(1000)\n"
        "link_helper.LinkBuilder._configure_jail_end = hang\n"
        "link_helper.main(sys.argv[6:])\n"
    )
    program.chmod(0o755)
    return program


def tamper(masters, host, hang, deadline, text):
    path = masters.write(text)
    script = HANG.format(deadline=deadline, program=str(hang))
    return masters.adopt(
        PatchedMaster(script, str(path), cwd=masters.directory, prefix=host.prefix)
    )


@pytest.mark.slow
def test_hung_helper_is_killed_and_its_links_are_removed(masters, host, root, hang):
    before = host.links()
    master = tamper(masters, host, hang, 5_000_000_000, jail(root, ON_BRIDGE, DAEMON))
    master.wait_line("jail: namespace-net-link: the link helper timed out after 5 s")
    assert master.wait() == 125
    assert master.has_line("HANGS")
    assert host.links() == before


@pytest.mark.slow
def test_stop_during_network_setup(masters, host, root, hang):
    before = host.links()
    master = tamper(masters, host, hang, 60_000_000_000, jail(root, ON_BRIDGE, DAEMON))
    master.wait_output("HANGS")
    assert host.links() != before
    assert master.stop() == 0
    assert host.links() == before


@pytest.mark.slow
def test_killing_the_outer_process_kills_the_link_helper(masters, host, root, hang):
    before = host.links()
    master = tamper(masters, host, hang, 60_000_000_000, jail(root, ON_BRIDGE, DAEMON))
    master.wait_output("HANGS")
    master.kill()
    master.wait_family_gone()
    host.wait_links(before)


def test_helper_reports_missing_pyroute2(masters, host, root, tmp_path):
    program = tmp_path / "python"
    program.write_text(
        f"#!{sys.executable}\n"
        "import sys\n"
        "sys.modules['pyroute2'] = None\n"
        "from lowsuper.network import link_helper\n"
        "sys.exit(link_helper.main(sys.argv[6:]))\n"
    )
    program.chmod(0o755)
    master = tamper(masters, host, program, 60_000_000_000, jail(root, ON_BRIDGE, DAEMON))
    master.wait_line("eth0: cannot import pyroute2: pyroute2 is missing .*pip install pyroute2")
    assert master.wait() == 125


# Existing networks.


def test_jail_joins_a_network_by_path(masters, hosts, root):
    host, other = hosts(), hosts(PAIR)
    hook = f"exec-as-root = {BUSYBOX} ip link; echo over"
    master = masters.start(jail(root, hook, DAEMON, net=other.path), prefix=host.prefix)
    assert links_of(find_jail_init(master)) == {"lo", "blue0", "blue1"}
    assert master.stop() == 0
    assert other.links() == {"lo", "blue0", "blue1"}


NAMED = (
    "mount -t tmpfs none /run && mkdir /run/netns && touch /run/netns/blue &&"
    ' mount --bind "$0" /run/netns/blue && exec "$@"'
)
"""Gives a network the name blue, as `ip netns` does it, for a program alone."""


def test_jail_and_daemon_join_a_network_by_name(masters, hosts, root):
    other = hosts(PAIR)
    prefix = ("unshare", "--mount", "sh", "-c", NAMED, other.path)
    master = masters.start(jail(root, DAEMON, net="blue"), prefix=prefix)
    assert links_of(find_jail_init(master)) == {"lo", "blue0", "blue1"}
    assert master.stop() == 0
    daemon = "attach-daemon2 = cmd=sleep 1000,name=web,netns=blue\nkill-domain = shim"
    master = masters.start(daemon, prefix=prefix)
    pid = master.pid_of("web")
    assert os.readlink(f"/proc/{pid}/ns/net") == os.readlink(other.path)
    assert os.readlink(f"/proc/{master.pid}/ns/net") == os.readlink("/proc/self/ns/net")
    assert master.stop() == 0


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        (
            "nowhere",
            (
                "open /run/netns/nowhere: No such file or directory; "
                "create it with: ip netns add nowhere"
            ),
        ),
        ("/proc/self/ns/uts", "setns /proc/self/ns/uts: Invalid argument; not a network"),
    ],
)
def test_invalid_network_namespace_is_fatal_and_reported(masters, hosts, root, path, reason):
    master = masters.begin(jail(root, DAEMON, net=path), prefix=hosts().prefix)
    master.wait_line(f"jail: {re.escape(reason)}")
    assert master.wait() == 125


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("/no/where", "web: netns /no/where: No such file or directory"),
        ("/proc/self/ns/uts", r"web: netns /proc/self/ns/uts \(setns: .*\): Invalid argument"),
    ],
)
def test_daemon_with_an_invalid_network_namespace_does_not_start(masters, path, reason):
    master = masters.begin(f"attach-daemon2 = cmd=sleep 1000,name=web,netns={path}")
    master.wait_line(reason)
    master.stop()


def test_check_reports_missing_host_interfaces(hosts, root, tmp_path):
    host = hosts("ip link add br1 type bridge")

    def check(*lines):
        (tmp_path / "a.ini").write_text("[uwsgi]\n" + jail(root, *lines, DAEMON))
        command = [*host.prefix, *PROGRAM, "check", "a.ini"]
        return subprocess.run(
            command, check=False, cwd=tmp_path, timeout=DEADLINE, stdout=subprocess.PIPE, text=True
        )

    bad = check(ON_BRIDGE)
    assert bad.returncode == 78
    assert "bridge br0 does not exist; create it first" in bad.stdout
    assert check(ON_BRIDGE.replace("br0", "br1")).returncode == 0


@pytest.mark.slow
def test_bridge_keeps_its_address_when_a_jail_stops(masters, host, tmp_path):
    def start(number):
        link = f"namespace-net-link = veth:eth0,bridge=br0,mac=02:00:00:00:00:0{number}"
        text = jail(make_root(tmp_path / str(number)), link, DAEMON)
        return masters.start(text, name=f"{number}.ini", prefix=host.prefix)

    def read_address():
        return re.search(r"ether (\S+)", host.busybox("ip", "link", "show", "br0"))[1]

    first, _ = start(1), start(2)
    before = read_address()
    assert first.stop() == 0
    assert read_address() == before


@pytest.mark.slow
def test_macvlan_is_removed_from_a_namespace_that_outlives_the_jail(masters, hosts, root):
    host = hosts(f"{PAIR}; ip link set blue0 up; ip link set blue1 up")
    text = jail(root, "namespace-net-link = macvlan:eth0,link=blue0", DAEMON)
    master = masters.start(text, prefix=host.prefix)
    with open(f"/proc/{find_jail_init(master)}/ns/net"):
        assert master.stop() == 0
        assert masters.start(text, prefix=host.prefix).stop() == 0


def test_link_keeps_the_mtu_of_its_bridge(masters, hosts, root):
    host = hosts(f"{BRIDGE}; {PAIR}; ip link set blue0 mtu 9000 master br0")
    master = masters.start(jail(root, ON_BRIDGE, DAEMON), prefix=host.prefix)
    assert "mtu 9000" in host.run("ip", "link", "show", "br0")
    assert master.stop() == 0


def test_subnet_of_a_link_has_a_broadcast_address(masters, host, root):
    link = f"{ON_BRIDGE},address=10.8.0.0/31"
    hook = f"exec-as-root = {BUSYBOX} ip address show eth0"
    master = masters.begin(jail(root, link, hook, DAEMON), prefix=host.prefix).wait_ready()
    master.wait_output("10.9.0.2/24 brd 10.9.0.255")
    master.wait_output("10.8.0.0/31 scope")
    assert master.stop() == 0
