"""Test `lowsuper boot` in namespaces with nothing mounted. The test acts as init."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from lowsuper.core.spec.machine import HALT, LEASE_SCRIPT, POWEROFF, REBOOT
from lowsuper.init import channel, steps
from lowsuper.init.boot import parse_hostname
from lowsuper.init.mount_points import describe_mount
from lowsuper.linux import proc
from tests.support.events import Event, exited
from tests.support.hosts.machines import Machine, ctl
from tests.support.masters import PROGRAM, RUNTIME, needs_root, wait_text

pytestmark = needs_root


@pytest.fixture
def start(tmp_path):
    """Start machines with an init.ini."""
    machines = []
    (tmp_path / "etc" / "lowsuper").mkdir(parents=True)

    def begin(text, *arguments, **keywords):
        (tmp_path / "etc" / "lowsuper" / "init.ini").write_text(text)
        machines.append(Machine(tmp_path, *arguments, **keywords))
        return machines[-1]

    yield begin
    for machine in machines:
        machine.end()


def test_boot_mounts_system_file_systems_and_runs_daemons(start):
    machine = start("[machine]\nhostname = box\n[daemon:web]\ncommand = sleep 1000\n")
    web = machine.wait_started("web")
    machine.wait_ready()
    assert machine.receive(channel.ALIVE) == (0, 0)
    mounts = machine.mounts()
    assert {target: mounts.get(target) for target in boot_targets()} == boot_targets()
    assert machine.run("hostname") == "box\n"
    assert "LOOPBACK,UP" in machine.run("/bin/busybox", "ip", "link", "show", "lo")
    assert channel.VARIABLE not in machine.run("cat", f"/proc/{web}/environ")


def test_file_that_needs_an_edition_boots_with_a_problem(start, tmp_path):
    text = "[machine]\nhostname = box\n[daemon:web]\ncommand = sleep 1000\nenv = A=%n\n"
    machine = start(text, env={RUNTIME: "/run/test"})
    web = machine.wait_started("web")
    machine.wait_ready()
    assert "A=init" in machine.run("cat", f"/proc/{web}/environ")
    (problem,) = json.loads(ctl(machine, "status", "--json"))["problems"]
    assert problem["reason"] == "invalid-config"

    (tmp_path / "etc/lowsuper/init.ini").write_text(f"[lowsuper]\nedition = 1\n{text}")
    ctl(machine, "apply")
    assert not json.loads(ctl(machine, "status", "--json")).get("problems")


def test_syslog_socket_is_served(start):
    """Not on /dev/log, because all mounts of devtmpfs share their files with the host."""
    machine = start(
        "[lowsuper]\nsyslog-socket = /run/log\n[daemon:web]\nready = log:web: 700006\n"
        "command = sh -c 'logger -u /run/log -t web $((6 + 700000)); exec sleep 1000'\n"
    )
    machine.wait_output("web: 700006")
    machine.wait_ready()


def test_failed_step_is_reported_to_console_and_log(start, tmp_path):
    (tmp_path / "data").mkdir()
    line = "lowsuper: boot: mount /nowhere: mount /nowhere: No such device"
    machine = start(
        "[machine]\nmount = none:/nowhere:nosuchfs\n[lowsuper]\nlogto = /data/log\n"
        "[daemon:web]\ncommand = sleep 1000\n"
    )
    machine.wait_line("boot: mount /nowhere: mount /nowhere: No such device")
    machine.receive(channel.ALIVE)  # until then, the master may create and remove the file
    wait_text(tmp_path / "data" / "log", Event("StartupCompleted", count=1, failed=0))
    assert (tmp_path / "data" / "log").read_text().count(line) == 1


@pytest.mark.parametrize("key", ["logto", "logto2"])
def test_unwritable_log_is_replaced_by_one_in_memory(start, key):
    machine = start(
        f"[lowsuper]\n{key} = /absent/log\n[daemon:a]\ncommand = sh -c 'expr 6 + 700000; sleep 999'"
    )
    machine.wait_line(".*/absent/log")
    machine.receive(channel.ALIVE)
    wait_text(Path(f"/proc/{machine.first}/root/run/lowsuper/fallback.log"), "700006")


def test_log_fifo_without_a_reader_does_not_block_the_boot(start, tmp_path):
    os.mkfifo(tmp_path / "etc/log")
    machine = start("[lowsuper]\nlogto = /etc/log\n[daemon:a]\ncommand = sleep 999")
    machine.receive(channel.ALIVE)
    assert Path(f"/proc/{machine.first}/root/run/lowsuper/fallback.log").exists()


def test_reader_of_a_log_fifo_receives_the_log(start, tmp_path):
    os.mkfifo(fifo := tmp_path / "etc/log")
    with (
        open(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)),  # grep may open it after the master
        subprocess.Popen(("timeout", "60", "grep", "-q", "700006", fifo)) as reader,
    ):
        start(
            "[lowsuper]\nlogto = /etc/log\n[daemon:a]\ncommand = sh -c 'expr 6 + 700000; sleep 999'"
        )
        assert reader.wait() == 0


def boot_targets():
    return {mount.target: mount.fstype for mount, _ in steps.FILE_SYSTEMS}


def test_shutdown_stops_plain_and_smart_daemons_and_notifies_init(start):
    machine = start(
        "[daemon:smart]\ncommand = sleep 1000\npidfile = /run/smart.pid\ndaemonize = true\n"
        "[daemon:plain]\ncommand = sleep 1000\nrequires = smart\n"
    )
    machine.wait_ready()
    machine.send(channel.SHUTDOWN, REBOOT, 20_000)
    machine.wait_event("DaemonStopped", name="plain")
    machine.wait_event("DaemonStopped", name="smart")
    machine.wait_event(
        "ShutdownStarted", reason="shutdown (lowsuper-init: reboot)", count=0, smart=0
    )
    assert machine.receive(channel.DOWN) == (REBOOT, 0)
    assert machine.wait() == 0


def test_shutdown_kills_remaining_daemons_before_the_init_deadline(start):
    machine = start(
        "[daemon:deaf]\ncommand = {sh}\nstop_timeout = 1h\n".replace(
            "{sh}", "sh -c \"trap '' TERM; echo deaf; while :; do sleep 1000; done\""
        )
    )
    machine.wait_output("deaf")
    machine.wait_ready()
    machine.send(channel.SHUTDOWN, POWEROFF, 4000)
    machine.wait_line("shutdown timed out")
    assert machine.receive(channel.DOWN) == (POWEROFF, 0)
    assert machine.wait() == 0


def test_ping_is_answered_from_the_loop(start):
    machine = start("[daemon:web]\ncommand = sleep 1000\n")
    machine.receive(channel.ALIVE)
    machine.send(channel.PING, 7)
    assert machine.receive(channel.ALIVE) == (7, 0)


def test_boot_without_lowsuper_init_changes_nothing():
    done = subprocess.run(
        [*PROGRAM, "boot"],
        env={key: value for key, value in os.environ.items() if key != channel.VARIABLE},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 125
    assert "only lowsuper-init may run" in done.stderr


def test_machine_section_is_applied_before_the_first_daemon(start, tmp_path):
    (tmp_path / "data").mkdir()
    machine = start(
        """
        [machine]
        sysctl = net.ipv4.ip_forward = 1
        fsck = sh -c "echo looked at disks"
        fsck = sh -c "exit 4"
        mount = tmp:/tmp:tmpfs:size=64k
        mount = new:/srv/new:tmpfs:ro
        mount = none:/nowhere:nosuchfs
        random_seed = /data/seed
        link = eth0,address=10.1.2.3/24,gateway=10.1.2.1,address=fd00::3/64,mtu=1400
        nameserver = 10.1.2.1 fd00::1
        fsck = nosuchprogram -a
        [uwsgi]
        exec-as-root = echo and then the hooks
        [daemon:look]
        command = sh -c "cat /proc/sys/net/ipv4/ip_forward /etc/resolv.conf; echo seen; sleep 1000"
        """,
        env={"TEST_LINK": "eth0"},
    )
    machine.wait_output("looked at disks")
    machine.wait_event("HookFailed", text=re.compile(".*exit 4.*"), status=exited(4))
    machine.wait_line("boot: nosuchprogram -a: execute nosuchprogram: No such file or directory")
    machine.wait_line("mount /nowhere: mount /nowhere: No such device")
    machine.wait_output("and then the hooks")
    machine.wait_output("^1$")
    machine.wait_output("^nameserver 10.1.2.1$")
    machine.wait_output("^nameserver fd00::1$")
    machine.wait_output("seen")
    machine.wait_ready()
    mounts = machine.run("cat", "/proc/self/mountinfo")
    assert " /tmp rw,relatime" in mounts
    assert "size=64k" in mounts
    assert " /srv/new ro," in mounts
    found = machine.run("/bin/busybox", "ip", "address", "show", "eth0")
    assert "mtu 1400" in found
    assert "inet 10.1.2.3/24" in found
    assert "inet6 fd00::3/64" in found
    assert "default via 10.1.2.1 dev eth0" in machine.run("/bin/busybox", "ip", "route")
    seed = (tmp_path / "data" / "seed").read_bytes()
    assert len(seed) == 256
    machine.send(channel.SHUTDOWN, POWEROFF, 20_000)
    assert machine.wait() == 0
    assert (tmp_path / "data" / "seed").read_bytes() != seed


def test_read_only_root_needs_only_a_writable_run(start, tmp_path):
    (tmp_path / "etc" / "resolv.conf").write_text("# of the image\n")
    machine = start(
        "[machine]\nnameserver = 10.1.2.1\nmount = none:/nowhere:tmpfs\n"
        "[daemon:web]\ncommand = sh -c 'cat /etc/resolv.conf; sleep 1000'\n",
        env={"TEST_READ_ONLY": "1"},
    )
    machine.wait_line("mkdir /nowhere: Read-only file system; add this directory")
    machine.wait_output("^nameserver 10.1.2.1$")
    machine.wait_ready()
    assert (tmp_path / "etc" / "resolv.conf").read_text() == "# of the image\n"


def test_bad_configuration_is_reported_after_valid_settings_are_applied(start):
    machine = start("[machine]\nhostname = box\nhostnam = x\n[daemon:web]\ncommand = sleep 1\n")
    machine.wait_line("init.ini:3: error: hostnam: unknown .machine. key; did you mean hostname")
    assert machine.wait() == 78


def test_machine_reboots_after_a_mounted_disk_is_repaired(start):
    machine = start("[machine]\nfsck = sh -c 'exit 3'\n[daemon:web]\ncommand = echo never\n")
    machine.wait_line("fsck repaired a mounted file system; rebooting")
    assert machine.receive(channel.DOWN) == (REBOOT, 0)
    assert machine.wait() == 0
    machine.expect_silence("never")


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        (
            "22 1 254:1 / / ro,noatime shared:1 - ext4 /dev/root ro,errors=remount-ro\n",
            steps.MountedFileSystem("/", "ext4", "/dev/root", "254:1", is_writable=False),
        ),
        (
            "23 22 0:21 / /a\\040b rw,relatime - tmpfs  rw,size=64k\n",
            steps.MountedFileSystem("/a b", "tmpfs", "", "0:21", is_writable=True),
        ),
    ],
)
def test_mountinfo_line_is_parsed(line, wanted):
    assert describe_mount(proc.parse_mount(line)) == wanted


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("web\n", "web"),
        ("# of this rack\n\n  web  \nother\n", "web"),
        ("# nothing\n", ""),
        ("", ""),
    ],
)
def test_hostname_file_may_have_comments(text, name):
    assert parse_hostname(text) == name


def test_init_receives_its_configured_settings(start):
    machine = start("[machine]\non_crash = hold\nshutdown_timeout = 90s\n")
    assert machine.receive(channel.CONFIGURE) == (2, 90_000)


def test_file_of_a_machine_without_lowsuper_init_runs_its_daemons_only(masters):
    text = "[machine]\nhostname = never\nlink = eth7,dhcp\n[daemon:web]\ncommand = sleep 1000\n"
    master = masters.begin(text + "requires = dhcp-eth7\n")
    master.wait_line(r"warning: \[machine\]: section ignored")
    master.wait_started("web")
    master.wait_ready()
    assert master.stop() == 0


def test_dhcp_lease_sets_address_route_and_name_servers(start):
    machine = start(
        "[machine]\nlink = eth0,dhcp\n[daemon:dhcp-eth0]\ncommand = sleep 1000\n",
        env={"TEST_LINK": "eth0"},
    )
    machine.wait_ready()

    def run_script(event, **lease):
        words = [f"{key}={value}" for key, value in lease.items()]
        machine.run("env", "interface=eth0", *words, LEASE_SCRIPT, event)

    def read(*words):
        return machine.run("/bin/busybox", "ip", *words)

    run_script("deconfig")
    more = {"router": "10.1.0.1 10.1.0.2", "dns": "10.1.0.3 10.1.0.4", "domain": "example.org"}
    run_script("bound", ip="10.1.2.3", mask="16", **more)
    assert "inet 10.1.2.3/16" in read("address", "show", "eth0")
    assert "default via 10.1.0.1 dev eth0" in read("route")
    assert machine.run("cat", "/etc/resolv.conf") == (
        "search example.org\nnameserver 10.1.0.3\nnameserver 10.1.0.4\n"
    )
    run_script("renew", ip="10.1.2.3", mask="16", **more)
    assert machine.run("cat", f"{LEASE_SCRIPT}.eth0") == "10.1.2.3/16\n"
    run_script("bound", ip="10.9.0.9", mask="24")  # another network: nothing of the old one stays
    assert "10.1.2.3" not in read("address", "show", "eth0")
    run_script("deconfig")
    assert "inet " not in read("address", "show", "eth0")
    assert "UP" in read("address", "show", "eth0")


# Behind each link a server, in a network namespace of its own.
SERVER = """
[daemon:server{n}]
command = unshare --net sh /etc/serve eth{n} 10.{n}.0
"""
SERVE = """
nsenter --net=/proc/1/ns/net ip link set far-$1 netns $$
ip address add $2.1/24 dev far-$1 && ip link set far-$1 up
cat >/run/$1.conf <<END
start $2.5
end $2.5
interface far-$1
lease_file /run/$1.leases
pidfile /run/$1.pid
option subnet 255.255.255.255
option router $2.1
option dns $2.1 10.9.9.9
option domain $1.example
END
: >/run/$1.leases
exec busybox udhcpd -f /run/$1.conf
"""


@pytest.mark.slow
def test_two_links_share_routes_and_name_servers(start, tmp_path):
    (tmp_path / "etc" / "serve").write_text(SERVE)
    text = "[machine]\nlink = eth0,dhcp\nlink = eth1,dhcp\nnameserver = 10.8.8.8\n"
    servers = "".join(SERVER.format(n=n) for n in (0, 1))
    clients = "".join(
        f"[daemon:dhcp-eth{n}]\nrequires = server{n}\npidfile = /run/client{n}\n"
        f"command = busybox udhcpc -C -f -i eth{n} -s {LEASE_SCRIPT} -p /run/client{n}\n"
        f"ready = file:{LEASE_SCRIPT}.eth{n}\n"
        for n in (0, 1)
    )
    machine = start(text + servers + clients, env={"TEST_LINK": "eth0 eth1"})
    machine.wait_ready()

    def read_network():
        routes = machine.run("ip", "route", "show", "default").splitlines()
        return [re.sub(r" metric \d+", "", line).strip() for line in routes]

    wanted = [f"default via 10.{n}.0.1 dev eth{n} onlink" for n in (0, 1)]
    servers = ("10.8.8.8", "10.0.0.1", "10.9.9.9", "10.1.0.1")
    names = "".join(f"nameserver {name}\n" for name in servers)
    assert read_network() == wanted
    assert machine.run("cat", "/etc/resolv.conf") == f"search eth0.example eth1.example\n{names}"
    # Renewing or releasing one lease does not affect the other.
    machine.run("sh", "-c", "rm /run/lowsuper/resolv/eth0; kill -USR1 $(cat /run/client0)")
    machine.run("sh", "-c", "until [ -e /run/lowsuper/resolv/eth0 ]; do sleep 0.05; done")
    assert read_network() == wanted
    machine.run("env", "interface=eth0", LEASE_SCRIPT, "deconfig")
    assert read_network() == wanted[1:]
    assert machine.run("cat", "/etc/resolv.conf") == (
        "search eth1.example\nnameserver 10.8.8.8\nnameserver 10.1.0.1\nnameserver 10.9.9.9\n"
    )


@pytest.mark.parametrize(
    ("address", "gateway", "family"),
    [("10.1.0.5/32", "10.1.0.1", "-4"), ("fd00::5/128", "fd00::1", "-6")],
)
def test_gateway_outside_the_links_network_is_on_the_link(start, address, gateway, family):
    text = f"[machine]\nlink = eth0,address={address},gateway={gateway}\n"
    machine = start(text + "[daemon:web]\ncommand = sleep 1000\n", env={"TEST_LINK": "eth0"})
    machine.wait_ready()
    machine.expect_silence("gateway")
    assert f"default via {gateway} dev eth0" in machine.run("ip", family, "route")


def test_single_user_mode_starts_a_shell_first(start):
    machine = start(
        "[machine]\nhostname = box\n[daemon:web]\ncommand = echo never\n",
        env={"TEST_COMMAND_LINE": "quiet lowsuper.single"},
    )
    machine.wait_line("lowsuper.single: starting a shell")
    assert machine.receive(channel.SHELL) == (0, 0)
    assert machine.wait() == 0
    machine.expect_silence("never")


def test_kernel_command_line_selects_the_configuration_and_logs_each_step(start, tmp_path):
    (tmp_path / "etc" / "other.ini").write_text(
        "[machine]\nhostname = other\n[daemon:db]\ncommand = sleep 1000\n"
    )
    machine = start(
        "[daemon:web]\ncommand = echo never\n",
        env={"TEST_COMMAND_LINE": "lowsuper.debug lowsuper.config=/etc/other.ini"},
    )
    machine.wait_line(r"boot: mount /run: done, \d+ ms")
    machine.wait_line(r"boot: hostname other: other, \d+ ms")
    machine.wait_started("db")
    machine.wait_ready()
    machine.expect_silence("never")


def test_ordinary_master_loads_no_init_modules(masters):
    master = masters.start("attach-daemon = sleep 1000\n", env={"PYTHONPROFILEIMPORTTIME": "1"})
    loaded = {line.rpartition("|")[2].strip() for line in master.lines if "import time:" in line}
    assert "lowsuper.master.master" in loaded
    ours = {
        "lowsuper.init.steps",
        "lowsuper.init",
        "lowsuper.config.instance.machine",
        "lowsuper.init.channel",
    }
    assert not loaded & ours
    assert master.stop() == 0


def test_shutdown_that_precedes_the_master_is_obeyed(start):
    machine = start("[daemon:web]\ncommand = sleep 1000\n")
    machine.send(channel.SHUTDOWN, HALT, 20_000)
    assert machine.receive(channel.DOWN) == (HALT, 0)
    assert machine.wait() == 0


def test_shutdown_does_not_wait_for_a_check_of_disks(start):
    machine = start("[machine]\nfsck = sh -c 'echo looking; exec sleep 1000'\n")
    machine.wait_output("looking")
    machine.send(channel.PING, 3)  # for a watchdog enabled by an earlier master
    assert machine.receive(channel.ALIVE) == (3, 0)
    machine.send(channel.SHUTDOWN, HALT, 20_000)
    machine.wait_line("interrupted by shutdown: .*SIGTERM")
    assert machine.receive(channel.DOWN) == (HALT, 0)
    assert machine.wait() == 0
