"""Commands that run in the container of an image."""

from __future__ import annotations

import json
import signal
import subprocess
import tarfile

import pytest

from tests.support.control import Client, socket_of
from tests.support.hosts.images import build_image, require
from tests.support.hosts.jails import own_mounts
from tests.support.masters import (
    DAEMONS,
    DEADLINE,
    PROGRAM,
    RUNTIME,
    needs_root,
    status_of,
    wait_text,
)
from tests.support.polling import wait_until

pytestmark = needs_root


@pytest.fixture(autouse=True)
def _private_mounts():
    with own_mounts():
        yield


def run_client(masters, *words):
    return subprocess.check_output(
        [*PROGRAM, *words],
        stdin=subprocess.DEVNULL,
        env={RUNTIME: str(masters.runtime)},
        timeout=DEADLINE,
    )


@pytest.mark.parametrize(
    "layout", ["[daemon:app]\nimage = {}", "namespace-image = {}\n[daemon:app]"]
)
def test_enter_and_exec_get_the_environment_of_the_image(masters, tmp_path, layout):
    files = {"/opt/show": "#!/bin/sh\necho $GREETING $HOME\n"}
    variables = ["PATH=/opt:/bin", "GREETING=hello", "HOME=/opt"]
    build_image(tmp_path / "app.tar", files=files, Env=variables, Cmd=["sleep", "1000"])
    settings = layout.format("oci-archive:{T}/app.tar")
    master = masters.start(f"[uwsgi]\nimage-dir = {{T}}/images\n{settings}\n")
    target = master.pid if layout.startswith("namespace") else master.pid_of("app")
    for words in (("enter", str(target)), ("exec", "app")):
        assert run_client(masters, *words, "--", "show") == b"hello /opt\n"
    master.stop()


def test_enter_has_no_capability_that_controls_the_host(masters, tmp_path):
    build_image(tmp_path / "app.tar", Env=["PATH=/bin"], Cmd=["sleep", "1000"])
    image = "namespace-image = oci-archive:{T}/app.tar"
    master = masters.start(f"[uwsgi]\nimage-dir = {{T}}/images\n{image}\n[daemon:app]\n")
    status = run_client(masters, "enter", str(master.pid), "cat", "/proc/self/status")
    assert b"CapBnd:\t00000000a00405fb" in status
    master.stop()


def test_users_of_a_jail_stay_those_of_its_image(masters, tmp_path):
    build_image(tmp_path / "app.tar", Env=["PATH=/bin"], Cmd=["sleep", "1000"])
    image = "namespace-image = oci-archive:{T}/app.tar"
    master = masters.start(f"[uwsgi]\nimage-dir = {{T}}/images\n{image}\n[daemon:app]\n")
    run_client(masters, "exec", "app", "--", "sh", "-c", "echo app:x:0:0::/:/bin/sh >/etc/passwd")
    assert run_client(masters, "exec", "--user", "app", "app", "--", "id", "-u") == b"4321\n"
    master.stop()


def start_image(masters, keys):
    image = "image = oci-archive:{T}/app.tar"
    return masters.start(f"[uwsgi]\nimage-dir = {{T}}/images\n[daemon:app]\n{image}\n{keys}\n")


@pytest.mark.slow
def test_missing_working_directory_is_created_in_the_overlay(masters, tmp_path):
    link = {"type": tarfile.SYMTYPE, "linkname": "/tmp"}
    build_image(tmp_path / "app.tar", files={"/srv": link}, Cmd=["sh", "-c", "pwd -P; sleep 1000"])
    master = start_image(masters, "chdir = /srv/new/app")
    master.wait_output("^/tmp/new/app$")
    assert master.stop() == 0
    assert not list(tmp_path.glob("images/**/new"))


@pytest.mark.parametrize(("number", "main"), [("1", "2"), ("2", "2"), ("3", "3")])
def test_main_pid_is_a_number_in_the_container(masters, tmp_path, number, main):
    """The reaper is 1, the daemon 2, and its child 3."""
    program = f"{tmp_path}/names_main"
    subprocess.run([require("cc"), "-o", program, f"{DAEMONS}/names_main.c"], check=True)
    build_image(tmp_path / "app.tar", program, Cmd=[program, number])
    master = start_image(masters, "ready = notify")
    with Client(socket_of(masters)) as client:
        client.wait("ready", "app")
        assert status_of(client.daemon("app")["pid"])["NSpid"].split()[-1] == main
    assert master.stop() == 0


def test_tree_omits_the_init_of_the_image(masters, tmp_path):
    build_image(tmp_path / "app.tar", Cmd=["sleep", "1000"])
    master = start_image(masters, "")
    (app,) = json.loads(run_client(masters, "tree", "--json"))["daemons"]
    assert [each["command"] for each in app["processes"]] == ["sleep 1000"]
    assert master.stop() == 0


@pytest.mark.slow
def test_successful_exit_is_not_taken_for_a_fork(masters, tmp_path):
    build_image(tmp_path / "app.tar", Cmd=["sleep", "0.1"])
    master = start_image(masters, "restart = on-failure")
    with Client(socket_of(masters)) as client:
        client.wait("stopped", "app")
    master.expect_no_event("DaemonInBackground")
    assert master.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["command = /bin/slep 1", "command = slep 1", "chdir = /out/none"])
