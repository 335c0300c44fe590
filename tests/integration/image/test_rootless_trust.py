"""The images of an ordinary user trust neither other users nor a damaged or wrong cache."""

from __future__ import annotations

import re

import pytest

from tests.support.hosts.rootless import ANN, ARCHIVE, CACHE, FIRST_SUBORDINATE, IMAGE, UserHost
from tests.support.masters import IS_ROOT, need

FAILED_RUN = 125
IDLE = "command = sleep 1000"


@pytest.fixture
def host(tmp_path):
    need(IS_ROOT, "root")
    with UserHost(tmp_path) as found:
        found.set_up()
        yield found


# Links of other users.


@pytest.mark.parametrize(
    "setting",
    [
        "mounts = /run/shared/link:/mnt",
        "mounts = /run/shared/link:/mnt:ro",
        "mounts = /run/shared/link/new:/var/lib/app:copy",
        "log = /run/shared/link/new",
    ],
)
def test_link_of_another_user_gains_nothing(host, setting):
    host.output("install -d -m 770 -g ann /run/team; echo classified >/run/team/file")
    host.output("mkdir -m 1777 /run/shared; as bob ln -s /run/team /run/shared/link")
    host.write("[daemon:app]", IMAGE, "type = oneshot", setting, "command = cat /mnt/file")
    status, text = host.run("ann lowsuper run app.ini -- true")
    assert status, text
    assert "owned by bob" in text
    assert "classified" not in text
    assert host.output("ls /run/team") == "file\n"


def test_links_of_root_lead_to_private_directories(host):
    host.output("chmod 700 /run/ann; ln -s ann /run/home; ann sh -c 'echo mine >file'")
    host.write(
        "image-dir = /run/home/images",
        *("[daemon:app]", IMAGE, "type = oneshot", "command = cat /mnt/file /var/lib/app/seed"),
        *("mounts = /run/home/project:/mnt", "mounts = /run/home/new:/var/lib/app:copy"),
    )
    assert re.search(r"mine\n.*seed", host.output("ann lowsuper run app.ini -- true"))


def test_files_of_a_host_user_with_the_number_of_the_images_user_are_not_trusted(host):
    host.output("install -m 644 -o 4321 <(echo A=planted) /run/tmp/env")
    text = host.run_once("uid = app", "envfile = /run/tmp/env", "command = env", status=FAILED_RUN)
    assert "planted" not in text
    assert "4321" in text


def test_link_in_a_private_directory_of_a_container_is_not_followed(host):
    """The master cannot see this link, so the path policy has not checked it."""
    host.output("install -d -m 700 -o ann -g ann secrets; echo classified >secrets/file")
    host.output("mkdir -m 700 volume; ln -s ../secrets volume/link")
    host.output(f"chown -hR {FIRST_SUBORDINATE}:{FIRST_SUBORDINATE} volume")
    mount = "mounts = %(here)/volume/link:/mnt"
    text = host.run_once(mount, "command = cat /mnt/file", status=FAILED_RUN)
    assert "volume/link" in text
    assert "classified" not in text


# Clients.


def test_root_master_has_no_user_namespace_and_lets_no_client_choose_a_user(host):
    host.write(
        *("control-owner = ann", "image-dir = /run/images", "state-dir = /run/state"),
        *("[daemon:app]", IMAGE, IDLE, f"uid = {ANN}", f"gid = {ANN}", "caps = none"),
        *("log = /run/app.log", "log_maxsize = 1M", "min_uptime = 0"),
        owner="root",
    )
    host.output("chown root: . && lowsuper app.ini --daemonize2 log && lowsuper wait --all")
    assert host.output("find /run/state -type p")
    assert host.output("find /run/state -type p -perm /o=rw") == ""
    read_map = "cat /proc/self/uid_map"
    assert host.output(f"ann lowsuper exec app -- {read_map}") == host.output(read_map)
    assert "only root" in host.run("ann lowsuper exec --user root app -- true")[1]


# The cache.


def test_half_deleted_image_is_unpacked_again(host):
    host.run_once("command = true")
    host.output("ann rm -rf /run/ann/.cache", 1)
    assert "seed" in host.output(f"ls {CACHE}/roots/*/rootfs/var/lib/app")
    assert "unpacking" in host.run_once("command = cat /version")
    assert "unpacking" not in host.run_once("command = cat /version")


def test_pull_fails_if_it_is_meant_for_the_master_of_another_user(host):
    host.output("mount -t tmpfs -o mode=755 t /var/lib")
    host.write("control-owner = ann", "[daemon:app]", IMAGE, IDLE, owner="root")
    host.output("chmod 640 app.ini; cp app.ini other.ini; chmod 644 other.ini; chown root .")
    host.output("lowsuper app.ini --daemonize2 log && lowsuper wait --all")
    for source in ("other.ini", f"oci-archive:{ARCHIVE}"):
        assert "uid 0" in host.output(f"ann lowsuper image pull {source}", 1)
    host.output("chmod 644 app.ini")
    for user in ("ann", "bob"):  # bob cannot ask the master
        assert "uid 0" in host.output(f"as {user} lowsuper image pull app.ini", 1)
    host.output(f"test ! -e {CACHE}")
    host.output("lowsuper shutdown")
    for command in ("pull app.ini", "list", "prune"):
        assert CACHE in host.output(f"ann lowsuper image {command}")
