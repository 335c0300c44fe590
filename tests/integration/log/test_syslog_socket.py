"""`syslog-socket`. No test touches the host's /dev/log."""

from __future__ import annotations

import os
import signal
import socket
import subprocess

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import (
    DEADLINE,
    domain_type_options,
    needs_root,
    status_of,
    wait_file,
)
from tests.support.polling import wait_until
from tests.support.programs.real_programs import read_example

LOGGER = "logger --socket {T}/log"
IDLE = "[daemon:idle]\ncommand = sleep 1000\nmin_uptime = 0\n"
PRIVATE_DEV = "mount -t tmpfs -o mode=755 none /dev; mknod -m 666 /dev/null c 1 3"


def config(daemons, options="kill-domain = shim"):
    return f"[lowsuper]\nedition = 2\nsyslog-socket = {{T}}/log\n{options}\n{daemons}\n"


def with_mounts(script):
    return "unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', "sh"


def ask(masters, verb, *names, **fields):
    with Client(socket_of(masters)) as client:
        return client.done(verb, *names, **fields)


def read_lines(masters, name):
    return ask(masters, "logs", name=name)["lines"]


def wait_lines(masters, name, expected):
    wait_until(lambda: read_lines(masters, name) == expected, f"the output of {name}")


def explain_failure(masters, name="app"):
    wait_until(lambda: ask(masters, "why", name=name)["state"] == "failed", "the failure")
    return ask(masters, "why", name=name)


def log_as_stranger(masters, tag, text):
    subprocess.run(["logger", "--socket", masters.directory / "log", "-t", tag, text], check=True)


def suspend(master):
    master.wait_idle()
    master.signal(signal.SIGSTOP)
    wait_until(lambda: status_of(master.pid)["State"].startswith("T"), "the stop")


@pytest.mark.parametrize("domain_type", ["shim", "cgroup"])
def test_message_reaches_the_log_and_probe_of_its_daemon(masters, domain_type):
    command = f"sh -c 'echo serving | {LOGGER} -t app; exec sleep 1000'"
    daemon = f"[daemon:app]\ncommand = {command}\nready = log:serving\nmin_uptime = 0"
    master = masters.start(config(IDLE + daemon, domain_type_options(domain_type)))
    ask(masters, "wait", "app", **{"for": "ready"})
    wait_lines(masters, "app", ["app: serving"])
    assert read_lines(masters, "idle") == []
    master.expect_no_wakeup(0.5)
    assert master.stop() == 0
    assert not (masters.directory / "log").exists()


@pytest.mark.parametrize("key", ["command", "pre_start"])
def test_why_has_the_last_message_of_a_program_that_exits_at_once(masters, key):
    keys = {"command": "sleep 1000", key: f"sh -c '{LOGGER} -t app bad port; exit 2'"}
    lines = "".join(f"{name} = {value}\n" for name, value in keys.items())
    masters.begin(config(f"{IDLE}[daemon:app]\n{lines}restart = never")).wait_started("idle")
    assert explain_failure(masters)["lines"] == ["app: bad port"]


def test_main_processes_are_found_before_their_shims_are_heard(masters):
    """The master reads the socket before each start, when earlier daemons are already gone."""
    daemon = f"[daemon:job]\ncommand = {LOGGER} -t other hello\ntype = oneshot\nreplicas = 12"
    masters.start(config(daemon))
    for number in range(1, 13):
        wait_lines(masters, f"job-{number}", ["other: hello"])


def test_exited_stranger_does_not_count_as_the_only_daemon_of_its_user(masters):
    master = masters.begin(config(f"{IDLE}ready = log:started"))
    master.wait_started("idle")
    suspend(master)
    log_as_stranger(masters, "backup", "started")
    master.signal(signal.SIGCONT)
    master.wait_line(r"syslog from pid \d+ .*backup: started")
    assert read_lines(masters, "idle") == []
    assert masters.run("is-ready", "-n", "test", "idle").returncode != 0


