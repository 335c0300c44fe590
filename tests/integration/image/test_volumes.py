"""Daemons with images get the names, volumes and port warnings that a Compose project needs."""

from __future__ import annotations

import os
import tarfile

import pytest

from lowsuper.config.daemon.isolation import parse_mounts
from lowsuper.control.describe_changes import format_value
from tests.support.hosts.image_host import CACHE, IMAGE, LAYOUTS, Host, in_both_layouts
from tests.support.hosts.jails import BUSYBOX
from tests.support.masters import need, needs_root

pytestmark = needs_root

VOLUME = LAYOUTS["daemon"] + "mounts = /run/volumes/data:/data:copy"
WAITS_FOR_LOCK = "grep -v ' 77 -> ' <(ls -l /proc/*/fd 2>&1) | grep '/roots$'"  # 77 is the shell's


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as shell:
        yield shell


@pytest.mark.parametrize("before", ["true", "mkdir -p /run/volumes/data/.lowsuper-copy/files/x"])
def test_new_volume_gets_the_files_and_owner_of_the_image_once(host, before):
    files = {
        "/srv": {"uid": 4321, "gid": 4322, "mode": 0o750},
        "/srv/seed": "seed\n",
        "/data": {"type": tarfile.SYMTYPE, "linkname": "/srv"},
    }
    script = "cd /data; (stat -c '%u %g %a' .; ls -A; cat seed) >/out/result; touch new"
    host.build(files=files, Cmd=["sh", "-c", script], User="app")
    host.write(VOLUME)
    host.output(f"lowsuper check app.ini && test ! -e /run/volumes && {before}")
    assert host.run_once(VOLUME) == "4321 4322 750 seed seed"
    host.output("grep 'warning.* /run/volumes/data' log")
    host.output("echo changed >/run/volumes/data/seed; chown 0 /run/volumes/data")
    assert host.run_once(VOLUME) == "0 4322 750 new seed changed"
    host.output("! grep /run/volumes/data log")


def test_existing_empty_volume_gets_the_mode_that_lets_the_images_user_write(host):
    files = {"/data": {"type": tarfile.DIRTYPE, "mode": 0o775}}
    host.build_cached(
        files=files, User="1001:0", Cmd=["sh", "-c", "touch /data/a; ls /data >/out/result"]
    )
    host.output("mkdir -p /run/volumes/data")
    assert host.run_once(VOLUME) == "a"


def test_copy_that_does_not_fit_is_removed(host):
    host.build_cached(files={"/data/large": "x" * 200_000}, Cmd=["id"])
    host.output("mkdir /run/volumes; mount -t tmpfs -o size=64k,mode=700 tmpfs /run/volumes")
    host.write(VOLUME)
    assert host.run("lowsuper run app.ini -- true")[0] != 0
    assert host.output("find /run/volumes/data -mindepth 1").split() == [
        "/run/volumes/data/.lowsuper-copy"
    ]


def test_volume_is_not_filled_through_a_users_link(host):
    host.build(files={"/data": {"uid": 4321}}, Cmd=["id"])
    host.output("mkdir /run/volumes /run/empty; ln -s /run/empty /run/volumes/data")
    host.output("chown -h 4321 /run/volumes /run/volumes/data")
    host.write(VOLUME)
    host.output("lowsuper app.ini", 78)
    assert host.output("stat -c %u /run/empty") == "0\n"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["$(STAGE)", "%(stage)"])
def test_unset_variable_does_not_create_a_volume(host, name):
    host.build(Cmd=["id"])
    host.write(LAYOUTS["daemon"] + f"mounts = /run/volumes/{name}:/data:copy\ncontrol = true")
    host.output("lowsuper app.ini", 78)
    host.output("test ! -e /run/volumes")


@in_both_layouts
def test_hosts_key_adds_names(host, layout):
    host.build_cached(Cmd=["sh", "-c", "grep -w db /etc/hosts >/out/result"])
    assert host.run_once(layout + "hosts = 127.0.0.1 web db") == "127.0.0.1 web db"


