"""Trials with a real server, and what `apply` tells the operator to do."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.live.deployments import QUICK, SLEEP, command, connect, run, serving
from tests.support.masters import DEADLINE, needs_root
from tests.support.ports import free_port

EDITION = "[lowsuper]\nedition = 2\n"
SERVER = """
import contextlib, itertools, os, signal, socket, sys, time

mode = sys.argv[1]
listener = socket.socket(fileno=3)
open("hits", "w").close()
print(mode, end="", file=open("mode", "w"), flush=True)  # the old process shares a limit
os.write(5, b"\\n")

def stop(*_):
    if os.path.exists("lame"):
        seconds = int(open("lame").read())
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, seconds)
        signal.alarm(7)  # it accepts until then
    elif os.path.exists("busy"):
        while True:  # with the socket still open, and new ones, as to a database
            with socket.socket():
                time.sleep(0.05)
    else:
        sys.exit()

signal.signal(signal.SIGTERM, stop)
while mode == "deaf":
    time.sleep(1000)
for count in itertools.count():
    with listener.accept()[0] as client:
        client.recv(4096)
        print(file=open("hits", "a"), flush=True)
        is_limited = open("mode").read() == "limited" and os.path.getsize("hits") > 20
        status = 429 if is_limited else 200
        time.sleep(1.3 if mode == "slow" and count < 4 else 0)
        with contextlib.suppress(OSError):
            client.sendall(b"HTTP/1.0 %d Status\\r\\n\\r\\n" % status)
