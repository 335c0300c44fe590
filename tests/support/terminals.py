"""Drive an interactive shell through a pseudoterminal."""

from __future__ import annotations

import fcntl
import os
import re
import select
import struct
import subprocess
import sys
import termios
import time

from tests.support.masters import DEADLINE


class Terminal:
    """A pseudoterminal that runs a shell with job control."""

    def __init__(self):
        self.fd, tty = os.openpty()
        fcntl.ioctl(tty, termios.TIOCSWINSZ, struct.pack("4H", 33, 77, 0, 0))
        # Disable echo so that input cannot be mistaken for output.
        modes = termios.tcgetattr(tty)
        modes[3] &= ~termios.ECHO
        termios.tcsetattr(tty, termios.TCSANOW, modes)
        script = "import fcntl,os,termios;fcntl.ioctl(0,termios.TIOCSCTTY,0);os.execv(*{})"
        self.shell = subprocess.Popen(
            [sys.executable, "-c", script.format(("/bin/sh", ["sh", "-i"]))],
            stdin=tty,
            stdout=tty,
            stderr=tty,
            start_new_session=True,
            env={"PATH": os.environ["PATH"], "PS1": "OUTER$ ", "TERM": "dumb"},
        )
        os.close(tty)
        self._seen = b""
        self.expect("OUTER\\$ ")

    def type(self, text):
        os.write(self.fd, text.encode())

    def expect(self, pattern):
        """Wait for output that matches `pattern`, consume it and return the match."""
        deadline = time.monotonic() + DEADLINE
        while not (match := re.search(pattern.encode(), self._seen)):
            ready, _, _ = select.select([self.fd], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, f"no {pattern!r} in {self._seen!r}"
            self._seen += os.read(self.fd, 65536)
        self._seen = self._seen[match.end() :]
        return match

    def close(self):
        os.close(self.fd)
        self.shell.wait(DEADLINE)


def read_until(fd, wanted):
    seen = b""
    deadline = time.monotonic() + DEADLINE
    while wanted not in seen:
        ready, _, _ = select.select([fd], [], [], max(0.0, deadline - time.monotonic()))
        assert ready, seen
        seen += os.read(fd, 65536)
