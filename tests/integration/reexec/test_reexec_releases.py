"""Daemons keep running across a re-exec from an earlier release."""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import REEXECUTED
from tests.support.hosts.images import build_image
from tests.support.hosts.jails import own_mounts
from tests.support.live.installed import install
from tests.support.masters import DEADLINE, kill_all, needs_root, wait_text
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.releases import REEXEC_RELEASES, RELEASES

pytestmark = [needs_root, pytest.mark.slow]

SNAPSHOTS = ("3f165d8", "e20d1b5")
"""Commits before the second release that save older states: see `master.reexec.execute.VERSION`."""

CONFIG = """
attach-daemon2 = name=web,cmd=sh -c "echo hello; exec sleep 1000",max_throttle=20ms
attach-daemon2 = name=net,cmd=sleep 1000,listen={T}/net.socket
attach-daemon2 = name=small,cmd=sleep 1000,ns_pid=true,health=exec:true
attach-daemon2 = name=shell,cmd=sleep 1000; true
attach-daemon2 = name=db,cmd=sleep 1000,pidfile={T}/db.pid,daemonize=true
attach-daemon2 = name=told,cmd=sleep 1000,log={T}/told.log
touch-reload = {T}/touched
stats = {T}/stats.socket
"""


def test_rollout_of_an_earlier_release_continues(masters, tmp_path, start_earlier):
    text = (
        "[daemon:proxy]\ncommand = sleep 1000\nrequires = web\n[daemon:web]\ncommand = sleep 1000\n"
        "replicas = 3\nmin_uptime = 0\nready = exec:test -e {T}/go\nenv = V="
    )
    (tmp_path / "go").touch()
    master = start_earlier(RELEASES["0.3.0"], f"{text}1\n")
    with Client(socket_of(masters)) as client:
        before = {name: client.daemon(name)["pid"] for name in ("proxy", "web-2", "web-3")}
        (tmp_path / "go").unlink()
        masters.write(f"{text}2\n")
        client.done("apply")
        wait_until(lambda: client.daemon("web-1")["run"] == 2)
        install(tmp_path)
        client.done("reexec")
        master.wait_line(REEXECUTED)
        assert {name: client.daemon(name)["pid"] for name in before} == before
        assert list(client.done("diff")["changes"]["changed"]) == ["web-2", "web-3"]
        (tmp_path / "go").touch()
        master.wait_event("RolloutFinished", DEADLINE, last="web-3", succeeded=True)
        assert not client.done("diff")["changes"]["changed"]
        assert client.daemon("proxy")["pid"] == before["proxy"]
    assert master.stop() == 0


@pytest.mark.parametrize("options", ["", "master-as-root = true\nuid = app\n"])
def test_apply_after_an_upgrade_leaves_containers_alone(masters, tmp_path, start_earlier, options):
    images = {
        "plain": {},
        "home": {"Env": ["HOME=/tmp", "A=1"], "User": "app"},
        "group": {"User": "app:app"},
        "number": {"User": "77"},
    }
    lines = []
    for name, config in images.items():
        build_image(tmp_path / f"{name}.tar", Cmd=["sleep", "1000"], **config)
        image = f"image=oci-archive:{{T}}/{name}.tar"
        variants = ("", "stop_group=true", "user=app", "group=extra", "command=sleep 1000; true")
        for number, keys in enumerate(variants):
            lines.insert(0, f"attach-daemon2 = name={name}_{number},{image},{keys}".rstrip(","))
            lines.append(f"[daemon:{name}{number}]\n{image}\n{keys}")
    with own_mounts():
        master = start_earlier(
            RELEASES["0.3.0"], f"image-dir = {{T}}/images\n{options}" + "\n".join(lines)
        )
        with Client(socket_of(masters)) as client:
            install(tmp_path)
            client.done("reexec")
            master.wait_line(REEXECUTED)
            assert not client.done("diff")["changes"]["changed"]
            assert not client.done("apply")["changes"]["changed"]
        assert master.stop() == 0


