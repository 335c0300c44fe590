"""One multiplexed OpenSSH connection: the agent's requests, other commands and forwardings."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Timer
lazy from typing import IO, Any, Literal

from lowsuper.linux import removal
from lowsuper.pytest_remote import agent
from lowsuper.pytest_remote.channel import Channel, MachineError

OPTIONS = (
    *("BatchMode=yes", "LogLevel=ERROR", "ConnectTimeout=60"),
    *("ServerAliveInterval=10", "ServerAliveCountMax=5"),
    *("ControlMaster=yes", "ControlPersist=no", "ClearAllForwardings=yes", "RemoteCommand=none"),
)
PREAMBLE = """\
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
umask 022
sudo=
if [ "$(id -u)" != 0 ] && sudo -n true 2>/dev/null; then sudo='sudo -n'; fi
"""
# Find the interpreter that has lowsuper. pip writes a shell script if that path is unusual.
START_AGENT = """\
program=$(command -v lowsuper) || { echo 'lowsuper is not installed in the machine' >&2; exit 1; }
python=$(sed -n '1s/^#! *\\([^ ]*python[^ ]*\\).*/\\1/p' "$program")
[ -x "$python" ] || python=$(dirname "$(readlink -f "$program")")/python3
[ -x "$python" ] || python=python3
exec $sudo env PATH="$PATH" LOGIN_UID="$(id -u)" "$python" -P -c "$1" lowsuper-agent
"""
# The read is unbuffered because the first request follows the source.
LOAD_AGENT = """\
import os
source = b""
while data := os.read(0, {size} - len(source)): source += data
exec(source)
"""


def _pack_agent() -> bytes:
    """Return a program that runs the agent with our `removal`, which the guest may lack."""
    name = removal.__name__
    lines = (
        "import sys, types",
        f"sys.modules[{name!r}] = types.ModuleType({name!r})",
        f"exec({Path(removal.__file__).read_bytes()!r}, vars(sys.modules[{name!r}]))",
        f"exec(compile({Path(agent.__file__).read_bytes()!r}, 'agent.py', 'exec'))",
    )
    return "\n".join(lines).encode()


def _shell(script: str, *arguments: str) -> str:
    return shlex.join(["exec", "sh", "-c", PREAMBLE + script, "sh", *arguments])


class Connection:
    """An ssh process that runs the agent. Both exit when this process does."""

    def __init__(self, config: str, host: str, parent: str) -> None:
        """Start logging in, with private files below `parent`. The first `call` reports failure."""
        self.host = host
        self.directory = directory = tempfile.mkdtemp(dir=parent)
        self._program = shutil.which("ssh") or ""
        if not self._program:
            raise MachineError("ssh not found; install the OpenSSH client")
        self._control_path = f"{directory}/control"
        self._log = Path(directory, "log")
        source = _pack_agent()
        command = [self._program, "-T", "-F", config, "-S", self._control_path]
        command += [f"-o{option}" for option in OPTIONS]
        command += ["--", host, _shell(START_AGENT, LOAD_AGENT.format(size=len(source)))]
        self._channel = Channel()
        stdin, stdout = self._channel.child_fds
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=log)
        self._channel.close_child_fds()
        self._channel.send(source)

    def call(self, method: str, **arguments: object) -> Any:  # noqa: ANN401  # decoded JSON
        """Call a method of the agent and return its result. This method is thread-safe.

        Raises:
            LaunchError: The method failed, or the connection is closed.
        """
        with suppress(EOFError):
            return self._channel.call(method, **arguments)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(1)  # ssh prints the reason just before it exits
        problem = "lost the connection to" if self._channel.has_responded else "cannot use"
        reason = self._log.read_text("utf-8", "replace").strip()[-2000:] or "ssh exited"
        raise MachineError(f"{problem} machine {self.host}: {reason}")

    def extract(self, archive: IO[bytes], directory: str) -> None:
        """Extract a tar archive in the guest."""
        command = _shell('exec $sudo tar -xpo -f - -C "$1"', directory)
        if error := self._run("--", self.host, command, stdin=archive):
            raise MachineError(f"cannot copy the project to machine {self.host}: {error}")

    def control(
        self, operation: Literal["forward", "cancel"], forwarding: str, option: str = "-L"
    ) -> str:
        """Add or remove a forwarding for `ssh -L` or `-R`; return an error message or ""."""
        return self._run("-O", operation, option, forwarding, "--", self.host)

    def _share(self, *arguments: str) -> list[str]:
        # Without ProxyCommand, ssh would open a new connection if the shared one is closed.
        options = "-F/dev/null", "-oProxyCommand=false", "-S", self._control_path
        return [self._program, *options, *arguments]

    def _run(self, *arguments: str, stdin: IO[bytes] | int = subprocess.DEVNULL) -> str:
        result = subprocess.run(
            self._share(*arguments),
            stdin=stdin,
            capture_output=True,
            check=False,
        )
        if result.returncode == 0:
            return ""
        return result.stderr.decode("utf-8", "replace").strip() or "ssh failed"

    @contextmanager
    def limit(self, timeout: float | None) -> Iterator[None]:
        """Cut the connection if a block takes too long. A machine that is reset sends nothing."""
        timer = Timer(timeout or 0, self.cut)
        if timeout is not None:
            timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def cut(self) -> None:
        """End the connection without waiting for the agent."""
        self._process.kill()

    def hang_up(self) -> None:
        """Make the agent clean up and exit, or abandon the login."""
        self._channel.hang_up()
        if not self._channel.has_responded:
            self._process.kill()

    def close(self) -> None:
        """Wait for the agent to clean up, and disconnect."""
        try:
            self.hang_up()
            self._channel.close()
        finally:
            self._process.kill()  # ssh would wait for connections that tests left open
            self._process.wait()