@pytest.mark.slow
def test_daemon_without_hosts_starts_on_a_full_disk(host):
    script = "grep -q ' /etc/hosts .* ro,' /proc/mounts && cat /etc/hosts >/out/result"
    host.build(Cmd=["sh", "-c", script])
    host.output(f"mkdir -p {CACHE}; mount -t tmpfs -o size=16m,mode=700 tmpfs {CACHE}")
    host.output(f"lowsuper image pull {IMAGE}; ! cat /dev/zero >{CACHE}/filler")
    assert host.run_once(LAYOUTS["daemon"]).split() == host.output("cat /etc/hosts").split()
    host.output(f"umount {CACHE}")


@pytest.mark.slow
def test_images_that_expose_the_same_port_cause_a_warning(host):
    host.build_cached(Cmd=["id"], ExposedPorts={"5432/tcp": {}})
    for keys, count in (("", 1), ("command = id -u", 0), ("namespaces = net", 0)):
        host.write(f"{LAYOUTS['daemon']}[daemon:other]\nimage = {IMAGE}\n{keys}")
        assert host.output("lowsuper check app.ini").count("5432") == count


@pytest.mark.slow
def test_quiet_run_warns_of_a_shared_port_unless_the_file_names_another(host):
    host.build_cached(Cmd=["sleep", "1000"], ExposedPorts={"5432/tcp": {}}, Volumes={"/data": {}})
    for keys, lines in (("", 1), ("start = manual\nready = tcp:5433", 0)):
        host.write(f"{LAYOUTS['daemon']}[daemon:other]\nimage = {IMAGE}\n{keys}")
        text = host.output("lowsuper run -q app.ini --reload-mercy 1 -- true")
        assert text.count("5432") == len(text.splitlines()) == lines


@pytest.mark.slow
def test_apply_does_not_refill_a_volume_that_its_daemon_has_emptied(host):
    host.build_cached(files={"/data/job": "sample"}, Cmd=["sleep", "1000"])
    host.start(VOLUME)
    host.output("rm /run/volumes/data/job && lowsuper apply")
    assert host.output("ls /run/volumes/data") == ""
    host.stop()


@pytest.mark.slow
def test_second_run_of_a_file_does_not_share_a_volume(host):
    host.build_cached(Cmd=["sleep", "1000"])
    host.output("export DATA=one")
    host.start(LAYOUTS["daemon"] + "mounts = /run/volumes/$(DATA):/data:copy")
    assert "/run/volumes/one" in host.output("lowsuper run app.ini -- true", 125)
    host.output("mkdir /run/volumes/two; DATA=two lowsuper run app.ini -- true")
    host.stop()


def test_link_of_a_container_does_not_redirect_a_mount(host):
    host.build_cached(Cmd=["sleep", "1000"])
    host.output("mkdir /run/private /run/out/v1; chmod 755 /run/out; ln -s v1 /run/out/conf")
    host.start(LAYOUTS["daemon"] + "mounts = /run/out/conf:/conf:ro\nrestart = never")
    host.output("ln -sfn /run/private /run/out/conf")
    assert "/run/out/conf" in host.output("! lowsuper restart app")
    host.stop()


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_link_of_a_container_does_not_redirect_the_log(host, layout):
    host.build_cached(Cmd=["id"])
    host.output("mkdir /run/private; touch /run/private/file; chmod 755 /run/out")
    host.output("ln -s /run/private/file /run/out/log")
    host.write(f"logto = /run/out/log\n{layout}control = true")
    host.output("lowsuper app.ini", 78)
    assert host.output("cat /run/private/file") == ""


@pytest.mark.slow
def test_volume_is_created_on_a_disk_that_is_mounted_later(host):
    host.build_cached(files={"/data/seed": "seed\n"}, Cmd=["sleep", "1000"])
    host.output("mkdir /run/volumes")
    keys = "requires = mount:/run/volumes\nmounts = /run/volumes/data:/data:copy"
    host.start(f"{LAYOUTS['daemon']}[daemon:db]\nimage = {IMAGE}\n{keys}")
    assert host.output("ls /run/volumes; mount -t tmpfs disk /run/volumes") == ""
    host.wait("lowsuper is-ready db")
    assert host.output("cat /run/volumes/data/seed") == "seed\n"
    host.output("mv /run/volumes/data /run/volumes/lost; ! lowsuper restart db")
    host.stop()