def test_running_stranger_cannot_use_the_name_of_a_daemon(masters, tmp_path):
    master = masters.start(config(IDLE))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(b"<30>idle: forged", f"{tmp_path}/log")
    master.wait_line(f"syslog from pid {os.getpid()} .*idle: forged")
    assert read_lines(masters, "idle") == []


def test_socket_and_tags_survive_a_reexec(masters, tmp_path):
    os.mkfifo(tmp_path / "gate")
    script = (
        f"{LOGGER} -i -t filed -f first & read line <gate; "
        f"{LOGGER} -i -t filed second; touch sent; exec sleep 1000"
    )
    os.mkfifo(tmp_path / "first")
    master = masters.start(config(f"{IDLE}[daemon:app]\ncommand = sh -c '{script}'"))
    with (tmp_path / "first").open("w", buffering=1) as first:  # keeps the sender alive
        first.write("first\n")
        wait_until(lambda: read_lines(masters, "app"), "the first message")
    inode = (tmp_path / "log").stat().st_ino
    assert masters.run("reexec", "-n", "test").returncode == 0
    suspend(master)
    (tmp_path / "gate").write_text("\n")
    wait_file(tmp_path / "sent")
    master.signal(signal.SIGCONT)
    wait_until(lambda: read_lines(masters, "app")[-1].endswith("second"), "the second message")
    assert (tmp_path / "log").stat().st_ino == inode
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.connect(f"{tmp_path}/log")
        ask(masters, "apply")
        sender.send(b"still connected")
    assert master.stop() == 0
    assert not (tmp_path / "log").exists()


def test_kept_process_still_writes_to_the_log_of_its_daemon(masters, tmp_path):
    os.mkfifo(tmp_path / "session")
    script = f"{LOGGER} -t other -f session & exec sleep 1000"
    daemon = f"[daemon:app]\ncommand = sh -c '{script}'\nkeep_children = true"
    masters.start(config(IDLE + daemon))
    with (tmp_path / "session").open("w", buffering=1) as session:
        assert masters.run("stop", "-n", "test", "app").returncode == 0
        session.write("logout\n")
        wait_lines(masters, "app", ["other: logout"])


def test_old_instance_does_not_make_its_successor_ready(masters, tmp_path):
    os.mkfifo(tmp_path / "input")
    daemon = "[daemon:app]\noverlap = true\nready = log:serving\nmin_uptime = 0\ncommand ="
    master = masters.begin(config(f"{daemon} {LOGGER} -t app -f input", options=""))
    with (tmp_path / "input").open("w", buffering=1) as lines:
        lines.write("serving\n")
        master.wait_ready()
        masters.write(config(f"{daemon} sleep 1000", options=""))
        ask(masters, "apply")
        master.wait_started("app")
        lines.write("serving still\n")
        master.wait_output("serving still")
        assert not ask(masters, "why", name="app")["ready"]


def test_null_log_discards_messages_and_why_says_so(masters):
    command = f"sh -c '{LOGGER} -t app secret; exit 2'"
    daemon = f"[daemon:app]\ncommand = {command}\nlog = null\nrestart = never"
    master = masters.begin(config(IDLE + daemon))
    master.wait_started("idle")
    assert "syslog" in explain_failure(masters)["no_lines"]
    master.stop()
    assert "app: secret" not in master.text


def test_log_to_the_same_socket_does_not_loop(masters):
    daemon = "[daemon:app]\ncommand = sh -c 'echo once; exec sleep 1000'\nlog = syslog:{T}/log"
    master = masters.begin(config(daemon))
    master.wait_line("syslog from .*app: once")
    master.wait_idle()
    assert master.text.count("app: once") == 1


def test_stalled_log_blocks_no_sender(masters, tmp_path):
    (tmp_path / "text").write_text(f"{'x' * 4000}\n" * 900)
    os.mkfifo(tmp_path / "fifo", 0o600)
    command = f"sh -c '{LOGGER} -t app --size 4096 -f text; touch sent; exec sleep 1000'"
    with open(os.open(tmp_path / "fifo", os.O_RDONLY | os.O_NONBLOCK)):
        master = masters.start(config(f"[daemon:app]\ncommand = {command}\nlog = fifo"))
        wait_file(tmp_path / "sent")
        master.wait_line("app: .*dropping syslog messages")
    master.stop()
    assert master.has_line(r"app: output lost: \d+ syslog messages")


