"""Probe results reflect the daemon's state, not unrelated failures."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import NotReady, Ready
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from lowsuper.linux.loop import EventLoop
from lowsuper.probes.command import ExecProbe
from lowsuper.probes.matcher import FOUND, MatchJob, compile_search
from lowsuper.probes.runner import MIN_RETRY_DELAY, ProbeRunner
from lowsuper.process.context import ProcessContext
from lowsuper.process.namespaces import NamespaceView
from lowsuper.process.plan import SHIM
from lowsuper.process.spawn import Spawner
from tests.support.control import Client, socket_of
from tests.support.masters import (
    DEADLINE,
    PROGRAM,
    is_alive,
    needs_root,
    quote,
    wait_child,
    wait_file,
    wait_gone,
    wait_text,
)
from tests.support.ports import free_port
from tests.support.spawn.spawning import make_plan

STRICT = "health_every = 500ms\nhealth_grace = 0\nhealth_fails = 1\n"
SLEEPER = "[daemon:web]\ncommand = sleep 1000\n"
LOGS = ("", "log = ring", "log = {T}/log", "log = {T}/log\nlog_maxsize = 16k\nlog_backups = 1")


def send_request(masters, verb, *names):
    with Client(socket_of(masters)) as client:
        return client.done(verb, *names)


def wait_check(masters):
    """Wait until a check that started after this call has created the file `checked`."""
    for _ in range(2):
        (masters.directory / "checked").unlink(missing_ok=True)
        wait_file(masters.directory / "checked")


@pytest.mark.parametrize("command", ["{T}/check", "true && {T}/check"])
def test_missing_program_is_reported_once_and_not_counted(masters, command):
    master = masters.start(f"{SLEEPER}health = exec:{command}\n{STRICT}")
    pid, path = master.pid_of("web"), masters.directory / "check"
    master.wait_line(f"web: .*{path}")
    time.sleep(1)  # several more attempts
    master.drain()
    assert master.text.count(str(path)) == 1
    assert is_alive(pid)
    path.symlink_to("/bin/false")
    wait_gone(pid)


def test_check_runs_after_the_masters_directory_is_removed(masters):
    (masters.directory / "here").mkdir()
    keys = "chdir = /\nhealth = exec:touch {T}/checked\n"
    master = masters.start(
        "[uwsgi]\nchdir = {T}/here\n" + SLEEPER + keys + "health_every = 500ms\n"
    )
    pid = master.pid_of("web")
    (masters.directory / "here").rmdir()
    wait_check(masters)
    assert is_alive(pid)


@pytest.mark.parametrize("kind", ["unix", "tcp", "exec"])
def test_lack_of_descriptors_is_not_counted(masters, kind):
    address = f"127.0.0.1:{free_port()}" if kind == "tcp" else "{T}/socket"
    probe = "exec:true" if kind == "exec" else f"{kind}:{address}"
    master = masters.start(
        f"{SLEEPER}listen = {address}\nready = {probe}\nhealth = {probe}\n{STRICT}"
    )
    pid, limits = master.pid_of("web"), resource.prlimit(master.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    master.wait_line("web: .*Too many open files")
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, limits)
    (daemon,) = send_request(masters, "status", "web")["daemons"]
    assert (daemon["pid"], daemon["state"]) == (pid, "ready")


@pytest.mark.slow
@pytest.mark.parametrize("key", ["envfile = ", pytest.param("credential = key:", marks=needs_root)])
def test_check_uses_the_settings_of_the_running_process(masters, key):
    source = masters.directory / "source"
    source.write_text("TOKEN=first\n")
    check = '(env; cat "$CREDENTIALS_DIRECTORY/key") | grep TOKEN=first && touch checked'
    keys = f"{key}{source}\nhealth = exec:{quote('sh', '-c', check)}\nhealth_every = 500ms\n"
    pid = masters.start(SLEEPER + keys).pid_of("web")
    source.write_text("TOKEN=second\n")
    send_request(masters, "apply")
    wait_check(masters)
    source.unlink()
    send_request(masters, "reexec")
    wait_check(masters)
    assert is_alive(pid)


def test_adopted_daemon_with_a_socket_is_checked(masters):
    masters.allow_survivors()
    text = SLEEPER + "pidfile = {T}/pid\ndaemonize = yes\nlisten = {T}/socket\n"
    text += "ready = unix:{T}/socket\nhealth = exec:touch {T}/checked\nhealth_every = 500ms\n"
    master = masters.start(text)
    pid = master.pid_of("web")
    assert master.stop() == 0
    masters.start(text)
    wait_check(masters)
    assert is_alive(pid)


def test_reset_connection_is_not_an_http_response(masters):
    (masters.directory / "reset.py").write_text("""