@pytest.mark.parametrize("utilities", [(), ("cp", "find", "rm", "sync")], ids=["GNU", "BusyBox"])
def test_device_nodes_are_not_copied(host, utilities):
    need(os.path.exists(BUSYBOX), "busybox-static")
    zero = {"type": tarfile.CHRTYPE, "devmajor": 1, "devminor": 5}
    files = {"/data/seed": "", "/data/zero": zero}
    host.build_cached(files=files, Cmd=["sh", "-c", "ls /data >/out/result"])
    for name in utilities:
        host.output(f"mount --bind -o ro {BUSYBOX} $(command -v {name})")
    assert host.run_once(VOLUME) == "seed"


@pytest.mark.slow
def test_master_waits_for_another_one_that_fills_the_volume(host):
    host.build(files={"/data/seed": "seed\n"}, Cmd=["sh", "-c", "ls -A /data >/out/result"])
    host.write(f"{VOLUME}\ncontrol = true")
    host.output(f"lowsuper image pull {IMAGE}; mkdir -p /run/volumes/data/.lowsuper-copy")
    host.output(f"exec 77<{CACHE}/roots; flock 77; lowsuper app.ini >>log 2>&1 77<&- & master=$!")
    host.wait(WAITS_FOR_LOCK)
    host.output("mv /run/volumes/data/.lowsuper-copy /run/volumes/data/other")
    assert host.output("exec 77<&-; wait $master; cat /run/out/result") == "other\n"


def test_outer_mount_is_attached_first_however_it_is_spelled(host):
    host.build_cached(Cmd=["sh", "-c", "ls /a/b >/out/result"])
    host.output("mkdir /run/outer /run/inner; touch /run/inner/file")
    assert host.run_once(LAYOUTS["daemon"] + "mounts = /run/inner:/a/b;/run/outer:/././a") == "file"


def test_volume_that_is_the_mount_point_of_a_hook_is_filled(host):
    host.build_cached(files={"/data/seed": "seed"})
    host.output("mkdir /run/disk")
    keys = "mounts = /run/disk:/data:copy\ncommand = sh -c 'cat /data/seed >/out/result'"
    text = f"mount-as-root = tmpfs none /run/disk\n{LAYOUTS['daemon']}{keys}"
    assert host.run_once(text) == "seed"


@pytest.mark.slow
def test_lost_volume_is_not_replaced(host):
    host.build_cached(files={"/data/seed": ""}, Cmd=["sleep", "1000"])
    host.start(VOLUME)
    host.output("mv /run/volumes /run/lost && lowsuper apply && test ! -e /run/volumes")
    host.write(VOLUME.replace("data:/data", "data/:/other") + ";/run/volumes/data/a:/a:copy")
    host.output("! lowsuper reload && lowsuper is-ready app && test ! -e /run/volumes")
    host.stop()


@pytest.mark.slow
def test_lost_volume_is_not_replaced_after_reexec(host):
    host.build_cached(files={"/data/seed": ""}, Cmd=["sleep", "1000"])
    host.start(f"{VOLUME}\nrestart = never")
    host.output("mv /run/volumes /run/lost && lowsuper reexec")
    host.output("! lowsuper restart app && test ! -e /run/volumes")
    host.stop()


def test_restart_after_reexec_records_a_volume_that_has_no_record(host):
    """A master that was upgraded from 1.8.0 has such volumes."""
    host.build_cached(files={"/data/seed": ""}, Cmd=["sleep", "1000"])
    host.output("mkdir /run/volumes && mount -t tmpfs none /run/volumes")
    host.start(VOLUME)
    host.output(f"rm -r {CACHE}/volume-records && lowsuper reexec")
    host.output(f"lowsuper restart app && ls {CACHE}/volume-records/*")
    host.stop()
    host.output("umount /run/volumes; lowsuper app.ini >>log 2>&1 & master=$!")
    host.wait("grep 'which is not mounted' log")
    host.stop()


