"""Helpers for scripts inside a guest: report results, run masters, inspect processes."""

from __future__ import annotations

import json
import os
import re
import select
import signal
import subprocess
import time
from pathlib import Path

from lowsuper.linux.native import pidfd_open

SCALE = 10.0
DEADLINE = 6.0 * SCALE

PORT = int(os.environ.get("LOWSUPER_VM_PORT", "-1"))
"""Descriptor of the result port. It can be open only once, so init passes it down."""


def open_port() -> None:
    """Open the result port, waiting for its driver to load. Call from one process only."""
    global PORT  # noqa: PLW0603
    while PORT < 0:
        for name in Path("/sys/class/virtio-ports").glob("*/name"):
            if name.read_text().strip() == "lowsuper.results":
                PORT = os.open(f"/dev/{name.parent.name}", os.O_RDWR)
        time.sleep(0.01)


def report(**values: object) -> None:
    """Send results to the test, which reads them with `Guest.wait` or `Guest.finish`."""
    data = json.dumps(values).encode() + b"\n"
    while data:
        data = data[os.write(PORT, data) :]


def receive() -> dict:
    """Return the next line that the test sends."""
    line = b""
    while not line.endswith(b"\n"):
        # Reads return no data until the host side is connected.
        line += os.read(PORT, 1) or (time.sleep(0.01) or b"")
    return json.loads(line)


class Master:
    """A running lowsuper, started with a configuration."""

    def __init__(self, text: str, *arguments: str, name: str = "test", prefix: tuple = ()) -> None:
        """Start a master. `text` is a whole file or the body of a [uwsgi] section."""
        self.path = Path(f"/tmp/{name}.ini")
        self.write(text)
        self._process = subprocess.Popen(
            [*prefix, "/usr/bin/lowsuper", str(self.path), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self.pid = self._process.pid
        self._out = self._process.stdout
        self.lines: list[str] = []
        self._partial = b""
        self._seen = 0

    def write(self, text: str) -> None:
        """Overwrite the configuration file."""
        self.path.write_text(text if text.lstrip().startswith("[") else "[uwsgi]\n" + text)

    def wait_line(self, pattern: str, timeout: float = DEADLINE) -> re.Match:
        """Wait for a line that matches `pattern`, consuming earlier lines."""
        deadline = time.monotonic() + timeout
        while True:
            while self._seen < len(self.lines):
                self._seen += 1
                if match := re.search(pattern, self.lines[self._seen - 1]):
                    return match
            if not self._read(deadline - time.monotonic()):
                raise AssertionError(f"no line with {pattern!r} in:\n" + "\n".join(self.lines))

    def wait_logged(self, pattern: str) -> re.Match:
        """Wait for a match in any past or future line, without consuming output."""
        seen, self._seen = self._seen, 0
        try:
            return self.wait_line(pattern)
        finally:
            self._seen = seen

    def wait_started(self, name: str) -> int:
        """Wait for the daemon to start and return its PID."""
        return int(self.wait_line(rf"lowsuper: {re.escape(name)}: started, pid (\d+)")[1])

    def pid_of(self, name: str) -> int:
        """Return the daemon's latest PID, waiting for its first start if necessary."""
        pattern = rf"lowsuper: {re.escape(name)}: started, pid (\d+)"
        self.wait_logged(pattern)
        return int(re.findall(pattern, "\n".join(self.lines))[-1])

    def signal(self, number: int) -> None:
        """Send a signal to the master."""
        os.kill(self.pid, number)

    def wait(self) -> int:
        """Wait for the master to exit, collect its output and return its exit status."""
        pidfd = pidfd_open(self.pid)
        ready, _, _ = select.select([pidfd], [], [], DEADLINE)
        os.close(pidfd)
        assert ready, "the master did not exit:\n" + "\n".join(self.lines)
        # Do not wait for EOF: surviving daemons may hold the pipe open.
        while self._read(0.0):
            pass
        return self._process.wait()

    def _read(self, timeout: float) -> bool:
        """Read available output; return False on timeout or EOF."""
        ready, _, _ = select.select([self._out], [], [], max(0.0, timeout))
        data = os.read(self._out.fileno(), 65536) if ready else b""
        *lines, self._partial = (self._partial + data).split(b"\n")
        for line in lines:
            self.lines.append(line.decode("utf-8", "replace"))
            print(self.lines[-1], flush=True)  # noqa: T201  # for the console's log
        return bool(data)

    def stop(self) -> int:
        """Stop the master and return its exit status."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def kill(self) -> None:
        """Kill and reap the master."""
        self.signal(signal.SIGKILL)
        self._process.wait()


def wait_until(condition, what: str, timeout: float = DEADLINE) -> None:
    """Poll until the condition holds."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)  # polling more often would take the only CPU from the master


def is_alive(pid: int) -> bool:
    """Return whether a process runs; a zombie does not."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state not in ("Z", "X")


def cgroup_of(pid: int) -> Path:
    """Return the directory of a process's cgroup."""
    text = Path(f"/proc/{pid}/cgroup").read_text()
    match = re.search(r"^0::(.*)$", text, re.MULTILINE)
    return Path("/sys/fs/cgroup" + match[1])
