"""Directed tests of the invariants, for combinations that the campaign rarely or never reaches."""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from lowsuper import Client, ClientError
from lowsuper.core.base.errors import KernelError
from lowsuper.linux import native
from lowsuper.process import killdomain
from tests.support.control import socket_of
from tests.support.events import killed
from tests.support.masters import (
    DEADLINE,
    is_alive,
    needs_root,
    quote,
    send,
    wait_child,
    wait_file,
    wait_gone,
    wait_text,
)
from tests.support.polling import wait_until
from tests.support.ports import free_port

WAIT = "until test -e go; do sleep 0.05; done"
ROTATED = "log = {T}/log\nlog_maxsize = 10M"
SMART = "pidfile = {T}/pid\ndaemonize = true"


def web(script, *keys):
    command = quote("sh", "-c", f"{script}; exec sleep 1000")
    return "\n".join(("[daemon:web]", f"command = {command}", *keys, ""))


def status(masters):
    with Client(socket_of(masters)) as client:
        return client.status()["web"]


@pytest.mark.slow_matrix
@pytest.mark.parametrize("fault", ["stopped master", "killed master", "killed relay"])
def test_output_with_a_log_probe_is_complete(masters, fault):
    master = masters.start(web(f"echo 0; {WAIT}; seq 200000; touch done", "ready = log:0", ROTATED))
    relay = wait_child(master.pid, "lowsuper-relay")
    if fault == "killed relay":
        send(relay, signal.SIGKILL)
        wait_gone(relay)
    else:
        status(masters)  # the master has finished handling the readiness
        master.signal(signal.SIGSTOP)
    (masters.directory / "go").touch()
    wait_file(masters.directory / "done")
    master.signal(signal.SIGKILL if fault == "killed master" else signal.SIGCONT)
    wait_text(masters.directory / "log", "\n200000\n")
    assert [*map(int, (masters.directory / "log").read_text().split())] == [*range(200_001)]
    if fault == "killed master":
        wait_gone(relay)


@needs_root
@pytest.mark.parametrize("is_rewritten", [True, False])
def test_stale_pidfile_in_a_pid_namespace_is_ignored_until_freq(masters, is_rewritten):
    masters.allow_survivors()
    (masters.directory / "pid").write_text("2\n")
    keys = ("ns_pid = true", "pidfile = {T}/pid", f"freq = {300 if is_rewritten else 1}")
    master = masters.begin(web(f"touch began; {WAIT}; echo $$ >pid", *keys))
    if is_rewritten:
        wait_file(masters.directory / "began")
        time.sleep(0.5)  # allow time for the master to accept the stale pidfile
        assert status(masters).state == "starting"
        (masters.directory / "go").touch()
    master.wait_ready()
    assert status(masters).ready


@pytest.mark.slow
def test_adopted_daemon_is_not_ready_because_of_a_stale_file(masters):
    masters.allow_survivors()
    (masters.directory / "ready").touch()
    text = web(f"{WAIT}; touch ready", SMART, "ready = file:{T}/ready")
    master = masters.begin(text)
    pid = master.wait_started("web")
    assert master.stop() == 0
    master = masters.begin(text)
    master.wait_line(rf"web: .*\b{pid}\b")
    assert not status(masters).ready
    (masters.directory / "go").touch()
    master.wait_ready()
    assert master.stop() == 0
    masters.start(text)
    assert status(masters).ready


def test_on_give_up_exit_waits_for_the_covering_process(masters):
    keys = ("overlap = true", "restart = never", "on_give_up = exit", "ready = file:{T}/first")
    master = masters.start(web("mkdir first || exit 3", *keys))
    old = master.pid_of("web")
    with Client(socket_of(masters)) as client, pytest.raises(ClientError):
        client.restart("web", timeout=DEADLINE)
    time.sleep(0.5)  # allow time for a premature shutdown
    assert is_alive(old)
    assert status(masters).state == "failed"
    send(old, signal.SIGKILL)
    assert master.wait() != 0


@pytest.mark.slow
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX], ids=["tcp", "unix"])
@pytest.mark.parametrize("clients", [1, 4])
def test_on_demand_starts_are_limited_only_without_progress(masters, family, clients):
    address = listen = f"{masters.directory}/socket"
    if family == socket.AF_INET:
        address = ("127.0.0.1", free_port())
        listen = f"127.0.0.1:{address[1]}"
    serve = "import _socket, os; os.write(_socket.socket(fileno=3)._accept()[0], b'x')"
    (masters.directory / "once.py").write_text(serve)
    script = f"test -e quit && exit 0; exec {sys.executable} -S once.py"
    master = masters.start(web(script, "start = on-demand", f"listen = {listen}"))

    def request(_):
        with socket.socket(family) as client:
            client.settimeout(DEADLINE)
            client.connect(address)
            return client.recv(1)

    with ThreadPoolExecutor(clients) as pool:
        assert b"".join(pool.map(request, range(25))) == b"x" * 25
        master.drain()
        assert not master.has_line("on-demand start of web")
        (masters.directory / "quit").touch()
        pool.submit(request, 0)
        master.wait_line("on-demand start of web")
        (masters.directory / "quit").unlink()


def test_start_timeout_waits_until_the_probe_can_be_run(masters):
    master = masters.begin(web(":", "ready = exec:{T}/check", "start_timeout = 2s"))
    pid = master.wait_started("web")
    time.sleep(3)  # longer than start_timeout
    assert is_alive(pid)
    (masters.directory / "check").symlink_to("/bin/false")
    wait_gone(pid)


@pytest.mark.parametrize("has_master", [False, True])
def test_output_continues_the_stopped_logger_of_an_earlier_master(masters, has_master):
    masters.allow_survivors()
    text = web(f"{WAIT}; while echo line; do sleep 0.1; done", SMART, ROTATED)
    master = masters.start(text)
    logger = wait_child(master.pid, "lowsuper-logger")
    assert master.stop() == 0
    if has_master:
        masters.start(text)
    send(logger, signal.SIGSTOP)
    (masters.directory / "go").touch()
    wait_text(masters.directory / "log", "line")


def test_guard_that_misses_its_start_timeout_is_killed(monkeypatch):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = native.pidfd_open(process.pid)
        guard = Mock(pidfd=pidfd, wait_ready=lambda: False, close=lambda: os.close(pidfd))
        monkeypatch.setattr(killdomain, "start_guard", lambda *_: guard)
        with pytest.raises(KernelError):
            killdomain.KillDomainManager._start_guard(Mock(), Mock())
    assert process.returncode == -signal.SIGKILL


def test_crash_at_the_descriptor_limit_keeps_the_old_process(masters):
    master = masters.start(web("true", "overlap = true", "min_uptime = 1h", "restart = never"))
    old = master.pid_of("web")
    with Client(socket_of(masters)) as client:
        client.request("restart", names=["web"])
        wait_until(lambda: client.status()["web"].pid not in (0, None, old), "no new process")
        new = client.status()["web"].pid
        limits = resource.prlimit(master.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(master.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            send(new, signal.SIGKILL)
            # An unnoticed exit would count as uptime.
            master.wait_event("DaemonDied", name="web", pid=new, status=killed(signal.SIGKILL))
        finally:
            resource.prlimit(master.pid, resource.RLIMIT_NOFILE, limits)
        wait_until(lambda: client.status()["web"].state == "failed", "the run does not finish")
    assert is_alive(old)
