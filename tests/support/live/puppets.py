"""Control the scriptable test daemon tests/daemons/puppet.py."""

from __future__ import annotations

import os

from tests.support.masters import DAEMONS


class Puppet:
    """A controller for one puppet daemon. Add `line()` to the configuration to run it."""

    def __init__(self, directory, name="puppet"):
        self.name = name
        self._fifo = directory / f"{name}.fifo"
        os.mkfifo(self._fifo)
        self._fifo.chmod(0o666)
        self._fd = os.open(self._fifo, os.O_RDWR)  # buffers commands until the daemon reads

    @property
    def command(self):
        return f"{DAEMONS}/puppet.py {self._fifo} {self.name}"

    def line(self, keys="", command=None):
        keys = f",{keys}" if keys else ""
        return f"attach-daemon2 = name={self.name},cmd={command or self.command}{keys}\n"

    def send(self, *words):
        """Send a command without waiting for its result."""
        os.write(self._fd, f"{' '.join(map(str, words))}\n".encode())

    def do(self, master, *words):
        """Send a command and return the result that the daemon prints."""
        self.send(*words)
        return master.wait_output(rf"^done {words[0]} (.*)$")[1]

    def close(self):
        os.close(self._fd)