def test_dropping_is_a_problem_until_the_log_is_read(masters, tmp_path):
    (tmp_path / "text").write_text(f"{'x' * 4000}\n" * 100)
    os.mkfifo(tmp_path / "fifo", 0o600)
    send = f"until test -e done; do {LOGGER} -t app --size 4096 -f text; sleep 0.1; done"
    command = f"sh -c '{send}; exec sleep 1000'"
    with open(os.open(tmp_path / "fifo", os.O_RDONLY | os.O_NONBLOCK), "rb") as fifo:
        masters.start(config(f"[daemon:app]\ncommand = {command}\nlog = fifo"))
        wait_until(lambda: "app: output" in masters.run("is-healthy").stdout)
        (tmp_path / "done").touch()
        wait_until(lambda: not fifo.read() and masters.run("is-healthy").returncode == 0)


def test_sigtstp_is_ignored_only_while_the_socket_is_served(masters, tmp_path):
    def blocks(pid):
        status = status_of(pid)
        mask = int(status["SigBlk"], 16) | int(status["SigIgn"], 16)
        return bool(mask >> (signal.SIGTSTP - 1) & 1)

    master = masters.start(config(IDLE))
    assert blocks(master.pid)
    assert not blocks(master.pid_of("idle"))
    master.signal(signal.SIGTSTP)
    masters.write(config(IDLE).replace("syslog-socket", "; "))
    assert masters.run("apply", "-n", "test").returncode == 0
    assert not blocks(master.pid)
    assert not (tmp_path / "log").exists()
    masters.write(config(IDLE))
    assert masters.run("apply", "-n", "test").returncode == 0
    log_as_stranger(masters, "backup", "again")
    master.wait_line("backup: again")


@pytest.mark.parametrize("is_first", [True, False])
def test_syslog_daemon_keeps_the_path(masters, tmp_path, is_first):
    path = tmp_path / "log"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.settimeout(DEADLINE)
        if is_first:
            receiver.bind(str(path))
        master = masters.start(config(IDLE))
        if not is_first:
            path.unlink()
            receiver.bind(str(path))
        for value in "12":
            masters.write(config(f"{IDLE}env = A={value}"))
            assert masters.run("apply", "-n", "test").returncode == 0
        assert master.stop() == 0
        assert master.text.count("syslog-socket:") == 1
        log_as_stranger(masters, "backup", "later")
        assert receiver.recv(999).endswith(b"later")


@pytest.mark.parametrize("verb", ["apply", "reload"])
def test_path_that_cannot_be_served_is_reported_and_keeps_the_socket(masters, tmp_path, verb):
    def change(path):
        masters.write(config(IDLE).replace("{T}/log", f"{{T}}/{path}"))
        return ask(masters, verb).get("warnings", [])

    master = masters.start(config(IDLE))
    (warning,) = change("typo/log")
    assert f"{tmp_path}/typo/log" in warning
    log_as_stranger(masters, "backup", "kept")
    master.wait_line("backup: kept")
    assert change("typo/log") == []
    assert ask(masters, "status")["problems"] == []
    (tmp_path / "alias").symlink_to(".")
    assert change("alias/log") == []
    assert change("other") == []
    assert (tmp_path / "other").is_socket()
    assert not (tmp_path / "log").exists()


def test_removal_does_not_follow_a_directory_that_has_become_a_link(masters, tmp_path):
    """An audit hook replaces the directory at the last moment, as its owner could."""
    for name in ("dev", "private", "site"):
        (tmp_path / name).mkdir()
    (tmp_path / "private/log").touch()
    (tmp_path / "site/sitecustomize.py").write_text(f"""
import os, sys
def replace(event, arguments):
    if event == "os.remove" and os.path.basename(arguments[0]) == "log":
        os.rename("{tmp_path}/dev", "{tmp_path}/moved")
        os.symlink("private", "{tmp_path}/dev")
sys.addaudithook(replace)
""")
    text = config(IDLE).replace("{T}/log", "{T}/dev/log")
    assert masters.start(text, env={"PYTHONPATH": f"{tmp_path}/site"}).stop() == 0
    assert (tmp_path / "private/log").exists()
    assert os.listdir(tmp_path / "moved") == []