@pytest.mark.parametrize("hook", ["", "mount-as-root = tmpfs none /run/volumes\n"])
def test_outer_volume_is_filled_first(host, hook):
    host.build_cached(files={"/data/seed": ""}, Cmd=["sh", "-c", "ls /data >/out/result"])
    host.output("mkdir /run/volumes")
    inner = f"[daemon:inner]\nimage = {IMAGE}\ntype = oneshot\ncommand = id\n"
    inner += "mounts = /run/volumes/data/sub:/sub:copy\n"
    assert host.run_once(f"{hook}{inner}{VOLUME}\nrequires = inner") == "seed sub"


@pytest.mark.slow
def test_shared_volume_is_filled_in_dependency_order(host):
    host.build_cached(files={"/data/late": "", "/seed/early": ""}, Cmd=["sleep", "1000"])
    middle = "[daemon:middle]\ncommand = sleep 1000\nafter = first\n"
    first = f"[daemon:first]\nimage = {IMAGE}\nmounts = /run/volumes/data:/seed:copy"
    host.start(f"{VOLUME}\nrequires = middle\n{middle}{first}")
    assert host.output("ls /run/volumes/data") == "early\n"
    host.stop()


def test_volume_on_a_file_is_refused(host):
    host.build(files={"/data": "text"}, Cmd=["id"])
    host.write(f"{VOLUME}\ncontrol = true")
    host.output(f"lowsuper image pull {IMAGE} && ! lowsuper check app.ini")
    host.output("lowsuper app.ini", 78)
    host.output("test ! -e /run/volumes")


@pytest.mark.parametrize("options", ["", ":ro", ":copy", ":ro,copy"])
def test_changed_mount_is_shown_with_its_options(options):
    assert format_value("mounts", "", parse_mounts(f"/a:/b{options}")) == f"/a:/b{options}"


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "keys",
    [
        "requires = disk\n[daemon:disk]\ntype = oneshot\ncommand = {}",
        "pre_start = +{}",
        "pre_start = +{}\npre_start = test -e /data/seed",
    ],
    ids=["dependency", "privileged", "both"],
)
def test_volume_is_filled_after_its_disk_is_mounted(host, keys):
    host.build_cached(files={"/data/seed": ""}, Cmd=["sleep", "1000"])
    host.output("mkdir -p /run/volumes/data")
    host.start(f"{VOLUME}\n{keys.format('mount -t tmpfs disk /run/volumes/data')}")
    assert host.output("ls -A /run/volumes/data") == "seed\n"
    host.stop()
    assert host.output("umount /run/volumes/data; ls -A /run/volumes/data") == ""


def test_refused_apply_creates_no_volume(host):
    host.build_cached(files={"/data/seed": ""}, Cmd=["sleep", "1000"])
    host.start(LAYOUTS["daemon"])
    host.write(f"{VOLUME}\ncommand = /missing")
    host.output("! lowsuper apply && test ! -e /run/volumes")
    host.stop()


@pytest.mark.slow
def test_apply_adds_a_volume_unless_it_cannot_be_created(host):
    host.build_cached(files={"/data/sleep": "#!/bin/sh\nexec sleep 1000\n"}, Cmd=["/data/sleep"])
    host.start(LAYOUTS["daemon"])
    host.write(VOLUME)
    host.output("mkdir /run/volumes; mount -t tmpfs -o ro disk /run/volumes")
    host.output("! lowsuper apply && lowsuper is-ready app")
    host.output("umount /run/volumes && lowsuper apply && test -e /run/volumes/data/sleep")
    host.write(LAYOUTS["daemon"])
    host.output("lowsuper apply && rm -r /run/volumes")
    host.write(VOLUME)
    host.output("lowsuper apply && test -e /run/volumes/data/sleep")
    host.stop()


