"""A master as the entry point of a container, under the habits of Docker and Kubernetes."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import time

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import (
    PROGRAM,
    ROOT,
    RUNTIME,
    children_of,
    needs_root,
)

pytestmark = needs_root

CONTAINER = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
GUIDE = (ROOT / "docs/containers.rst").read_text()

# The worker drains until the test creates the file "leave".
STACK = """\
[lowsuper]
edition = 2
kill-domain = shim
master-fifo = {T}/fifo
[daemon:db]
command = trap 'touch db.saved; exit' TERM; touch db.up; while :; do sleep 1000 & wait; done
ready = exec:test -e db.up
[daemon:worker]
command = trap '' TERM; touch worker.up; until test -e leave; do sleep 0.02; done
ready = exec:test -e worker.up
stop_timeout = 600
requires = db
"""


def without(*capabilities):
    dropped = ",".join(f"-{each}" for each in capabilities)
    return (*CONTAINER, "setpriv", "--bounding-set", dropped)


def request_shutdown(masters):
    with Client(socket_of(masters)) as client:
        client.done("shutdown", wait=False)


def signal_entry_point(master, number):
    (first,) = children_of(master.pid)
    os.kill(first, number)


@pytest.mark.parametrize("hook", ["shutdown", "fifo"])
def test_first_sigterm_after_a_prestop_hook_kills_nothing(masters, hook):
    master = masters.start(STACK, prefix=CONTAINER)
    if hook == "fifo":
        (masters.directory / "fifo").write_text("q")
    else:
        request_shutdown(masters)
    master.wait_event("DaemonStopping", name="worker")
    signal_entry_point(master, signal.SIGTERM)
    master.wait_event("RequestIgnored")
    (masters.directory / "leave").touch()
    assert master.wait() == 0
    assert not master.has_event("DaemonKilled")
    assert (masters.directory / "db.saved").exists()


def test_first_sigterm_after_a_prestop_hook_kills_nothing_in_a_jail(masters):
    text = STACK.replace("[daemon:db]", "unshare = pid\n[daemon:db]")
    master = masters.start(text, prefix=CONTAINER)
    request_shutdown(masters)
    master.wait_event("DaemonStopping", name="worker")
    signal_entry_point(master, signal.SIGTERM)
    master.wait_line("already shutting down")
    (masters.directory / "leave").touch()
    assert master.wait() == 0
    assert not master.has_event("DaemonKilled")
    assert (masters.directory / "db.saved").exists()


@pytest.mark.slow
@pytest.mark.parametrize("option", ["", "unshare = pid"], ids=["host", "jail"])
def test_first_sigterm_after_a_prestop_hook_kills_nothing_under_run(masters, option):
    script = "sleep 1000 & trap 'echo signaled; exit' TERM; echo socket=$LOWSUPER_SOCKET; wait"
    path = str(masters.write(STACK.replace("[daemon:db]", f"{option}\n[daemon:db]")))
    master = masters.launch("run", path, "--", "sh", "-c", script, prefix=CONTAINER)
    with Client(master.wait_output("socket=(/.*)")[1]) as client:
        client.done("shutdown", wait=False)
    master.wait_event("DaemonStopping", name="worker")
    signal_entry_point(master, signal.SIGTERM)
    master.wait_output("signaled")
    time.sleep(0.5)  # in which the worker must not be killed
    (masters.directory / "leave").touch()
    master.wait()
    assert not master.has_event("DaemonKilled")
    assert (masters.directory / "db.saved").exists()


@pytest.mark.parametrize("option", ["", "unshare = pid"], ids=["host", "jail"])
def test_one_sigterm_forces_a_requested_shutdown_elsewhere(masters, option):
    master = masters.start(STACK.replace("[daemon:db]", f"{option}\n[daemon:db]"))
    request_shutdown(masters)
    master.wait_event("DaemonStopping", name="worker")
    master.signal(signal.SIGTERM)
    master.wait_event("DaemonKilled", name="worker")
    master.wait()


def test_hook_of_the_guide_stops_a_smart_daemon_where_the_master_is_not_first(masters):
    smart = "pidfile = {T}/db.pid\ndaemonize = true\n[daemon:worker]"
    master = masters.start(STACK.replace("[daemon:worker]", smart))
    (masters.directory / "leave").touch()
    (hook,) = re.findall(r"preStop.*\[lowsuper, (.*)]", GUIDE)
    command = [*PROGRAM, *hook.split(", "), "-n", socket_of(masters)]
    subprocess.run(command, check=True, capture_output=True)
    assert (masters.directory / "db.saved").exists()
    assert master.stop() == 0


@pytest.mark.parametrize(
    "keys",
    [
        "log = ./link",
        "log_stderr = ./link",
        "log = ./link\nlog_maxsize = 1M",
        "log = ./link\nready = log:up",
        "log = ./link\nlog_timestamps = true",
        "log = ./link\npre_start = true",
    ],
)
def test_log_that_is_linked_to_standard_output_gets_advice(masters, keys):
    # This is the target of /dev/stdout, a link that is refused if anyone may write to /dev.
    (masters.directory / "link").symlink_to("/proc/self/fd/1")
    master = masters.begin(f"[daemon:web]\ncommand = sleep 1000\n{keys}\n")
    line = master.wait_line("web: .*link.*")[0]
    assert "log = stdout" in line
    assert "No such file" not in line
    master.stop()


@pytest.mark.slow
def test_log_may_be_the_output_of_another_first_process(masters):
    output = masters.directory / "output"
    script = f'exec 3>&1 >>{output}; ("$@" >&3 3>&-); exit'
    text = "[daemon:web]\ncommand = echo hello\nrestart = never\nlog = /proc/1/fd/1\n"
    options = "--kill-domain", "shim", "--exit-when-done"
    master = masters.begin(text, *options, prefix=(*CONTAINER, "sh", "-c", script, "sh"))
    assert master.wait() == 0
    assert output.read_text() == "hello\n"


@pytest.mark.parametrize("missing", ["setuid", "setgid"])
@pytest.mark.parametrize("keys", ["", "pre_start = true"])
def test_failed_switch_of_user_names_the_capability(masters, missing, keys):
    text = f"[daemon:web]\ncommand = sleep 1000\nuid = nobody\n{keys}\n"
    master = masters.begin(text, "--kill-domain", "shim", prefix=without(missing))
    master.wait_line(f"web: .*--cap-add {missing.upper()}")
    signal_entry_point(master, signal.SIGTERM)
    master.wait()


def test_master_that_cannot_switch_its_own_user_names_the_capability(masters):
    text = "[lowsuper]\nuid = nobody\nkill-domain = shim\n[daemon:web]\ncommand = sleep 1000\n"
    master = masters.begin(text, prefix=without("setuid"))
    assert master.wait() != 0
    assert master.has_line("--cap-add SETUID"), master.text


def test_stop_without_cap_kill_names_the_capability(masters):
    text = "[daemon:web]\ncommand = sleep 1000\nuid = nobody\n"
    master = masters.start(text, "--kill-domain", "shim", prefix=without("kill"))
    signal_entry_point(master, signal.SIGTERM)
    master.wait_line("web: .*--cap-add KILL")
    signal_entry_point(master, signal.SIGKILL)
    master.wait()


@pytest.mark.slow
def test_daemon_that_is_stuck_for_lack_of_cap_kill_is_not_blamed_on_a_disk(masters):
    text = "[daemon:web]\ncommand = sleep 1000\nuid = nobody\nstop_timeout = 10ms\n"
    master = masters.start(text, "--kill-domain", "shim", prefix=without("kill"))
    signal_entry_point(master, signal.SIGTERM)
    master.wait_line("web: .*despite SIGKILL.*CAP_KILL", timeout=60)
    signal_entry_point(master, signal.SIGKILL)
    master.wait()


def test_read_only_runtime_directory_gets_advice_that_also_helps_clients(masters):
    script = f'mount -t tmpfs -o ro,mode=755 tmpfs /run; unset {RUNTIME}; exec "$@"'
    prefix = (*CONTAINER, "sh", "-ec", script, "sh")
    text = "[daemon:web]\ncommand = sleep 1000\n"
    master = masters.start(text, "--kill-domain", "shim", prefix=prefix)
    assert master.has_line(f"no control socket: .*tmpfs on /run,.*{RUNTIME}"), master.text
    signal_entry_point(master, signal.SIGTERM)
    assert master.wait() == 0


def test_docker_build_commands_name_an_existing_file():
    """Unlike podman, Docker does not look for the name Containerfile."""
    text = GUIDE + (ROOT / "vagrant/container/Containerfile").read_text()
    commands = re.findall(r"docker build .*vagrant/container$", text, re.MULTILINE)
    assert commands
    for words in map(shlex.split, commands):
        assert (ROOT / words[words.index("-f") + 1]).is_file()


@pytest.mark.slow
def test_larger_image_passes_its_arguments_to_the_master(masters):
    image = (ROOT / "vagrant/container/Containerfile").read_text()
    (entry_point,) = re.findall(r"^ENTRYPOINT (.*)", image, re.MULTILINE)
    assert json.loads(entry_point)[-2:] == ["lowsuper", "/etc/lowsuper/app.ini"]
    more = masters.directory / "more.ini"
    more.write_text("[uwsgi]\n[daemon:b]\ntype = oneshot\ncommand = echo from-b\n")
    text = "kill-domain = shim\n[daemon:a]\ntype = oneshot\ncommand = echo from-a\n"
    master = masters.launch(
        str(masters.write(text)), str(more), "--exit-when-done", prefix=CONTAINER
    )
    assert master.wait() == 0
    master.drain()
    assert set(re.findall("from-[ab]", master.text)) == {"from-a", "from-b"}  # in either order
