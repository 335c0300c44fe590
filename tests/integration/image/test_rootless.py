"""An ordinary user runs images."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tarfile

import pytest

from lowsuper.linux import proc, subordinate_ids
from tests.support.hosts import rootless
from tests.support.hosts.images import build_image, require
from tests.support.hosts.rootless import (
    ANN,
    ARCHIVE,
    CACHE,
    FIRST_SUBORDINATE,
    IMAGE,
    ON_TERMINAL,
    PROJECT,
    UserHost,
)
from tests.support.masters import IS_ROOT, PROGRAM, need

APP_ON_HOST = FIRST_SUBORDINATE + 4321 - 1
DATA = {"/kept": {"type": tarfile.DIRTYPE, "uid": 4321, "mode": 0o700}}
IDLE = "command = sleep 1000"
SERVICE = (
    "[lowsuper]",
    "run-env = DIR=%(run-dir)",
    "run-env = OUT=%(run-dir)/out",
    "[daemon:app]",
    "mounts = %(run-dir)/data:/data:copy",
    "mounts = %(run-dir):/out",
    """command = su app -c 'id -u >/data/uid && cat /data/uid >/out/out; exec sleep 1000'""",
    "ready = exec:test -s /out/out",
)
REPORT = 'echo "$(id -u) $(cat "$OUT") $DIR"'


@pytest.fixture
def host(tmp_path):
    need(IS_ROOT, "root")
    with UserHost(tmp_path) as found:
        found.set_up()
        yield found


def test_run_has_an_image_with_its_own_users_and_leaves_nothing(request, tmp_path):
    """Unlike the other tests, this one also works if the suite has no root."""
    if IS_ROOT:
        host = request.getfixturevalue("host")
        host.write(*SERVICE, IMAGE)
        text = host.output(f"ann lowsuper run app.ini -- sh -c '{REPORT}'")
        caller = ANN
        assert host.output(f"ls {CACHE}/scratch; ls /run/tmp") == ""
    else:
        require("newuidmap")
        rootless.need_user_namespaces(rootless.can_contain(tmp_path))
        rootless.build(tmp_path / "app.tar")
        (tmp_path / "app.ini").write_text(
            "\n".join(("[lowsuper]", "edition = 2", *SERVICE, "image = oci-archive:app.tar"))
        )
        env = {**os.environ, "XDG_CACHE_HOME": str(tmp_path), "LOWSUPER_RUNTIME_DIR": str(tmp_path)}
        options = {"cwd": tmp_path, "env": env, "stderr": subprocess.STDOUT, "text": True}
        try:
            run = [*PROGRAM, "run", "app.ini", "--", "sh", "-c", REPORT]
            result = subprocess.run(run, stdout=subprocess.PIPE, check=False, **options)
        finally:
            subprocess.check_output([*PROGRAM, "image", "prune", "--all"], **options)
        assert result.returncode == 0, result.stdout
        text, caller = result.stdout, os.geteuid()
    directory = re.search(rf"^{caller} 4321 (/\S+)$", text, re.MULTILINE)
    assert directory, text
    assert not os.path.exists(directory[1])
    assert "new volume" not in text


# Volumes.


@pytest.mark.slow
def test_message_about_a_new_volume_has_a_command_that_deletes_only_that(host):
    host.output("ann mkdir bound")
    text = host.run_once(
        'mounts = "%(here)/it\'s new:/var/lib/app:copy"',
        'mounts = "%(here)/it\'s new/inner:/data:copy"',
        "mounts = %(here)/bound:/etc:copy",
        "command = true",
    )
    commands = re.findall(r"restore it; .*? run (.*)", text)
    assert text.count("new volume") == 3
    assert len(commands) == 2
    assert host.output("stat -c %u it*/inner") == f"{APP_ON_HOST}\n"
    host.output(f"ann {commands[0]}")
    assert host.output("ls") == "app.ini\nbound\n"


@pytest.mark.slow
def test_new_volume_is_reported_unless_this_run_has_created_its_directory(host):
    host.write("[daemon:app]", IMAGE, IDLE, "mounts = %(run-dir)/data:/etc:copy")
    script = (
        "import lowsuper, shutil\n"
        "from lowsuper.client.launcher import active_launchers\n"
        'with lowsuper.launch("app.ini") as services:\n'
        '    shutil.rmtree(f"{services.directory}/data")\n'
        '    print("first", "new volume" in active_launchers[0].read_log())\n'
        "    services.reboot()\n"
        '    print("second", "new volume" in active_launchers[0].read_log())'
    )
    assert "first False\nsecond True\n" in host.output(f"ann python -c '{script}'")
    run = "ann lowsuper run app.ini --set-placeholder run-dir=$PWD/kept -- true"
    assert "new volume" in host.output(run)


@pytest.mark.slow
def test_own_number_as_uid_is_explained(host):
    assert "uid = 0" in host.run_once(f"uid = {ANN}", "command = true")
    assert "uid = 0" in host.output("ann lowsuper check --strict app.ini")


@pytest.mark.slow
def test_check_accepts_a_mount_that_only_root_can_reach(host):
    host.output("mkdir -m 700 /run/private && mkdir /run/private/data")
    host.write("[daemon:app]", IMAGE, "command = true", "mounts = /run/private/data:/data")
    host.output("ann lowsuper image pull app.ini")
    assert "/run/private/data" in host.output("ann lowsuper check app.ini")


@pytest.mark.slow
def test_fetch_reads_the_private_files_of_the_images_user(host):
    host.write(*SERVICE, IMAGE)
    script = (
        "import lowsuper\n"
        'with lowsuper.launch("app.ini") as services:\n'
        '    print(services.fetch(f"{services.directory}/data/uid").read_text())'
    )
    assert "4321\n" in host.output(f"ann python -c '{script}'")


@pytest.mark.slow
def test_volume_in_a_teams_directory(host):
    host.output("install -d -o ann -g bob -m 2775 team team/used; touch team/used/notes")
    host.run_once(
        *("uid = app", "command = touch /var/lib/app/copy"),
        "mounts = %(here)/team/new:/var/lib/app:copy",
        "mounts = %(here)/team/used:/data:copy",
    )
    assert host.output("ls team/new") == "copy\nseed\n"
    assert host.output("stat -c %G:%a team/used") == "bob:2775\n"


@pytest.mark.slow
def test_volume_whose_parent_cannot_be_created_is_denied(host):
    host.output("mkdir roots")
    text = host.run_once("command = true", "mounts = %(here)/roots/a/b:/data:copy", status=125)
    assert "Permission denied" in text


@pytest.mark.slow
def test_default_cache_in_a_writable_mount_causes_a_warning(host):
    host.output(f"ann lowsuper image pull oci-archive:{ARCHIVE}")
    for suffix, count in (("", 1), (":ro", 0)):
        host.write("[daemon:app]", IMAGE, IDLE, f"mounts = /run/ann/.cache:/cache{suffix}")
        assert host.output("ann lowsuper check --strict app.ini").count(CACHE) == count


@pytest.mark.slow
@pytest.mark.parametrize("probe", ["true", "false\nstart_timeout = 1s"], ids=["test", "launch"])
def test_kept_run_directory_gets_a_command_that_deletes_it(host, probe):
    host.write(*SERVICE[:-1], IMAGE, f"ready = exec:test -s /out/out && {probe}")
    host.output("echo 'def test_a(services): assert 0' >test_a.py")
    text = host.output("ann python -m pytest -o lowsuper_file=app.ini --lowsuper-keep-failed", 1)
    assert "unshare" in text
    command = re.search("unshare .*", text)[0]
    host.run_once("command = true")
    assert command in host.output("ann lowsuper image prune --all")
    host.output("test -e /run/tmp/lowsuper-*/data/uid")
    host.output(f"ann {command} && ! test -e /run/tmp/lowsuper-*")


# Terminals.


@pytest.mark.slow_matrix
@pytest.mark.parametrize("gid", [0, 4322])
def test_images_user_can_open_a_terminal_that_the_users_group_cannot(host, gid):
    command = "command = stat -Lc 'group %g mode %a' /dev/stdout >/dev/stdout"
    host.write("[daemon:app]", IMAGE, "type = oneshot", "uid = app", f"gid = {gid}", command)
    own = "stat -Lc own=%u:%g:%a /dev/stdin"
    script = f"{own}; lowsuper run app.ini -- true && {own}"
    text = host.output(f"ann {ON_TERMINAL} sh -c '{script}'")
    assert (f"group {gid} mode 660" if gid else "group 0 mode 600") in text
    before, after = re.findall(r"own=\S+", text)
    assert before == after


@pytest.mark.slow
def test_images_user_can_open_the_fifo_of_a_ring_buffer(host):
    command = "command = echo out >/dev/stdout && echo error >/dev/stderr"
    host.write("[daemon:app]", IMAGE, "type = oneshot", "uid = app", command)
    text = host.output("ann lowsuper run -q app.ini -- lowsuper logs app")
    assert re.findall("out|error", text) == ["out", "error"]


@pytest.mark.slow
def test_fifo_that_the_user_names_as_a_log_keeps_its_mode(host):
    host.output("ann mkfifo -m 600 out && exec 7<>out")
    host.run_once("uid = app", "command = true", "log = out")
    assert host.output("stat -c %g:%a out") == f"{ANN}:600\n"


# A running master.


def test_probes_and_commands_reach_the_private_files_of_the_images_user(host):
    host.start("[daemon:host]", IDLE)
    host.write(
        *("[daemon:host]", IDLE),
        *("[daemon:app]", IMAGE, "uid = app", "chdir = /data", "ready = file:/data/up"),
        "command = sleep 0.2; echo spoken >/dev/stdout; touch up; exec sleep 1000",
        "health = exec:test -e up",
    )
    host.output("ann lowsuper apply")
    host.wait("ann lowsuper logs app", "...spoken...")
    host.output("ann lowsuper check app.ini && ann lowsuper reexec")
    assert host.output("ann lowsuper exec --user root app -- stat -c %U up") == "app\n"
    reopen = "lowsuper exec app -- sh -c 'test -t 1 && echo typed >/dev/stdout'"
    assert "typed" in host.output(f"ann {ON_TERMINAL} {reopen}")
    host.output("ann lowsuper restart app")
    host.output("kill -9 $(cat pid)")
    host.wait(f"! pgrep -u ann,{APP_ON_HOST} -r R,S,D")
    assert host.output(f"ls {CACHE}/scratch")
    host.run_once("command = true")
    assert host.output(f"ls {CACHE}/scratch") == ""


@pytest.mark.slow
def test_declared_volume_is_kept_and_its_orphan_can_be_deleted(host):
    build_image(host.directory / "kept.tar", User="4321", Volumes={"/kept": {}}, files=DATA)
    host.output(f"install -m 644 {host.directory}/kept.tar .")
    keys = "image = oci-archive:kept.tar", "command = sh -c 'echo x >>/kept/f; cat /kept/f'"
    host.write("[daemon:db]", *keys, "control = true")
    host.output("ann lowsuper app.ini")
    assert host.output("ann lowsuper app.ini").count("x\n") == 2
    host.write("[daemon:other]", *keys)
    (command,) = re.findall(r"delete it, run (.*)", host.output("ann lowsuper check app.ini"))
    assert "/.local/share/lowsuper/volumes/" in command
    assert "delete it" not in host.output(f"ann {command} && ann lowsuper check app.ini")


@pytest.mark.slow
def test_firewall_and_closed_udp_port_work_without_root(host):
    require("pasta")
    host.write(
        *("[daemon:web]", IMAGE, "network = n", "publish = 8080:80"),
        *("command = httpd -f -h /var/lib/app", "ready = tcp:80"),
        *("[daemon:idle]", IMAGE, IDLE, "network = n", "publish = 5300:5300/udp", "start = manual"),
    )
    host.output("ann lowsuper app.ini --daemonize2 log && ann lowsuper wait web")
    text = host.output("curl -s 127.0.0.1:8080/seed")
    assert text == "seed\n"
    host.output("echo lost >/dev/udp/127.0.0.1/5300")
    assert host.output("awk '/:14B4 / {print $NF}' /proc/net/udp").split()[0] == "1"  # drops
    filters = host.output("nsenter -n -t $(pgrep -x httpd) tc filter show dev lo ingress")
    assert "tap0" in filters
    host.output("ann lowsuper shutdown")


@pytest.mark.slow
def test_network_publishes_a_port(host):
    require("pasta")
    host.write(
        *("[daemon:web]", IMAGE, "network = n", "publish = 8080:80", "uid = app"),
        *("command = httpd -f -h /var/lib/app", "ready = http://127.0.0.1:80/seed"),
    )
    assert "seed\n" in host.output("ann lowsuper run app.ini -- curl -s 127.0.0.1:8080/seed")
    host.output("sed -i s/8080:80/80:80/ app.ini")
    assert "ip_unprivileged_port_start" in host.output("ann lowsuper check app.ini")


@pytest.mark.slow
def test_busy_port_names_the_placeholder_for_a_free_one(host):
    require("pasta")
    host.output("busybox httpd -p 0.0.0.0:8080")
    host.write("[daemon:web]", IMAGE, IDLE, "network = n", "publish = %(run-address):8080:80")
    assert "%(free-port:NAME)" in host.output("ann lowsuper run app.ini -- true", 125)


@pytest.mark.slow
def test_two_servers_behind_one_port_fail_a_run_but_not_a_reload(host):
    require("pasta")
    servers = ("[daemon:a, b]", IMAGE, "network = n", "command = httpd -f -p 80 || sleep 1000")
    servers += ("ready = exec:true", "stop_group = true", "[daemon:a]", "publish = 8080:80")
    host.write(*servers, "[daemon:b]", "publish = 8081:80")
    assert "80/tcp" in host.output("ann lowsuper run -q app.ini -- true", 78)
    assert "80/tcp" in host.output("ann lowsuper check --strict app.ini")
    host.output("sed -i s/8081:80/8081:81/ app.ini")
    apply = "sed -i s/8081:81/8081:80/ app.ini && lowsuper apply -q"
    assert "80/tcp" in host.output(f"ann lowsuper run -q app.ini -- sh -c '{apply}'")


# Obstacles.


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("user", "setup", "setting", "remedy"),
    [
        ("as bob", ":", "", "usermod --add-subuids 2065536-2131071"),
        ("ann", "mount --bind /etc/passwd /usr/bin/newuidmap", "", "install uidmap"),
        ("ann setpriv --no-new-privs", ":", "", "no_new_privs"),
        ("ann", "chmod 600 /dev/net/tun", "network = n", "chmod 666 /dev/net/tun"),
        ("ann", ":", "uid = 70000", "/etc/subuid"),
        (
            "ann",
            "echo ann:3000000:10 >/run/etc/subgid",
            "gid = 11",
            "range in /etc/subgid is too short",
        ),
        ("ann", f"echo ann:{ANN}:1 >/run/etc/subuid", "", f"{ANN}:1, is too short"),
        (  # the kernel refuses a user namespace under chroot(2)
            "chroot /run/new bash -c 'cd $0; as ann \"$@\"' $PWD",
            "export -f as; mkdir /run/new; mount --rbind / /run/new",
            "",
            "kernel.apparmor_restrict_unprivileged_userns",
        ),
    ],
    ids=["subuid", "newuidmap", "no_new_privs", "tun", "range", "gids", "own", "forbidden"],
)
def test_obstacle_has_one_error_with_its_remedy(host, user, setup, setting, remedy):
    host.write("[daemon:a, b]", IMAGE, IDLE, setting, "[daemon:a]", "[daemon:b]")
    host.output(setup)
    text = host.output(f"{user} lowsuper app.ini", 78)
    assert text.count(remedy) == 1
    assert "fetching" not in text
    assert remedy in host.output(f"{user} lowsuper check app.ini")
    assert remedy in host.run(f"{user} lowsuper doctor app.ini")[1]


@pytest.mark.slow
def test_owner_above_the_range_is_explained(host):
    host.build(**{"/far": {"uid": 70000}})
    assert "/etc/subuid" in host.output(f"ann lowsuper image pull oci-archive:{ARCHIVE}", 1)
    assert host.output(f"find {CACHE}/roots {CACHE}/scratch -mindepth 1") == ""


@pytest.mark.slow
def test_short_first_range_stays_in_use_and_doctor_names_it(host):
    host.output("printf 'ann:%s\\n' 3000000:5000 4000000:65536 >/run/etc/subuid")
    host.run_once("command = true", "mounts = %(here)/data:/data:copy")
    assert host.output("stat -c %u data") == "3004320\n"
    assert "/etc/subuid is too short" in " ".join(host.run("ann lowsuper doctor")[1].split())


def test_first_range_stays_in_use_even_if_it_has_a_single_id(monkeypatch):
    """Such a line delegates a service account, which may own a volume."""
    lines = f"{os.geteuid()}:2500:1\n{os.geteuid()}:3000000:65536\n"
    monkeypatch.setattr(proc, "read_optional", lambda _: lines)
    monkeypatch.setattr(subordinate_ids, "_ranges", {})
    assert subordinate_ids.to_host(1) == 2500


@pytest.mark.slow
def test_doctor_approves_an_image_and_refuses_a_jail(host):
    host.write("[daemon:app]", IMAGE, IDLE, f"mounts = {PROJECT}:/mnt:ro")
    rows = json.loads(host.output("ann lowsuper doctor --json app.ini 2>/dev/null"))["rows"]
    assert any(each["needed"] and "images" in each["name"] for each in rows)
    host.write(f"namespace-{IMAGE}", "[daemon:app]", IDLE)
    status, text = host.run("ann lowsuper app.ini")
    assert status
    assert "root" in text
    assert "fetching" not in text