def test_apply_keeps_a_container_whose_replacement_cannot_start(masters, tmp_path, keys):
    build_image(tmp_path / "app.tar", Cmd=["sleep", "1000"])
    master = start_image(masters, "mounts = {T}:/out")
    with Client(socket_of(masters)) as client:
        pid = client.daemon("app")["pid"]
        with (tmp_path / "test.ini").open("a") as file:
            file.write(f"{keys}\n")
        client.refused("apply")
        assert client.daemon("app")["pid"] == pid
    assert master.stop() == 0


@pytest.mark.slow
def test_program_below_the_shell_of_a_command_list_gets_the_stop_signal(masters, tmp_path):
    server = "#!/bin/sh\ntrap 'echo clean; exit' TERM\necho up\nwhile :; do sleep 0.1; done\n"
    build_image(tmp_path / "app.tar", files={"/server": server})
    master = start_image(masters, "command = trap : TERM; /server; true\nstop_timeout = 10m")
    master.wait_output("^up$")
    master.signal(signal.SIGTERM)
    master.wait_output("^clean$")
    assert master.wait() == 0


@pytest.mark.slow
def test_pre_start_does_not_see_the_files_of_the_previous_run(masters, tmp_path):
    build_image(tmp_path / "app.tar", Cmd=["sh", "-c", "touch /lock; exec sleep 1000"])
    keys = f"mounts = {tmp_path}:/out\npre_start = ls /lock /etc/group >>/out/seen; true"
    master = start_image(masters, f"ready = file:/lock\n{keys}")
    with Client(socket_of(masters)) as client:
        client.wait("ready", "app")
        client.done("restart", "app")
    wait_text(tmp_path / "seen", r"(?s)group.*group")
    assert master.stop() == 0
    assert "lock" not in (tmp_path / "seen").read_text()


@pytest.mark.slow
def test_program_in_the_background_is_probed_and_stopped_in_its_container(masters, tmp_path):
    script = "sleep 1000 & echo $! >/pid; until grep -q sleep /proc/$!/comm; do sleep 0.01; done"
    build_image(tmp_path / "app.tar", Cmd=["sh", "-c", script])
    keys = "health = exec:echo $MAINPID- >>/out/probed\nhealth_every = 200ms\nmounts = {T}:/out"
    stop = "stop_command = echo found $(cat /proc/$(cat /pid)/comm)"
    master = start_image(masters, f"{keys}\n{stop}")
    wait_text(tmp_path / "probed", "(?m)^-$")
    run_client(masters, "exec", "app", "--", "test", "-e", "/pid")
    master.signal(signal.SIGTERM)
    master.wait_output("^found sleep$")
    assert master.wait() == 0


@pytest.mark.slow
def test_small_limits_leave_room_for_the_setup_of_commands(masters, tmp_path):
    build_image(tmp_path / "app.tar", Cmd=["sleep", "1000"], User="61234:61234")
    keys = "rlimit_nofile = 8\nrlimit_nproc = 2\npre_start = sleep 0"
    probe = "ready = exec:grep -q 'processes  *2  *2 ' /proc/self/limits"
    master = start_image(masters, f"{keys}\n{probe}")
    run_client(masters, "wait", "app")
    assert master.stop() == 0


def test_root_of_the_host_can_repair_a_container_that_has_a_user(masters, tmp_path):
    build_image(tmp_path / "app.tar", Cmd=["sleep", "1000"], User="4321:4321")
    master = start_image(masters, "")
    script = "touch /file && chown 7 /file && grep -E 'CapEff|Seccomp:' /proc/self/status"
    expected = ["CapEff:", status_of(master.pid_of("app"))["CapBnd"], "Seccomp:", "2"]
    for verb, target in (("exec", "app"), ("enter", str(master.pid_of("app")))):
        output = run_client(masters, verb, "--user", "root", target, "--", "sh", "-c", script)
        assert output.decode().split() == expected
    assert run_client(masters, "exec", "-u", "7", "app", "id", "-u") == b"7\n"
    master.stop()


@pytest.mark.slow
def test_command_of_a_stopped_container_keeps_its_files_across_a_run(masters, tmp_path):
    build_image(tmp_path / "app.tar", files={"/data/seed": "seed\n"}, Cmd=["sleep", "1000"])
    master = start_image(masters, "start = manual\nmounts = {T}/data:/data:copy")
    script = "cat /data/seed >/copy; echo up; read a; cat /copy"
    with subprocess.Popen(
        [*PROGRAM, "exec", "app", "sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={RUNTIME: str(masters.runtime)},
    ) as command:
        assert command.stdout.readline() == b"up\n"
        for verb in ("start", "stop"):
            run_client(masters, verb, "app")
        wait_until(lambda: len(list(tmp_path.glob("images/scratch/*"))) == 1)
        assert command.communicate(b"\n", DEADLINE)[0] == b"seed\n"
    wait_until(lambda: not list(tmp_path.glob("images/scratch/*")))
    master.stop()
