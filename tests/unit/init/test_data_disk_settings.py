"""How the machine keys of a file on a data disk combine with those of the image."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import CWD, load_text

INCLUDE = "[lowsuper]\nini = /data/local.ini\n"
MOUNT = "mount = /dev/vda:/data:ext4"
STATIC = "link = eth0,address=10.0.0.2/24"


def load(image, local, mount=MOUNT):
    files = {"/data/local.ini": f"[machine]\n{local}\n", "/etc/fstab": "LABEL=x /data ext4 rw\n"}
    return load_text(f"{INCLUDE}[machine]\n{mount}\n{image}\n", files)


def describe_links(spec):
    return [(x.link.name, *x.link.addresses, x.dhcp, x.replaces_dhcp) for x in spec.machine.links]


@pytest.mark.parametrize("mount", [MOUNT, "fstab = true"])
def test_links_replace_those_of_the_image_for_the_same_interface(mount):
    image = "link = eth0,dhcp\nlink = eth0,address=10.9.0.1/24\nlink = eth1,dhcp"
    spec = load(image, f"{STATIC}\nlink = eth0,address=10.1.0.2/24", mount)
    assert describe_links(spec) == [
        ("eth0", "10.0.0.2/24", False, True),
        ("eth0", "10.1.0.2/24", False, True),
        ("eth1", True, False),
    ]
    assert [each.name for each in spec.daemons] == ["dhcp-eth0", "dhcp-eth1"]
    assert spec.notices == ()


@pytest.mark.parametrize("image", [STATIC, "link = eth0,dhcp"])
def test_data_disk_can_select_dhcp(image):
    spec = load(image, "link = eth0,dhcp")
    assert describe_links(spec) == [("eth0", True, False)]
    assert [each.name for each in spec.daemons] == ["dhcp-eth0"]


@pytest.mark.parametrize("mount", ["", "mount = /dev/root:/:ext4:rw", f"mount = a:{CWD}:overlay"])
def test_files_of_the_image_add_up(mount):
    spec = load("link = eth0,dhcp", f"{STATIC}\nmodules = loop", mount)
    assert describe_links(spec) == [("eth0", "10.0.0.2/24", False, False), ("eth0", True, False)]
    assert spec.notices == ()


@pytest.mark.parametrize("mount", ["mount = /dev/vda3:/usr:ext4:ro", "fstab = true"])
def test_separate_usr_belongs_to_the_image(mount):
    files = {
        "/usr/share/base.ini": "[machine]\nhostname = vendor\nlink = eth0,dhcp\nmodules = loop\n",
        "/etc/fstab": "/dev/vda3 /usr ext4 ro\n",
    }
    image = f"[machine]\n{mount}\nhostname = product\n{STATIC}\n"
    spec = load_text(f"[lowsuper]\nini = /usr/share/base.ini\n{image}", files)
    assert spec.machine.hostname == "product"
    assert describe_links(spec) == [("eth0", True, False), ("eth0", "10.0.0.2/24", False, False)]
    assert spec.notices == ()


def test_host_name_and_sysctl_take_precedence_over_later_lines_of_the_image():
    machine = load("hostname = image\nsysctl = a=1", "hostname = field\nsysctl = a=2").machine
    assert machine.hostname == "field"
    assert [each.text for each in machine.sysctl] == ["1\n", "2\n"]


def test_other_keys_get_a_warning_but_keep_their_value():
    spec = load("modules = loop", "nameserver = 10.0.0.1\nmodules = tun\nwatchdog = 9s")
    found = [(x.origin.file, x.origin.line, x.is_error) for x in spec.notices]
    assert found == [("/data/local.ini", 3, False), ("/data/local.ini", 4, False)]
    assert spec.machine.watchdog is not None