def test_commands_in_a_container_of_an_earlier_release_have_hosts(masters, tmp_path, start_earlier):
    build_image(tmp_path / "app.tar", Cmd=["sleep", "1000"])
    keys = "image = oci-archive:{T}/app.tar\npost_stop = grep localhost /etc/hosts"
    with own_mounts():
        master = start_earlier(
            RELEASES["0.3.0"], f"image-dir = {{T}}/images\n[daemon:app]\n{keys}\n"
        )
        with Client(socket_of(masters)) as client:
            install(tmp_path)
            client.done("reexec")
            master.wait_line(REEXECUTED)
            client.done("stop", "app")
        master.wait_output("127.0.0.1 localhost")
        assert master.stop() == 0


@pytest.mark.parametrize("commit", [*SNAPSHOTS, *REEXEC_RELEASES])
def test_daemons_of_an_earlier_release_keep_running(masters, tmp_path, start_earlier, commit):
    masters.allow_survivors()
    (tmp_path / "touched").touch()
    master = start_earlier(commit, CONFIG)
    names = ("web", "net", "small", "shell", "db", "told")
    with Client(socket_of(masters)) as client:
        before = {name: client.daemon(name)["pid"] for name in names}
        install(tmp_path)
        client.done("reexec")
        master.wait_line(REEXECUTED)
        assert {name: client.daemon(name)["pid"] for name in names} == before
        for name in ("web", "small"):  # the master notices the exits and restarts them
            kill_all([before[name]])
            assert master.wait_started(name) != before[name]
        with socket.socket(socket.AF_UNIX) as visitor:
            visitor.connect(f"{tmp_path}/net.socket")
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted")
    # The tee of the earlier release is still running, and knows nothing of timestamps.
    masters.write(f"log-timestamps = true{CONFIG}".replace("echo hello", "echo stamped"))
    master.signal(signal.SIGHUP)
    master.wait_output(r"^\d{4}-\S+Z stamped$")
    assert master.stop() == 0, master.text
    assert not (tmp_path / "net.socket").exists()
    master.expect_silence("Traceback|Error")
    kill_all([before["db"]])


def test_sockets_of_an_earlier_release_stay_usable(masters, tmp_path, start_earlier):
    """That release saves no selected port, and closes a socket that a skipped replica holds."""
    text = (
        "[daemon:any]\ncommand = sleep 1000\nlisten = 127.0.0.1:0\n"
        "[daemon:web]\nreplicas = 2\nmin_uptime = 0\nrestart = never\n"
    )
    good = f"{text}command = sleep 1000\nlisten = 127.0.0.1:{free_port()}\n"
    master = start_earlier(RELEASES["0.3.0"], good)
    with Client(socket_of(masters)) as client:
        before = {name: client.daemon(name)["pid"] for name in ("any", "web-2")}
        masters.write(f"{text}command = false\nready = notify\nlisten = {{T}}/new.sock\n")
        client.done("apply")
        wait_until(lambda: client.daemon("web-1")["state"] == "failed")
        install(tmp_path)
        client.done("reexec")
        master.wait_line(REEXECUTED)
        masters.write(good)
        client.done("apply")
        wait_until(lambda: client.daemon("web-1")["state"] == "running")
        assert {name: client.daemon(name)["pid"] for name in before} == before


def test_skipped_replica_keeps_the_environment_of_an_earlier_release(
    masters, tmp_path, start_earlier
):
    web = (
        "[daemon:web]\nreplicas = 2\nbackoff = 20ms..20ms\n"
        'command = sh -c \'echo "replica $REPLICA: $OLD,$BAD"; [ "$BAD" ] || exec sleep 1000\'\n'
    )
    master = start_earlier(RELEASES["0.3.0"], f"env = OLD=1\n{web}")
    with Client(socket_of(masters)) as client:
        masters.write(f"env = BAD=1\n{web}")
        client.done("apply")
        master.wait_output("replica 1: ,1")
        master.wait_output("replica 1: ,1")
        install(tmp_path)
        client.done("reexec")
        master.wait_line(REEXECUTED)
        kill_all([client.daemon("web-2")["pid"]])
        assert master.wait_output("replica 2: (.*)")[1] == "1,"
        masters.write(f"env = OLD=1\n{web}")
        assert list(client.done("diff")["changes"]["changed"]) == ["web-1"]


