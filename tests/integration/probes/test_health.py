"""Health checks restart the failing daemon and no other."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.hosts.jails import make_root
from tests.support.masters import (
    NOBODY,
    cmdline_of,
    needs_root,
    quote,
    status_of,
    wait_child,
    wait_gone,
)
from tests.support.polling import attempts
from tests.support.ports import free_port

HTTP = "lowsuper-http"
QUICK = "health_every = 1s\nhealth_fails = 2\nstop_timeout = 500ms\n"


def serve(port, name="web"):
    """Return a section with a server of Python's."""
    command = f"{sys.executable} -m http.server {port} --bind 127.0.0.1"
    return f"[daemon:{name}]\ncommand = {command} --directory /proc/self/fdinfo\n{QUICK}"


def test_stopped_server_fails_the_http_check_but_not_the_tcp_check(masters):
    first, second = free_port(), free_port()
    text = serve(first) + f"health = http://127.0.0.1:{first}/\nready = http://127.0.0.1:{first}/\n"
    text += serve(second, "blind") + f"health = tcp:{second}\nready = tcp:{second}\n"
    master = masters.start(text)
    pid, blind = master.pid_of("web"), master.pid_of("blind")
    for each in (pid, blind):
        os.kill(each, signal.SIGSTOP)
    detail = f"http://127.0.0.1:{first}/: request timed out (see probe_timeout)"
    master.wait_event("HealthCheckFailed", name="web", pid=pid, count=2, detail=detail)
    assert master.wait_started("web") != pid
    master.wait_event("DaemonReady", name="web")
    with Client(socket_of(masters)) as client:
        assert client.daemon("web")["restarts"] == 1
        assert client.daemon("blind")["pid"] == blind
    assert master.stop() == 0


def test_error_response_fails_the_check_and_is_reported(masters):
    port = free_port()
    text = serve(port) + f"ready = tcp:{port}\nhealth = http://localhost:{port}/none\n"
    master = masters.start(text)
    master.wait_event(
        "HealthCheckFailed", count=2, detail=f"http://localhost:{port}/none: 404 File not found"
    )


def test_failed_check_restarts_a_daemon_that_exits_with_0(masters):
    """The exit counts as a failure, so the restart policy for success does not apply."""
    flag = masters.directory / "sick"
    shell = quote("sh", "-c", "trap 'exit 0' TERM; echo trapped; while :; do sleep 0.1; done")
    check = quote("sh", "-c", f"echo too sad >&2; test ! -e {flag}")
    text = f"[daemon:web]\ncommand = {shell}\nrestart = on-failure\nhealth = exec:{check}\n{QUICK}"
    text += "health_grace = 0\n[daemon:next]\ncommand = sleep 1000\nafter = web\n"
    master = masters.start(text)
    master.wait_output("^trapped")
    pid, after = master.pid_of("web"), master.pid_of("next")
    flag.touch()
    master.wait_event("HealthCheckFailed", name="web", count=2, detail="sh: exited with 1: too sad")
    flag.unlink()
    assert master.wait_started("web") != pid
    assert Path(f"/proc/{after}").exists()
    master.expect_silence("next: .*stopping")
    assert master.stop() == 0


def test_changing_the_checks_restarts_nothing(masters):
    port = free_port()
    head = f"[daemon:web]\ncommand = sleep 1000\nhealth = tcp:{port}\n"
    master = masters.start(head + "health_every = 1h\n")
    pid = master.pid_of("web")
    masters.write(head + "health_every = 500ms\nhealth_fails = 1\n")
    with Client(socket_of(masters)) as client:
        client.done("apply")
    master.wait_event(
        "HealthCheckFailed",
        name="web",
        pid=pid,
        count=1,
        detail=re.compile(f".*:{port}: connection refused"),
    )
    assert master.wait_started("web") != pid
    masters.write("[daemon:web]\ncommand = sleep 1000\n")
    with Client(socket_of(masters)) as client:
        client.done("apply")
        client.wait("running", "web")  # another check may have failed before the change
    assert master.stop() == 0