@pytest.mark.slow
@pytest.mark.parametrize("action", ["true", "lowsuper stop db", "lowsuper reexec"])
def test_master_responds_while_a_volume_is_filled(host, action):
    host.build_cached(files={"/data/seed": ""}, Cmd=["sleep", "1000"])
    keys = "requires = mount:/run/volumes\nmounts = /run/volumes/data:/data:copy"
    host.start(f"{LAYOUTS['daemon']}[daemon:db]\nimage = {IMAGE}\n{keys}")
    host.output(f"exec 77<{CACHE}/roots; flock 77; mkdir /run/volumes")
    host.output("mount -t tmpfs disk /run/volumes")
    host.wait(WAITS_FOR_LOCK)
    host.output(f"lowsuper restart app && {action} && ! lowsuper is-ready db")
    host.output("exec 77<&-; lowsuper start db && test -e /run/volumes/data/seed")
    host.stop()


@pytest.mark.slow
def test_start_fails_until_the_volume_can_be_filled(host):
    host.build_cached(files={"/data/seed": "x" * 100_000}, Cmd=["sleep", "1000"])
    host.output("mkdir /run/volumes; mount -t tmpfs -o size=4k disk /run/volumes")
    keys = "restart = never\nmounts = /run/volumes/data:/data:copy"
    host.start(f"{LAYOUTS['daemon']}[daemon:db]\nimage = {IMAGE}\n{keys}")
    host.wait("lowsuper is-failed db")
    host.output("mount -o remount,size=1m /run/volumes && lowsuper start db")
    assert host.output("ls -A /run/volumes/data; wc -c </run/volumes/data/seed") == "seed\n100000\n"
    host.stop()


@pytest.mark.slow
def test_replicas_wait_for_the_whole_volume(host):
    files = {"/data": {"uid": 4321}, "/data/seed": "x" * 1_000_000}
    script = "echo $(stat -c %u /data; wc -c </data/seed) >>/out/runs; exec sleep 1000"
    host.build_cached(files=files, Cmd=["sh", "-c", script])
    host.start(f"{VOLUME}\nreplicas = 4")
    host.wait("cat /run/out/runs", " ".join(["4321 1000000"] * 4))
    host.stop()


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["listen = {}", "log = {}\nlog_maxsize = 1m"])
def test_file_that_the_master_opens_in_a_volume_does_not_prevent_the_copy(host, keys):
    host.build_cached(files={"/data/seed": "", "/data/own": "image"}, Cmd=["sleep", "1000"])
    host.output("mkdir -p /run/volumes/data")
    host.start(f"{VOLUME}\n{keys.format('/run/volumes/data/own')}")
    assert host.output("ls -A /run/volumes/data; test ! -s /run/volumes/data/own") == "own\nseed\n"
    host.stop()


SERVER = """
drain() {
    rm /out/web.sock && touch /out/removed
    until test -e /out/leave; do sleep 0.05; done
    exit
}
sleep 1000 &
trap drain TERM
echo ready >&4
wait
"""


@pytest.mark.slow
@pytest.mark.parametrize(("layout", "directory"), [("daemon", "/run/out"), ("jail", "/out")])
def test_file_returns_with_its_owner(tmp_path, layout, directory):
    """A socket file in a mount returns when a stopping process of an image removes it."""
    with Host(tmp_path) as host:
        host.build_cached(Cmd=["sh", "-c", SERVER], User="app")
        keys = f"listen = {directory}/web.sock\nready = fd:4\noverlap = true\nmin_uptime = 50ms\n"
        host.start(f"{LAYOUTS[layout]}{keys}stop_timeout = 600")
        describe = "stat -c '%i %u %a %F' /run/out/web.sock"
        before = host.output(describe)
        host.output("lowsuper restart --no-block app")
        host.wait(f"test -e /run/out/removed && {describe}", before.strip())
        host.output("touch /run/out/leave")
        host.wait("stat -c %h /run/out/web.sock", "1")
        host.stop()
