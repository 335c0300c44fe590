"""Run lowsuper commands on pipes or a terminal and capture output and exit codes."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import re
import select
import struct
import subprocess
import sys
import termios
import time
from pathlib import Path

PROGRAM = (sys.executable, "--", str(Path(sys.executable).with_name("lowsuper")))
"""The installed command, which starts and exits faster than `python -m lowsuper`.

A test can replace its three words in a shell prefix, with `shift 3`.
"""

DEADLINE = 20.0


class Shell:
    """Run lowsuper commands against one runtime directory."""

    def __init__(self, runtime: Path):
        self.env = {**os.environ, "LOWSUPER_RUNTIME_DIR": str(runtime), "TERM": "xterm"}
        for name in ("NO_COLOR", "LOWSUPER_SOCKET", "LOWSUPER_INSTANCE"):
            self.env.pop(name, None)

    def pipe(self, *args: str | Path, **env: str) -> subprocess.CompletedProcess:
        """Run a command with its output captured through pipes."""
        return subprocess.run(
            [*PROGRAM, *args],
            env=self.env | env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE,
            check=False,
        )

    @contextlib.contextmanager
    def terminal(self, *args: str, columns: int = 120, rows: int = 24, **env: str):
        """Start a command in a terminal."""
        session = Terminal([*PROGRAM, *args], self.env | env, columns, rows)
        try:
            yield session
        finally:
            session.close()

    def show(self, *args: str, **keywords) -> tuple[int, str]:
        """Return the exit code of a command and what it prints on a terminal."""
        with self.terminal(*args, **keywords) as session:
            return session.wait()


class Terminal:
    """A command running on a pseudoterminal."""

    def __init__(self, command: list[str], env: dict[str, str], columns: int, rows: int):
        self.fd, inner = pty.openpty()
        self.resize(columns, rows)
        self.process = subprocess.Popen(
            command, env=env, stdin=inner, stdout=inner, stderr=inner, start_new_session=True
        )
        os.close(inner)
        self.text = ""

    def resize(self, columns: int, rows: int) -> None:
        fcntl.ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def read(self, deadline: float) -> bool:
        ready, _, _ = select.select([self.fd], [], [], max(0.0, deadline - time.monotonic()))
        assert ready, f"timed out waiting for output after:\n{self.text}"
        try:
            data = os.read(self.fd, 65536)
        except OSError:  # EIO: the other side is closed
            return False
        self.text += data.decode().replace("\r\n", "\n")
        return bool(data)

    def wait_text(self, pattern: str) -> str:
        """Consume and return the output up to the end of the first match."""
        deadline = time.monotonic() + DEADLINE
        while (match := re.search(pattern, self.text)) is None:
            assert self.read(deadline), f"no {pattern!r} in:\n{self.text}"
        found, self.text = self.text[: match.end()], self.text[match.end() :]
        return found

    def wait(self) -> tuple[int, str]:
        deadline = time.monotonic() + DEADLINE
        while self.read(deadline):
            pass
        return self.process.wait(DEADLINE), self.text

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        os.close(self.fd)
