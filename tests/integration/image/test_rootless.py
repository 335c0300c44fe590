"""An ordinary user runs images."""

from __future__ import annotations

import json
import os
import re
import subprocess

import pytest

from tests.support import rootless
from tests.support.images import require
from tests.support.masters import IS_ROOT, PROGRAM, need
from tests.support.rootless import ANN, ARCHIVE, CACHE, FIRST_SUBORDINATE, IMAGE, PROJECT, UserHost

APP_ON_HOST = FIRST_SUBORDINATE + 4321 - 1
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
    terminal = "import pty, sys; pty.spawn(sys.argv[1:])"
    reopen = "lowsuper exec app -- sh -c 'test -t 1 && echo typed >/dev/stdout'"
    assert "typed" in host.output(f"ann python -c '{terminal}' {reopen}")
    host.output("ann lowsuper restart app")
    host.output("kill -9 $(cat pid)")
    host.wait(f"! pgrep -u ann,{APP_ON_HOST} -r R,S,D")
    assert host.output(f"ls {CACHE}/scratch")
    host.run_once("command = true")
    assert host.output(f"ls {CACHE}/scratch") == ""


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
        (  # the kernel refuses a user namespace under chroot(2)
            "chroot /run/new bash -c 'cd $0; as ann \"$@\"' $PWD",
            "export -f as; mkdir /run/new; mount --rbind / /run/new",
            "",
            "kernel.apparmor_restrict_unprivileged_userns",
        ),
    ],
    ids=["subuid", "newuidmap", "no_new_privs", "tun", "range", "forbidden"],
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
def test_doctor_approves_an_image_and_refuses_a_jail(host):
    host.write("[daemon:app]", IMAGE, IDLE, f"mounts = {PROJECT}:/mnt:ro")
    rows = json.loads(host.output("ann lowsuper doctor --json app.ini 2>/dev/null"))["rows"]
    assert any(each["needed"] and "images" in each["name"] for each in rows)
    host.write(f"namespace-{IMAGE}", "[daemon:app]", IDLE)
    status, text = host.run("ann lowsuper app.ini")
    assert status
    assert "root" in text
    assert "fetching" not in text
