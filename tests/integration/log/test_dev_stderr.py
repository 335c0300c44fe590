"""Daemons that open /dev/stdout and /dev/stderr, as nginx does."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest

import lowsuper
from tests.support.control import Client, socket_of
from tests.support.hosts.jails import make_root
from tests.support.masters import (
    DEADLINE,
    need,
    needs_root,
    wait_child,
    wait_gone,
    wait_text,
)

pytestmark = needs_root

WRITE = "echo one && echo two >/dev/stderr && echo three >/dev/stdout"
DAEMON = f"[daemon:web]\ncommand = sh -c '{WRITE}; exec sleep 1000'\n"
LINES = "one\ntwo\nthree\n"
USER = "uid = nobody\n"


def test_existing_log_keeps_its_contents_and_permissions(masters):
    log = masters.directory / "log"
    log.write_text("old\n")
    log.chmod(0o600)
    masters.start(f"{DAEMON}{USER}log = {log}\npre_start = sh -c 'echo pre >/dev/stderr'\n")
    wait_text(log, "three")
    assert sorted(log.read_text().split()) == ["old", "one", "pre", "three", "two"]
    assert (log.stat().st_uid, log.stat().st_mode & 0o777) == (0, 0o600)


@pytest.mark.parametrize(
    "text",
    [
        DAEMON,
        f"state-dir = /dev/null/state\n{DAEMON}",
        f"{DAEMON}quick_restart = true\n",
        f"{DAEMON}pidfile = {{T}}/pid\ndaemonize = true\n",
        f"[daemon:web]\ncommand = sleep 1000\npre_start = {WRITE}\n",
    ],
    ids=["plain", "relay", "quick", "smart", "command"],
)
def test_root_does_not_truncate_its_log(masters, text):
    masters.allow_survivors()
    log = masters.directory / "log"
    log.write_text("old\n")
    masters.start(f"{text}log = {log}\n")
    wait_text(log, "three")
    assert log.read_text() == f"old\n{LINES}"


@pytest.mark.parametrize("keys", ["", "ready = log:three", "log_maxsize = 4k"])
def test_separate_files(masters, keys):
    out, err = masters.directory / "out", masters.directory / "err"
    masters.start(f"{DAEMON}{USER}log = {out}\nlog_stderr = {err}\n{keys}\n")
    wait_text(out, r"\Aone\nthree\n\Z")
    wait_text(err, r"\Atwo\n\Z")
    assert not (out.stat().st_mode | err.stat().st_mode) & 0o022


@pytest.mark.parametrize("key", ["log", "log_stderr"])
def test_unusable_log_fails_the_start(masters, key):
    masters.start(f"{DAEMON}{USER}{key} = {masters.directory}/no/log\nrestart = never\n")
    with Client(socket_of(masters)) as client:
        assert client.refused("wait", "web")[0] == "failed"


@pytest.mark.slow_matrix
@pytest.mark.parametrize("text", [DAEMON + USER, USER + DAEMON], ids=["daemon", "master"])
@pytest.mark.parametrize("kind", ["file", "pipe", "socket", "terminal"])
def test_output_of_the_master(open_masters, kind, text):
    path = open_masters.directory / "out"
    path.touch(0o600)
    read_fd, write_fd = {
        "file": lambda: (os.open(os.devnull, os.O_RDONLY), os.open(path, os.O_RDWR | os.O_APPEND)),
        "pipe": os.pipe,
        "socket": lambda: [each.detach() for each in socket.socketpair()],
        "terminal": os.openpty,
    }[kind]()
    with path.open("ab") as file, subprocess.Popen("cat", stdin=read_fd, stdout=file) as reader:
        try:
            streams = {"stdout": write_fd, "stderr": write_fd}
            master = open_masters.begin(f"{text}log = stderr\n", wrap_output=False, **streams)
            wait_text(path, r"(?ms)^one.*^two.*^three")
            assert master.stop() == 0
        finally:
            reader.kill()
            os.close(read_fd)
            os.close(write_fd)


def test_smart_daemon_may_write_but_not_read_its_new_log(masters):
    masters.allow_survivors()
    log = masters.directory / "log"
    command = "sh -c 'true </dev/stderr || echo unreadable >>/dev/stderr; exec sleep 1000'"
    keys = f"log = {log}\nlog_direct = true\npidfile = {masters.directory}/pid\ndaemonize = true\n"
    master = masters.start(f"[daemon:web]\ncommand = {command}\n{USER}{keys}")
    wait_text(log, "unreadable")
    assert log.samefile(f"/proc/{master.pid_of('web')}/fd/2")
    assert log.stat().st_uid == 0


@pytest.mark.parametrize(("role", "state"), [("logger", "{T}/state"), ("relay", "/dev/null/state")])
def test_writer_is_replaced_after_reexec_and_delivers_the_last_line(masters, role, state):
    log = masters.directory / "log"
    script = 'sleep 1000 & trap "echo last >/dev/stderr; exit" TERM; echo first; wait'
    master = masters.start(
        f"state-dir = {state}\n[daemon:web]\ncommand = sh -c '{script}'\n{USER}log = {log}\n"
    )
    wait_text(log, "first")
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    relay = wait_child(master.pid, f"lowsuper-{role}")
    os.kill(relay, signal.SIGKILL)
    wait_gone(relay)
    assert master.stop() == 0
    assert log.read_text() == "first\nlast\n"


@pytest.mark.parametrize("user", ["root", "nobody"])
def test_launch_keeps_earlier_lines(user):
    with lowsuper.launch(f"{DAEMON}uid = {user}\nready = log:three\n", timeout=DEADLINE) as master:
        assert master.logs("web") == LINES.split()


@pytest.mark.slow_matrix
@pytest.mark.parametrize("options", ["", "uid = 1234", "namespace-user = true"])
def test_launch_in_a_jail(open_masters, options):
    root = make_root(open_masters.directory / "root")
    options = options.replace("1234", "1234\ngid = 1234")
    text = f"[lowsuper]\nnamespace = {root}\nnamespace-standard-mounts = true\n{options}\n{DAEMON}"
    text += "" if options else "uid = 1234\ngid = 1234\n"
    with lowsuper.launch(text, timeout=DEADLINE) as master:
        wait_text(Path(master.directory, ".logs/web.log"), LINES)


def test_nginx_under_launch(open_masters):
    need(os.path.exists("/usr/sbin/nginx"), "nginx")
    directory = open_masters.directory / "nginx"
    directory.mkdir()
    shutil.chown(directory, "nobody")
    paths = "".join(
        f"{n}_temp_path {n};" for n in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (directory / "conf").write_text(
        "daemon off; pid pid; error_log /dev/stderr notice; events {}\n"
        f"http {{ access_log /dev/stdout; {paths} }}\n"
    )
    nginx = f"/usr/sbin/nginx -p {directory} -c conf"
    daemon = {"command": nginx, "uid": "nobody", "pre_start": f"{nginx} -t"}
    daemon["ready"] = f"exec:{nginx} -t"
    with lowsuper.launch({"web": daemon}, timeout=DEADLINE) as master:
        wait_text(Path(master.directory, ".logs/web.log"), "start worker process")


@pytest.mark.parametrize("domain", ["auto", "shim"])
def test_log_receives_a_burst_completely(masters, domain):
    log = masters.directory / "log"
    text = f"kill-domain = {domain}\n[daemon:job]\ntype = oneshot\ncommand = seq 200000\n"
    master = masters.start(f"{text}{USER}log = {log}\n")
    with Client(socket_of(masters)) as client:
        client.done("wait", "job", **{"for": "stopped"})
    assert master.stop() == 0
    assert log.read_text().split() == [str(number) for number in range(1, 200001)]


def test_smart_daemon_in_a_jail_whose_master_has_a_uid(open_masters):
    root, out = make_root(open_masters.directory / "root"), open_masters.directory / "out"
    os.chown(root / "tmp", 1234, -1)
    text = f"namespace = {root}\nnamespace-standard-mounts = true\nuid = web\n"
    text += f"{DAEMON}pidfile = /tmp/pid\ndaemonize = true\n"
    with out.open("ab") as file:
        master = open_masters.begin(text, wrap_output=False, stdout=file, stderr=file)
    wait_text(out, r"(?ms)^one.*^two.*^three")
    assert master.stop() == 0


@pytest.mark.parametrize(
    "text",
    [
        f"exec-as-root = {WRITE}; sleep 1000 &\n[daemon:web]\ncommand = sleep 1000\n",
        f"unshare = uts\nexec-post-jail = {WRITE}\n[daemon:web]\ncommand = sleep 1000\n",
        f"{DAEMON}pidfile = {{T}}/pid\ndaemonize = true\n",
        f"{DAEMON}log = stdout\n",
        f"{DAEMON}log = {{T}}/all\nquick_restart = true\n",
        f"[daemon:web]\ncommand = false\nrestart = never\non_failure = {WRITE}\n",
    ],
    ids=["hook", "jail-hook", "smart", "stdout", "same-file", "alert"],
)
def test_nothing_truncates_the_log_of_the_master(masters, text):
    masters.allow_survivors()
    log = masters.directory / "all"
    log.write_text("old\n")
    masters.begin(f"[lowsuper]\nlogto = {log}\n{text}")
    wait_text(log, "^three")
    words = [each for each in log.read_text().splitlines() if " " not in each]
    assert words == ["old", *LINES.split()]


def test_smart_daemon_keeps_writing_to_the_log_of_a_master_that_has_exited(masters):
    masters.allow_survivors()
    log, gate = masters.directory / "all", masters.directory / "gate"
    os.mkfifo(gate)
    command = f"sh -c 'echo zero; cat {gate}; {WRITE}'"
    keys = "pidfile = {T}/pid\ndaemonize = true\n"
    master = masters.begin(f"[lowsuper]\nlogto = {log}\n[daemon:web]\ncommand = {command}\n{keys}")
    wait_text(log, "^zero")
    assert master.stop() == 0
    gate.write_text("")
    wait_text(log, r"(?s)^zero.*^three")


@pytest.mark.parametrize("log", ["", "log = syslog:/absent.sock"])
def test_unmapped_user_fails_only_at_the_switch_of_users(masters, log):
    prefix = ("unshare", "--user", "--map-root-user")
    master = masters.begin(f"{DAEMON}{USER}{log}\n", prefix=prefix)
    assert "Invalid argument" not in master.wait_line("web: .*").string
