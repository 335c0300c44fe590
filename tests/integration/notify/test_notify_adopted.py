"""A new master receives the notifications of the smart daemons that it adopts."""

from __future__ import annotations

import signal
import sys

from tests.support.masters import replace_file, wait_text

DAEMON = """\
import contextlib, os, socket, time
with open("starts", "a") as file:
    file.write("start\\n")
sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
while not os.path.exists("hang"):
    with contextlib.suppress(OSError):
        sock.sendto(b"WATCHDOG=1", os.environ["NOTIFY_SOCKET"])
        if os.path.exists("adopted"):
            open("hang", "w").close()
    time.sleep(0.05)
time.sleep(1000)
"""


def test_watchdog_of_an_adopted_daemon_expires(masters):
    masters.allow_survivors()
    replace_file(masters.directory / "app.py", DAEMON)
    config = (
        f"[daemon:app]\ncommand = {sys.executable} app.py\nchdir = {{T}}\ndaemonize = true\n"
        "pidfile = {T}/app.pid\nwatchdog = 1h\n"
    )
    first = masters.start(config)
    wait_text(masters.directory / "starts", "start\n")
    first.signal(signal.SIGKILL)
    first.wait()
    masters.start(config.replace("1h", "1s"))
    replace_file(masters.directory / "adopted", "")
    wait_text(masters.directory / "starts", "start\n" * 2)