def test_link_to_a_stopped_journal_is_kept(masters, tmp_path):
    (tmp_path / "log").symlink_to("journal")
    assert masters.start(config(IDLE)).stop() == 0
    assert os.readlink(tmp_path / "log") == "journal"


def test_socket_of_a_killed_master_is_replaced(masters, tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as stale:
        stale.bind(f"{tmp_path}/log")
    master = masters.start(config(IDLE))
    log_as_stranger(masters, "backup", "text")
    master.wait_line("backup: text")


@needs_root
@pytest.mark.parametrize(
    ("command", "has_socket", "is_advised"),
    [
        ("false", False, True),
        ("false", True, False),
        ("sh -c 'echo reason; exit 1'", False, False),
        ("./missing\npre_start = true", False, False),
    ],
    ids=["silent", "served", "talking", "not-started"],
)
def test_why_names_the_option_if_nothing_serves_dev_log(masters, command, has_socket, is_advised):
    text = config(f"{IDLE}[daemon:app]\ncommand = {command}\nrestart = never")
    text = text.replace("{T}/log", "/dev/log") if has_socket else text.replace("syslog-", "; ")
    master = masters.begin(text, prefix=with_mounts(PRIVATE_DEV))
    master.wait_started("idle")
    assert os.path.lexists(f"/proc/{master.pid}/root/dev/log") == has_socket
    assert ("syslog-socket" in (explain_failure(masters)["no_lines"] or "")) == is_advised
    assert ask(masters, "why", name="idle")["no_lines"] is None


@needs_root
def test_container_example_starts_with_a_read_only_dev(masters, tmp_path):
    for name, script in (("prepare", ""), ("worker", "exec sleep 99"), ("web", "exec sleep 99")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    path = str(masters.write(read_example("container", container=f"chdir = {tmp_path}")))
    prefix = with_mounts(f"{PRIVATE_DEV}; mount -o remount,ro /dev")
    assert masters.launch("check", "--strict", path, prefix=prefix).wait() == 0
    master = masters.launch(path, prefix=prefix).wait_ready()
    assert master.stop() == 0
    assert master.text.count("syslog-socket:") == 1


@needs_root
def test_dropbear_reports_its_start_and_its_failure(masters, tmp_path):
    subprocess.run(["dropbearkey", "-t", "ed25519", "-f", tmp_path / "key"], check=True)
    daemons = (
        "[daemon:ssh]\ncommand = dropbear -F -P pid -r key\nready = log:Not backgrounding\n"
        "[daemon:app]\ncommand = dropbear -F -P pid2 -r key\nrequires = ssh\nrestart = never"
    )
    text = config(daemons).replace("{T}/log", "/dev/log")
    script = f"{PRIVATE_DEV}; mknod /dev/urandom c 1 9"
    masters.begin(text, prefix=("unshare", "--net", *with_mounts(script))).wait_started("app")
    assert any("Address already in use" in line for line in explain_failure(masters)["lines"])
    assert not any("in use" in line for line in read_lines(masters, "ssh"))


@needs_root
@pytest.mark.parametrize(("key", "value"), [("no_restart_codes", "0"), ("restart", "on-failure")])
def test_why_does_not_suspect_a_daemon_that_is_switched_off(masters, key, value):
    text = config(f"{IDLE}[daemon:app]\ncommand = true\n{key} = {value}").replace("syslog-", "; ")
    masters.begin(text, prefix=with_mounts(PRIVATE_DEV)).wait_started("idle")
    wait_until(lambda: ask(masters, "why", name="app")["clean_exit"], "the exit")
    wait_until(lambda: ask(masters, "why", name="app")["state"] == "stopped", "the decision")
    found = ask(masters, "why", name="app")
    assert (found["no_lines"] is None) == (key == "no_restart_codes")
    assert ("no_restart_codes" in found["decision"]) == (key == "no_restart_codes")