import socket, struct
listener = socket.socket(fileno=3)
while True:
    with listener.accept()[0] as peer:
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    print("reset", flush=True)
""")
    address = f"127.0.0.1:{free_port()}"
    text = f"[daemon:web]\ncommand = {sys.executable} reset.py\nlisten = {address}\n"
    master = masters.begin(f"{text}ready = http://{address}/\n")
    for _ in range(7):  # a probe that passed would be the last
        master.wait_output("^reset$")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("log", LOGS)
def test_line_in_a_burst(masters, log):
    filler = ("x" * 999 + "\n") * 600
    (masters.directory / "text").write_text(f"{filler}serving\n{filler}")
    text = "[daemon:web]\ncommand = sh -c 'cat text; exec sleep 1000'\nready = log:^serving$\n"
    assert masters.start(f"{text}{log}\n").stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize("log", LOGS[:3])
def test_line_of_the_old_process_does_not_count(masters, log):
    script = "mkdir first || exec sleep 1000; while echo up; do touch checked; sleep 0.3; done"
    text = f"[daemon:web]\ncommand = {quote('sh', '-c', script)}\nready = log:^up\noverlap = yes\n"
    master = masters.start(f"{text}min_uptime = 0\nstart_timeout = 3s\n{log}\n")
    old = master.pid_of("web")
    with Client(socket_of(masters)) as client:
        client.ask("restart", "web")
    wait_gone(master.wait_started("web"))
    assert is_alive(old)


def test_line_of_another_daemon_in_the_same_file_does_not_count(masters):
    talker = quote("sh", "-c", "while echo up; do sleep 0.1; done")
    text = f"{SLEEPER}log = {{T}}/log\nready = log:^up\nstart_timeout = 2s\n"
    master = masters.begin(f"{text}[daemon:other]\ncommand = {talker}\nlog = ./log\n")
    wait_gone(master.wait_started("web"))


@pytest.mark.slow
def test_relayed_output_is_complete_across_reexec_and_stop(masters):
    script = (
        "trap 'seq $((i + 1)) 99999; exit' TERM; i=0;"
        " while :; do echo $((i += 1)); sleep 0.01; done 2>/dev/null"
    )
    text = f"[daemon:web]\ncommand = {quote('sh', '-c', script)}\nready = log:^3$\n"
    master = masters.start(f"{text}overlap = yes\nlog = {{T}}/log\n")
    log = masters.directory / "log"
    send_request(masters, "reexec")
    wait_text(log, f"\n{len(log.read_text().split()) + 100}\n")
    assert master.stop() == 0
    assert [*map(int, log.read_text().split())] == [*range(1, 100_000)]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_waiting_daemons_share_a_matcher_that_may_be_signalled(masters, number):
    command = quote("sh", "-c", "until test -e go; do sleep 0.1; done; echo up; exec sleep 1000")
    master = masters.begin(
        "".join(f"[daemon:{name}]\ncommand = {command}\nready = log:up\n" for name in "abc")
    )
    master.wait_started("c")
    matcher = wait_child(master.pid, "lowsuper-match")
    os.kill(matcher, number)
    (masters.directory / "go").touch()
    master.wait_ready()
    wait_gone(matcher)


def test_relayed_daemon_still_writes_to_a_terminal(masters):
    command = quote("sh", "-c", "test -t 1 && echo up; exec sleep 1000")
    path = masters.write(f"[daemon:web]\ncommand = {command}\nready = log:^up$\n")
    run = [*PROGRAM, "run", path, "--timeout", "30", "--", "true"]
    environment = {**os.environ, "LOWSUPER_RUNTIME_DIR": str(masters.directory / "runtime")}
    reader, writer = os.openpty()
    with open(reader, "rb", 0), open(writer, "wb") as terminal:
        subprocess.run(run, env=environment, stdout=terminal, stderr=terminal, check=True)


@pytest.mark.parametrize("keys", ["ready = notify", "watchdog = 3s"])
def test_notifications_of_a_child_survive_a_lack_of_descriptors(masters, keys):
    (masters.directory / "child.py").write_text("""
import os, socket, time
if os.fork():
    os.wait()
sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
sock.connect(os.environ["NOTIFY_SOCKET"])
while sock.send(b"WATCHDOG=1"):
    if os.path.exists("go"):
        os.unlink("go")
        sock.send(b"READY=1")
    print("ping", flush=True)
    time.sleep(0.2)
