"""Run `spawn_master.py` and check which processes survive it."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

from tests.support.pidfds import pidfd_open
from tests.support.spawn.spawning import read_all, read_exactly, wait_for


class SpawnMaster:
    """Context manager for a minimal master process with one daemon."""

    def __init__(self, **options) -> None:
        self.life, life_writer = os.pipe()
        input_reader, self._input_fd = os.pipe()
        high = [fcntl.fcntl(fd, fcntl.F_DUPFD, 100) for fd in (life_writer, input_reader)]
        os.close(life_writer)
        os.close(input_reader)
        # A shell moves the pipes to descriptors 3 and 4 and then execs Python.
        script = f'exec 3>&{high[0]} 4<&{high[1]} {high[0]}>&- {high[1]}<&-; exec "$@"'
        code = Path(__file__).parents[2] / "daemons/spawn_master.py"
        self._process = subprocess.Popen(
            ["/bin/bash", "-c", script, "bash", sys.executable, str(code), json.dumps(options)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=high,
        )
        for fd in high:
            os.close(fd)
        self._pidfds: list[int] = []
        self.pid = self._process.pid
        self.daemon = self.child = self.guard = 0

    def __enter__(self) -> SpawnMaster:
        wait_for(self._process.stdout.fileno())
        line = self._process.stdout.readline()
        assert line, "the master did not come up"
        self.daemon, self.child, self.guard = json.loads(line)
        return self

    def __exit__(self, *_) -> None:
        self.kill()
        self._process.stdin.close()
        self._process.stdout.close()
        for fd in (self._input_fd, self.life, *self._pidfds):
            if fd >= 0:
                os.close(fd)

    def open_pidfd(self, pid: int) -> int:
        """Return a pidfd that is closed when the context exits."""
        self._pidfds.append(pidfd_open(pid))
        return self._pidfds[-1]

    def kill(self) -> None:
        """SIGKILL the master, and wait until it is dead."""
        self._process.kill()
        self._process.wait(20)

    def expect_three(self) -> None:
        """Wait until daemon, child and grandchild run."""
        assert read_exactly(self.life, 3) == b"xxx"

    def expect_eof(self) -> None:
        """Wait for EOF on the pipe that the daemon and all its descendants hold."""
        assert read_all(self.life) == b""

    def ask(self) -> None:
        """Assert that the echo daemon responds."""
        os.write(self._input_fd, b"y\n")
        assert read_exactly(self.life, 2) == b"y\n"

    def close_input(self) -> None:
        """Close the echo daemon's input so that it exits."""
        os.close(self._input_fd)
        self._input_fd = -1
