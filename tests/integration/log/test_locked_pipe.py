"""A daemon holds the lock of its output pipe, as BusyBox's cat does on a quiet serial port."""

from __future__ import annotations

import os
import sys
import tty

import pytest

from lowsuper.linux.files import closing_fd
from tests.support.control import Client, socket_of
from tests.support.masters import status_of, wait_file
from tests.support.polling import wait_until

READER = """
import os, sys
port = os.open(sys.argv[1], os.O_RDONLY | os.O_NOCTTY)
open("reading", "w").close()
while True:
    os.sendfile(1, port, None, 100)
"""


@pytest.mark.slow
@pytest.mark.parametrize("log", ["", "log = ring"])
def test_why_does_not_wait_for_the_lock(masters, tmp_path, log):
    (tmp_path / "reader.py").write_text(READER)
    instrument, port = os.openpty()
    with closing_fd(instrument), closing_fd(port):
        tty.setraw(port)
        command = f"{sys.executable} reader.py {os.ttyname(port)}"
        master = masters.start(f"[lowsuper]\nedition = 2\n[daemon:d]\ncommand = {command}\n{log}")
        wait_file(tmp_path / "reading")
        with Client(socket_of(masters)) as client:
            for _ in range(3):  # first the pipe is empty, and then it can have unread output
                wait_until(lambda: status_of(master.pid_of("d"))["State"].startswith("S"))
                assert client.done("why", name="d")["state"] == "running"
                os.write(instrument, b"reading\n")
        assert master.stop() == 0