"""


def start(masters, text, *options):
    masters.start(EDITION + text, *options)
    return connect(masters)


def apply(masters, text, *options):
    masters.write(EDITION + text)
    return run(masters, "apply", *options)


@pytest.fixture
def deploy(masters):
    """Start a good server, and return a function that applies one of another mode."""
    port = free_port()
    (masters.directory / "server.py").write_text(SERVER)

    def text(mode):
        return (
            f"[daemon:web]\ncommand = {sys.executable} server.py {mode}\nready = fd:5\n{QUICK}"
            f"listen = 127.0.0.1:{port}\noverlap = true\nhealth = http://127.0.0.1:{port}/\n"
            "health_every = 1s\nhealth_fails = 2\nstop_timeout = 10m\n"
        )

    with start(masters, text("good")) as client:
        client.wait("web", "ready", timeout=DEADLINE)
    return lambda mode, *options: apply(masters, text(mode), *options)


@pytest.mark.slow
def test_release_whose_probes_the_old_process_answers_is_reverted(masters, deploy):
    code, output = deploy("deaf", "--json")
    assert (code, json.loads(output)["result"]["old"]) == (1, ["web"])
    with connect(masters) as client:
        assert "good" in client.status()["web"].command


@pytest.mark.slow
@pytest.mark.parametrize("deferral", ["0", "30"])
def test_old_process_that_still_accepts_does_not_pass_the_final_check(masters, deploy, deferral):
    (masters.directory / "lame").write_text(deferral)
    code, output = deploy("deaf", "--json")
    assert (code, json.loads(output)["result"]["old"]) == (1, ["web"])


@pytest.mark.slow
def test_old_process_that_only_keeps_the_socket_open_does_not_delay_apply(masters, deploy):
    (masters.directory / "busy").touch()
    assert deploy("better")[0] == 0
    with connect(masters) as client:
        assert client.status()["web~1"].state == "stopping"


@pytest.mark.slow
@pytest.mark.timing
def test_late_responses_in_a_series_are_single_failures(masters, deploy):
    code, output = deploy("slow", "--json")
    assert code == 0
    assert "warnings" not in json.loads(output)
    with connect(masters) as client:
        assert client.status()["web"].run == 2


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--json",), ("--quiet",)])
def test_rate_limit_causes_a_warning_unless_quiet(deploy, options):
    code, output = deploy("limited", *options)
    assert (code, "429" in output) == (0, "--quiet" not in options)


def test_second_apply_does_not_show_the_failure_of_a_oneshot_as_new(masters):
    def text(version):
        return (
            f"[daemon:migrate]\ntype = oneshot\nrestart = never\nenv = V={version}\n"
            "command = test ! -e locked || { echo lock timeout; exit 1; }\n"
            f"[daemon:web]\n{SLEEP}{QUICK}env = V={version}\nrequires = migrate\n"
        )

    with start(masters, text(1)) as client:
        client.wait("web", "ready", timeout=DEADLINE)
    (masters.directory / "locked").touch()
    code, output = apply(masters, text(2))
    assert code == 1, output
    assert "lock timeout" in output
    assert "start migrate" not in output
    (masters.directory / "locked").unlink()
    code, output = apply(masters, text(2))
    assert code == 1
    assert "start migrate" in output
    assert "earlier run:\n  lock timeout" in output
    assert run(masters, "start", "migrate")[0] == 0
    assert apply(masters, text(2))[0] == 0


def test_failed_apply_names_the_oneshot_whose_stop_ends_its_wait(masters):
    web = f"[daemon:web]\n{QUICK}"
    with start(masters, web + SLEEP) as client:
        client.wait("web", "ready", timeout=DEADLINE)
        oneshot = "[daemon:long]\ntype = oneshot\ncommand = sleep 2000\n"
        masters.write(f"{EDITION}{web}command = false\n{oneshot}")
        argv = command(masters, "apply", "-q", "--timeout", "60")
        with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as process:
            assert any("lowsuper stop long" in line for line in process.stderr)
            client.stop("long")
            assert "lowsuper stop" not in process.communicate(timeout=DEADLINE)[1]
        assert process.returncode == 1


@pytest.mark.parametrize("is_revertible", [True, False])
def test_failed_revert_names_the_env_file(masters, is_revertible):
    def text(version):
        line = f'command = test "$V" = {version} && exec sleep 1000\n'
        return f"[daemon:web]\n{line}envfile = web.env\nmin_uptime = 1s\n"

    file = masters.directory / "web.env"
    file.write_text("V=1\n")
    with start(masters, text(1)) as client:
        client.start("web", timeout=DEADLINE)
        file.write_text("V=1\n" if is_revertible else "V=3\n")
        code, output = apply(masters, text(2), "-q")
        assert (code, "web.env" in output) == (1, not is_revertible)
        file.write_text("V=1\n")
        assert run(masters, "restart", "web")[0] == 0
        assert "web" in serving(client)


def test_apply_names_the_added_daemons_that_only_leaves_out(masters):
    text = f"[daemon:db]\n{SLEEP}"
    with start(masters, text, "--only", "db") as client:
        client.wait("db", "ready", timeout=DEADLINE)
    text += f"[daemon:mail]\n{SLEEP}"
    code, output = apply(masters, text)
    assert code == 0, output
    assert "lowsuper start mail" in output
    assert apply(masters, f"{text}[daemon:cron]\n{SLEEP}", "-q") == (0, "")


@pytest.mark.parametrize("directive", ["dotenv", "include-env"])
@pytest.mark.parametrize("exists", [True, False], ids=["edited", "created"])
def test_start_warns_only_of_a_changed_dotenv(masters, directive, exists):
    dotenv = masters.directory / ".env"
    if exists:
        dotenv.write_text("V=old\n")
    text = f"[lowsuper]\nedition = 2\n{directive} = -.env\n[daemon:web]\n{SLEEP}min_uptime = 0\n"
    masters.start(text)

    def list_warnings():
        client.stop("web")
        client.start("web")
        return client.restart_warnings

    with connect(masters) as client:
        masters.write(f"{text}stop_timeout = 3s\n")
        assert list_warnings() == []
        dotenv.write_text("V=new\n")
        (warning,) = list_warnings()
        assert str(dotenv) in warning
        client.start("web")  # it is running
        assert client.restart_warnings == []
        client.apply(wait=True, timeout=DEADLINE)
        assert list_warnings() == []


@pytest.mark.parametrize(("hook", "status"), [("exec-asap", 1), ("exec-as-user-atexit", 0)])
def test_apply_refuses_a_hook_at_which_the_next_start_would_fail(masters, hook, status):
    daemon = "[daemon:web]\ncommand = sleep 1000\n"
    start(masters, daemon).close()
    code, output = apply(masters, f"{hook} = /nonexistent\n{daemon}")
    assert code == status
    assert "/nonexistent" in output


@needs_root
def test_apply_accepts_a_root_hook_that_the_masters_user_cannot_run(open_masters):
    masters = open_masters
    text = "uid = 2\n{}[daemon:web]\ncommand = sleep 1000\n"
    (masters.directory / "setup").write_text("#!/bin/sh\n")
    (masters.directory / "setup").chmod(0o700)
    start(masters, text.format("")).close()
    code, output = apply(masters, text.format(f"exec-as-root = {masters.directory}/setup\n"))
    assert code == 0, output


def test_failed_apply_masks_private_text_in_the_cause(masters):
    (masters.directory / "token").write_text("top-secret")
    (masters.directory / "token").chmod(0o600)
    start(masters, "[daemon:web]\ncommand = sleep 1000\n").close()
    probe = f"ready = http://127.0.0.1:{free_port()}/?token=@(token)\nstart_timeout = 200ms\n"
    code, output = apply(masters, f"[daemon:web]\ncommand = sleep 1000\n{probe}")
    assert code == 1
    assert "token=***" in output
    assert "top-secret" not in output
