"""A stop signals each process of a daemon exactly once."""

import os
import re
import signal

import pytest

from tests.support.live.smart_daemons import PYTHON
from tests.support.masters import DAEMONS, DOMAIN_TYPES, domain_type_options, send, wait_text

GENTLE = f"{PYTHON} {DAEMONS}/ends_gently.py"

WAYS = {
    "directory": f"cd / && {GENTLE} one; true",
    "pipeline": f"{GENTLE} one | {GENTLE} two",
    "own session": f"setsid {GENTLE} one & {GENTLE} two & wait",
    "worker of a worker": f"(({GENTLE} one; true); true); true",
}

each_domain_type = pytest.mark.parametrize("domain_type", DOMAIN_TYPES)


def start(masters, domain_type, command, *keys):
    lines = ["stop_timeout = 20", *keys]
    if domain_type == "pidns":
        lines.append("ns_pid = true")
    text = "\n".join(("[daemon:web]", f"command = {command}", *lines))
    master = masters.begin(f"{domain_type_options(domain_type)}{text}\n")
    if not any(key.startswith("log") for key in keys):
        for _ in find_names(command):
            master.wait_output("(one|two) settled")
    return master


def find_names(command):
    return {"one", "two"} & set(re.findall(r"\w+", command))


def expect_finished(master, command):
    for name in ("one", "two"):
        assert master.has_line(f"{name} finished") is (name in find_names(command)), master.text
    assert not master.has_line("lost its work")
    assert not master.has_event("DaemonKilled")


@pytest.mark.slow
@each_domain_type
@pytest.mark.parametrize("way", WAYS)
def test_each_process_is_signaled_once(masters, domain_type, way):
    master = start(masters, domain_type, WAYS[way])
    master.wait_started("web")
    assert master.stop() == 0
    expect_finished(master, WAYS[way])


@each_domain_type
def test_server_gets_to_stop_a_worker_in_another_session(masters, domain_type, tmp_path):
    """PostgreSQL does so. The worker's exit status shows which signal came first."""
    (tmp_path / "server.sh").write_text(
        "trap 'kill -VTALRM $!; wait $!; echo worker $?; exit' TERM\n"
        "setsid sh -c 'echo one settled; exec sleep 1000' &\n"
        "while :; do sleep 0.1; done\n"
    )
    master = start(masters, domain_type, "sh server.sh one")
    master.wait_started("web")
    assert master.stop() == 0
    assert master.has_line(f"worker {128 + signal.SIGVTALRM}"), master.text


@each_domain_type
def test_script_without_exec_stops_like_its_program(masters, domain_type, tmp_path):
    script = tmp_path / "start.sh"
    script.write_text(f"#!/bin/sh\n{GENTLE} one\necho never\n")
    script.chmod(0o755)
    master = start(masters, domain_type, f"{script} one")
    master.wait_started("web")
    assert master.stop() == 0
    expect_finished(master, "one")
    assert not master.has_line("never")


@pytest.mark.slow_matrix
@each_domain_type
def test_reload_signal_is_sent_once(masters, domain_type):
    master = start(masters, domain_type, f"cd / && {GENTLE} one; true", "reload_signal = QUIT")
    master.wait_started("web")
    send(master.pid, signal.SIGHUP)
    master.wait_started("web")
    expect_finished(master, "one")
    master.wait_output("one settled")
    assert master.stop() == 0


@pytest.mark.slow_matrix
@each_domain_type
def test_leftovers_of_a_crash_are_signaled_once(masters, domain_type):
    master = start(masters, domain_type, f"{GENTLE} one & exec sleep 1000", "restart = never")
    send(master.wait_started("web"), signal.SIGKILL)
    master.wait_event("DaemonStopped", name="web")
    expect_finished(master, "one")
    assert master.stop() == 0


@each_domain_type
def test_process_started_after_the_stop_signal_is_signaled(masters, domain_type, tmp_path):
    """The exiting main process starts a child in the group that was already signalled."""
    fifo, script = tmp_path / "fifo", tmp_path / "start.sh"
    os.mkfifo(fifo)
    script.write_text(
        f"""#!/bin/sh
        sleep 1000 &  # before the trap, whose handler would discard a signal in the new child
        trap '{GENTLE} two {fifo} & read line < {fifo}; exit' TERM
        echo one settled
        wait
        """
    )
    script.chmod(0o755)
    master = start(masters, domain_type, f"{script} one")
    master.wait_started("web")
    assert master.stop() == 0
    expect_finished(master, "two")


@pytest.mark.slow_matrix
@each_domain_type
@pytest.mark.parametrize("adopted", [False, True])
def test_smart_daemon_is_signaled_once(masters, domain_type, adopted, tmp_path):
    masters.allow_survivors()
    touched = tmp_path / "touched"
    touched.touch()
    keys = (
        "pidfile = {T}/web.pid",
        "daemonize = true",
        f"touch = {touched}",
        f"log = {tmp_path}/log",
    )
    master = start(
        masters, domain_type, f"cd / && {GENTLE} one; true", *keys, f"log = {tmp_path}/log"
    )
    first = master.wait_started("web")
    wait_text(tmp_path / "log", "one settled")
    if adopted:
        assert master.stop() == 0
        master = masters.launch(f"{masters.directory}/test.ini")
        assert master.wait_found("web") == first
        master.wait_ready()
    touched.write_text("now")
    master.wait_started("web")
    assert "one finished" in (tmp_path / "log").read_text()
    assert "lost its work" not in (tmp_path / "log").read_text()