@needs_root
def test_http_responses_are_parsed_without_privileges(masters):
    port = free_port()
    url = f"http://127.0.0.1:{port}/"
    master = masters.start(serve(port) + f"ready = {url}\nhealth = {url}\n")
    helper = wait_child(master.pid, HTTP)
    status = status_of(helper)
    assert status["Uid"].split() == status["Gid"].split() == [str(NOBODY)] * 4
    assert (status["Groups"], int(status["CapPrm"], 16)) == ("", 0)
    assert master.stop() == 0


def test_exit_of_the_probe_process_is_not_a_daemon_failure(masters):
    port = free_port()
    text = serve(port) + f"ready = http://127.0.0.1:{port}/\nhealth = http://127.0.0.1:{port}/\n"
    master = masters.start(text + "health_fails = 1\nhealth_every = 2s\n")  # also the timeout
    for _ in range(2):
        helper = wait_child(master.pid, HTTP)
        os.kill(helper, signal.SIGKILL)
        wait_gone(helper)
        master.wait_output('"GET / HTTP/1.1" 200')
        master.wait_output('"GET / HTTP/1.1" 200')
    master.expect_no_event("HealthCheckFailed")
    assert master.stop() == 0


def test_adopted_smart_daemon_is_checked(masters):
    masters.allow_survivors()
    place = masters.directory
    text = f"[daemon:web]\ncommand = sleep 1000\npidfile = {place}/pid\ndaemonize = yes\n"
    text += f"health = exec:test ! -e {place}/sick\n{QUICK}"
    master = masters.start(text)
    pid = master.pid_of("web")
    assert master.stop() == 0
    master = masters.start(text)
    assert master.pid_of("web") == pid
    (place / "sick").touch()
    master.wait_event("HealthCheckFailed", name="web", pid=pid, count=2, detail="sh: exited with 1")
    (place / "sick").unlink()
    assert master.wait_started("web") != pid


@pytest.mark.slow
def test_checks_continue_after_reexec(masters):
    text = f"[daemon:web]\ncommand = sleep 1000\nhealth = exec:test ! -e sick\n{QUICK}"
    program = Path(sys.executable).with_name("lowsuper")
    prefix = ("sh", "-c", f'shift 3; exec {program} "$@"', "sh")
    master = masters.launch(str(masters.write(text)), prefix=prefix).wait_ready()
    pid = master.pid_of("web")
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    (masters.directory / "sick").touch()
    master.wait_event("HealthCheckFailed", name="web", pid=pid, count=2, detail="sh: exited with 1")
    assert master.stop() == 0


ANSWER = """#!/bin/sh
while read line && busybox test ${#line} -gt 1; do :; done
busybox printf 'HTTP/1.0 200 OK\\r\\n\\r\\n'
"""


@needs_root
def test_http_in_a_jail_and_in_a_private_network(masters):
    """In the jail, no module can be imported and no lowsuper executable exists."""
    root = make_root(masters.directory / "root")
    (root / "proc").mkdir()
    (root / "bin" / "answer").write_text(ANSWER)
    (root / "bin" / "answer").chmod(0o755)
    url = f"http://127.0.0.1:{free_port()}/"
    port = url.strip("/").rpartition(":")[2]
    script = f"busybox ip link set lo up; exec busybox nc -ll -p {port} -e /bin/answer"
    text = f"[uwsgi]\nnamespace = {root}:jailed\n[daemon:web]\ncommand = /bin/sh -c '{script}'\n"
    master = masters.begin(text + f"namespaces = net\nready = {url}\nhealth = {url}\n{QUICK}")
    master.wait_event("DaemonReady", name="web")
    # Until it executes the answer, the child for a connection has the same arguments.
    for _ in attempts("cannot tell the server from its children"):
        servers = [pid for pid in master.family() if "\0-ll\0" in cmdline_of(pid)]
        if len(servers) == 1:
            break
    os.kill(servers[0], signal.SIGSTOP)
    master.wait_event(
        "HealthCheckFailed", count=2, detail=re.compile("http://127.0.0.1:.*: request timed out.*")
    )
    master.wait_event("DaemonReady", name="web")
    assert master.stop() == 0