""")
    text = f"[daemon:web]\ncommand = {sys.executable} child.py\nnotify_access = all\n{keys}\n"
    master = masters.begin(text)
    pid, limits = master.wait_started("web"), resource.prlimit(master.pid, resource.RLIMIT_NOFILE)
    master.wait_output("ping")
    send_request(masters, "status")
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    (masters.directory / "go").touch()
    for _ in range(22):  # longer than the watchdog
        master.wait_output("ping")
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, limits)
    master.wait_ready()
    assert is_alive(pid)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("log", LOGS[:3])
def test_line_after_a_long_progress_bar(masters, log):
    bar = "".join(f"loading {number}/9000\r" for number in range(9000))
    (masters.directory / "text").write_text(f"{bar}serving\r\n", newline="")
    text = "[daemon:web]\ncommand = sh -c 'cat text; exec sleep 1000'\nready = log:serving$\n"
    assert masters.start(f"{text}{log}\n").stop() == 0


def test_anchored_pattern_ignores_the_last_state_of_a_bar():
    search = compile_search("^Done", has_stamps=False)
    assert not search("10%\r90%\rDone.")
    assert search("Done, listening")


@pytest.mark.parametrize("has_stamps", [False, True])
def test_anchored_pattern_may_include_or_skip_the_timestamp_of_the_program(has_stamps):
    line = "2002-02-02T00:00:00.000Z " * has_stamps + "2001-01-01T00:00:00.000Z up"
    assert compile_search("^2001.*Z up$", has_stamps=has_stamps)(line)
    assert compile_search("^up$", has_stamps=has_stamps)(line)
    assert not compile_search("2002", has_stamps=has_stamps)(line)


def test_label_of_a_long_bar_matches_only_when_its_line_ends(monkeypatch):
    monkeypatch.setattr("lowsuper.probes.matcher.BUDGET", 0)  # pytest has no handler for the timer
    verdicts = []
    search = compile_search("^warming up", has_stamps=False)
    job = MatchJob(SimpleNamespace(send=verdicts.append), 1, search, None)
    job.match(b"warming up\r" * 9000)
    job.match(b"done")
    assert verdicts == []
    job.match(b"\n")
    assert verdicts == [FOUND + b"1"]


@pytest.mark.slow
def test_tab_in_the_output_of_a_probe_is_a_space(masters):
    (masters.directory / "text").write_text("no\tdatabase\r\nat all\n", newline="")
    master = masters.start(f"{SLEEPER}health = exec:cat text >&2; false\n{STRICT}")
    master.wait_line("no database(?![?])")


def test_probe_may_write_more_errors_than_a_pipe_holds(masters):
    probe = "test -e tried && exit 1; touch tried; head -c 5000000 /dev/zero >&2"
    masters.start(f"{SLEEPER}ready = exec:{probe}\n")
    with Client(socket_of(masters)) as client:
        client.wait("ready", "web")


SPEC = DaemonSpec("web", Command("true", ("true",)), ConfigOrigin("f", 1, "command", "true"))


@pytest.fixture
def context():
    with closing(EventLoop()) as loop, closing(Spawner()) as spawner, open(os.devnull) as null:
        loop.set_timer("test", loop.now() + int(DEADLINE * SECOND), pytest.fail)
        yield ProcessContext(loop, spawner, pytest.fail, pytest.fail, null_fd=null.fileno())


def test_command_that_survives_sigkill_delays_the_next_attempt(context, tmp_path):
    """A stopped shim simulates a process in uninterruptible sleep."""
    loop, events, flag = context.loop, [], tmp_path / "flag"
    prober = ProbeRunner(loop, "web", 1, lambda _, event: events.append(event), timeout=1)
    plan = make_plan("/bin/sh", "-c", f"test -e {flag} || exec sleep 1000", role=SHIM)
    prober.probe = ExecProbe(prober, context, NamespaceView(SPEC), plan)
    (shim,) = context.children
    os.kill(shim, signal.SIGSTOP)
    try:
        loop.set_timer("retries", loop.now() + 5 * MIN_RETRY_DELAY, lambda: None)
        while loop.timer_deadline("retries"):
            loop.run_once(lambda: None)
        assert [type(event) for event in events] == [NotReady]
        assert list(context.children) == [shim]
    finally:
        prober.timeout = int(DEADLINE * SECOND)
        flag.touch()
        os.kill(shim, signal.SIGCONT)
    while Ready(1) not in events:
        loop.run_once(lambda: None)
    for pid in context.children:
        os.waitpid(pid, 0)
    context.release_finished()
