"""`lowsuper boot` applies the settings that a device keeps on its data disk."""

from __future__ import annotations

import json
from subprocess import CalledProcessError

import pytest

from tests.support.hosts.machines import Machine, RestartingMachine, ctl, states
from tests.support.masters import RUNTIME, needs_root

pytestmark = needs_root

# The image reaches the file through a symbolic link.
CONFIG = """
[lowsuper]
edition = 2
if-exists = /etc/local.ini
ini = %(_)
endif =
[machine]
hostname = image
mount = /disk:/data:none:bind
link = eth0,dhcp
link = eth0,address=10.9.0.1/24
[daemon:app]
command = sleep 1000
requires = dhcp-eth0
"""
LOCAL = """
[machine]
hostname = field
sysctl = net.ipv4.ip_default_ttl=77
link = eth0,address=10.1.2.3/24,gateway=10.1.2.1
nameserver = 10.1.2.1
"""


@pytest.fixture
def start(tmp_path):
    machines = []
    for name in ("etc/lowsuper", "disk"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "etc/local.ini").symlink_to("/data/local.ini")
    (tmp_path / "etc/lowsuper/init.ini").write_text(CONFIG)
    (tmp_path / "etc/lowsuper/fallback.ini").write_text("[daemon:ssh]\ncommand = sleep 1000\n")

    def begin(local, machine_type=Machine):
        (tmp_path / "disk/local.ini").write_text(local)
        machines.append(machine_type(tmp_path, env={RUNTIME: "/run/test", "TEST_LINK": "eth0"}))
        return machines[-1]

    yield begin
    for machine in machines:
        machine.end()


def list_addresses(machine):
    (link,) = json.loads(machine.run("ip", "-j", "-4", "address", "show", "eth0"))
    return [each["local"] for each in link["addr_info"]]


@pytest.mark.slow
def test_settings_take_effect_and_other_keys_get_a_warning(start):
    machine = start(f"{LOCAL}rtc = false\n")
    machine.wait_line("local.ini:7: warning: rtc")
    app = machine.wait_started("app")
    assert list_addresses(machine) == ["10.1.2.3"]
    files = ("/proc/sys/kernel/hostname", "/proc/sys/net/ipv4/ip_default_ttl", "/etc/resolv.conf")
    assert machine.run("cat", *files).split() == ["field", "77", "nameserver", "10.1.2.1"]
    ctl(machine, "reexec")
    ctl(machine, "wait", "dhcp-eth0", "--stable", "0.1")
    machine.run("sed", "-i", "s/10.1.2.3/10.1.2.4/", "/data/local.ini")
    for words in (("check", "/etc/lowsuper/init.ini"), ("apply",)):
        command = ("env", f"{RUNTIME}=/run/test", *machine.program, *words)
        assert "local.ini:7: warning" in machine.run("sh", "-c", '"$@" 2>&1', "sh", *command)
    machine.drain()
    assert machine.pid_of("app") == app
    ctl(machine, "reload")
    ctl(machine, "wait", "app")


@pytest.mark.slow
def test_dependents_wait_if_the_address_cannot_be_set(start):
    settings = "sysctl = net.ipv6.conf.eth0.disable_ipv6=1\nlink = eth0,address=fd00::2/64"
    machine = start(f"[machine]\n{settings}\n")
    machine.wait_started("dhcp-eth0")
    with pytest.raises(CalledProcessError):
        ctl(machine, "wait", "app", "--timeout", "0.5")
    assert states(machine)["app"] == "waiting"


def test_replaced_interface_gets_the_address_again(start):
    machine = start(LOCAL)
    machine.wait_started("app")
    machine.run("ip", "link", "delete", "eth0")
    ctl(machine, "wait", "--stopped", "app")
    machine.run("ip", "link", "add", "eth0", "type", "veth")
    machine.wait_started("app")
    assert list_addresses(machine) == ["10.1.2.3"]


@pytest.mark.slow
def test_dhcp_client_runs_until_a_boot_has_set_the_address(start, tmp_path):
    machine = start("[machine]\n")
    client = machine.wait_started("dhcp-eth0")
    (tmp_path / "disk/local.ini").write_text(LOCAL)
    ctl(machine, "apply", "--no-block")
    machine.wait_line("next boot")
    assert states(machine)["app"] == "waiting"
    assert "udhcpc" in machine.run("cat", f"/proc/{client}/cmdline")


@pytest.mark.parametrize("fault", ["hostnam = x", "[daemon:a]\ncommand = true\nuid = nosuchuser"])
def test_invalid_file_leaves_the_network_of_the_image(start, fault):
    machine = start(f"{LOCAL}{fault}\n", machine_type=RestartingMachine)
    machine.wait_started("ssh")
    assert list_addresses(machine) == ["10.9.0.1"]
    assert machine.run("hostname") == "image\n"


@pytest.mark.slow
def test_address_remains_if_the_disk_hides_the_only_link_key(start, tmp_path):
    (tmp_path / "etc/lowsuper/init.ini").write_text(
        CONFIG.partition("link =")[0] + "[daemon:app]\ncommand = sleep 1000\n"
    )
    (tmp_path / "data").mkdir()
    (tmp_path / "data/local.ini").write_text("[machine]\nlink = eth0,address=10.9.0.2/24\n")
    machine = start("[machine]\nhostname = field\n")
    machine.wait_started("app")
    assert list_addresses(machine) == ["10.9.0.2"]
