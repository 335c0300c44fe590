"""A new master receives the notifications of the smart daemons that it adopts."""

from __future__ import annotations

import os
import signal
import socket
import sys

import pytest

from lowsuper.sdnotify.addresses import make_stable_address
from tests.support.masters import needs_root, replace_file, wait_text

DAEMON = """\
import contextlib, os, socket, time
with open("address", "w") as file:
    file.write(os.environ["NOTIFY_SOCKET"])
with open("starts", "a") as file:
    file.write("start\\n")
sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
while not os.path.exists("hang"):
    with contextlib.suppress(OSError):
        sock.sendto(b"READY=1\\nWATCHDOG=1", os.environ["NOTIFY_SOCKET"].replace("@", "\\0"))
        if os.path.exists("adopted"):
            open("hang", "w").close()
    time.sleep(0.05)
time.sleep(1000)
"""
CONFIG = (
    f"[daemon:app]\ncommand = {sys.executable} app.py\nchdir = {{T}}\ndaemonize = true\n"
    "pidfile = {T}/app.pid\nwatchdog = 1h\n"
)
HIDE_RUNTIME_DIR = "mounts = {T}/empty:{T}/.run\n"


def start_and_kill_master(masters, config: str) -> str:
    """Leave the daemon running without a master, and return its NOTIFY_SOCKET."""
    masters.allow_survivors()
    (masters.directory / "empty").mkdir()
    replace_file(masters.directory / "app.py", DAEMON)
    first = masters.start(config)
    wait_text(masters.directory / "starts", "start\n")
    first.signal(signal.SIGKILL)
    first.wait()
    return (masters.directory / "address").read_text()


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param("", "", id="path"),
        pytest.param(HIDE_RUNTIME_DIR, HIDE_RUNTIME_DIR, id="abstract", marks=needs_root),
        pytest.param(HIDE_RUNTIME_DIR, "", id="abstract before", marks=needs_root),
        pytest.param("", HIDE_RUNTIME_DIR, id="path before", marks=needs_root),
    ],
)
def test_watchdog_of_an_adopted_daemon_expires(masters, before, after):
    address = start_and_kill_master(masters, CONFIG + before)
    assert address.startswith("@") == bool(before)
    masters.start(CONFIG.replace("1h", "1s") + after)
    replace_file(masters.directory / "adopted", "")
    wait_text(masters.directory / "starts", "start\n" * 2)


@pytest.mark.slow
@needs_root
def test_daemon_is_adopted_and_restarted_if_another_process_has_the_address(masters):
    config = f"{CONFIG}{HIDE_RUNTIME_DIR}ready = notify\n"
    address = start_and_kill_master(masters, config)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
        other.bind(address.replace("@", "\0"))
        master = masters.start(config)
        assert address in master.text  # the warning
        assert (masters.directory / "starts").read_text() == "start\n"
        os.kill(int((masters.directory / "app.pid").read_text()), signal.SIGKILL)
        master.wait_event("DaemonReady", name="app")
        assert (masters.directory / "address").read_text() != address


def test_stable_address_is_the_same_in_every_release():
    assert make_stable_address("/run/lowsuper/site") == "@lowsuper/notify/6b562d8e"