@pytest.mark.parametrize(
    ("option", "key"),
    [
        ("", "chdir = {T}/current"),
        ("chdir = {T}/current", ""),
        ("pidfile = {T}/current/pid", ""),
        ("hook-asap = write:{T}/current/mark x", ""),
    ],
)
def test_upgrade_is_refused_while_the_path_policy_refuses_a_path(
    masters, tmp_path, start_earlier, option, key
):
    link = tmp_path / "current"
    (tmp_path / "private").mkdir(0o700)
    link.symlink_to("private")
    os.lchown(link, 4321, 4321)
    master = start_earlier(
        RELEASES["0.3.0"], f"{option}\n[daemon:d]\ncommand = sleep 1000\n{key}\n"
    )
    with Client(socket_of(masters)) as client:
        install(tmp_path)
        assert str(link) in client.refused("reexec")[1]
        os.lchown(link, 0, 0)
        client.done("reexec")
        master.wait_line(REEXECUTED)


def test_master_that_warns_about_its_run_directory_can_return_to_1_4(
    masters, tmp_path, start_earlier
):
    master = start_earlier(
        RELEASES["1.4.0"], "[daemon:a]\ncommand = sleep 1000\nenv = A=%(run-dir)"
    )
    program = tmp_path / "installed"
    earlier = program.readlink()
    with Client(socket_of(masters)) as client:
        install(tmp_path)
        client.done("reexec")
        client.done("apply")
        pid = client.daemon("a")["pid"]
        program.unlink()
        program.symlink_to(earlier)
        client.done("reexec")
        assert client.daemon("a")["pid"] == pid
    assert master.stop() == 0


def test_relay_of_1_6_recovers_when_its_hung_receiver_is_replaced(masters, tmp_path, start_earlier):
    def listen():
        (tmp_path / "log").unlink(missing_ok=True)
        receiver = socket.socket(socket.AF_UNIX)
        receiver.bind(f"{tmp_path}/log")
        receiver.listen()
        return receiver

    command = f"yes {'x' * 900} | head -n 12000; echo end; exec sleep 1000"
    text = f"[daemon:web]\ncommand = {command}\nlog = syslog:{{T}}/log\n"
    with listen() as hung:
        master = start_earlier(RELEASES["1.6.0"], f"state-dir = {{T}}/state\n{text}")
        with Client(socket_of(masters)) as client:
            wait_until(lambda: client.done("logs", name="web", lines=1)["lines"] == ["end"])
            wait_until(lambda: "too slow" in str(client.done("why", name="web")["notices"]))
            install(tmp_path)
            client.done("reexec")
            master.wait_line(REEXECUTED)
            hung.close()
            assert [each["reason"] for each in client.done("status")["problems"]] == ["output"]
            with listen():
                assert client.done("status")["problems"] == []


SERVER = """
import socket
listener = socket.socket(fileno=3)
while True:
    with listener.accept()[0] as client:
        print(int(request := client.recv(20)), flush=True)
        client.sendall(request)
"""


def send_requests(port: int, finished: threading.Event) -> int:
    count = 0
    while not finished.wait(0.001):
        with socket.create_connection(("127.0.0.1", port), DEADLINE) as server:
            server.sendall(b"%d" % count)
            assert int(server.recv(20)) == count
        count += 1
    return count


@pytest.mark.slow
@pytest.mark.parametrize("commit", REEXEC_RELEASES)
def test_upgrade_under_load(masters, tmp_path, start_earlier, commit):
    """A live upgrade from an earlier release loses no request and no line of output."""
    (tmp_path / "server.py").write_text(SERVER)
    port, log, finished = free_port(), tmp_path / "web.log", threading.Event()
    keys = f"cmd={sys.executable} server.py,listen=127.0.0.1:{port},log={log}"
    master = start_earlier(commit, f"attach-daemon2 = name=web,{keys}\n")
    with Client(socket_of(masters)) as client, ThreadPoolExecutor() as pool:
        before = client.daemon("web")["pid"]
        load = pool.submit(send_requests, port, finished)
        try:
            wait_text(log, "100")
            install(tmp_path)
            for _ in range(2):
                client.done("reexec")
                master.wait_line(REEXECUTED)
            assert client.daemon("web")["pid"] == before
        finally:
            finished.set()
    assert master.stop() == 0
    logged = [int(line.split()[-1]) for line in log.read_text().splitlines()]
    assert logged == list(range(load.result()))
