"""Simulate a booting host with namespaces, with the test acting as lowsuper-init."""

from __future__ import annotations

import itertools
import json
import os
import select
import socket
import subprocess
import sys
import time
from pathlib import Path

from lowsuper.core.spec.machine import POWEROFF
from lowsuper.init.channel import MESSAGE, SHUTDOWN, VARIABLE
from tests.support.hosts.reboot import WITHOUT_REBOOT
from tests.support.masters import DEADLINE, RUNTIME, Master

BARE = Path(__file__).parents[2] / "daemons/bare_machine.py"
_NUMBERS = itertools.count()


def unique_instance_name() -> str:
    """Return a unique instance name, since simulated hosts share the real cgroup tree."""
    return f"machine-{os.getpid()}-{next(_NUMBERS)}"


class Machine(Master):
    """A master started by `lowsuper boot`, and the init side of its channel."""

    def __init__(self, files: Path, *arguments: str, env: dict[str, str] | None = None):
        """Boot the simulated host.

        Args:
            files: Directory whose subdirectories appear in the host's root.
            *arguments: Arguments for `boot`.
            env: Additional environment variables.
        """
        self.channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        prefix = (*WITHOUT_REBOOT, sys.executable, str(BARE), str(files))
        super().__init__(
            "boot",
            *arguments,
            cwd=files,
            prefix=prefix,
            env={
                VARIABLE: str(theirs.fileno()),
                "UWSGI_INSTANCE": unique_instance_name(),
                **(env or {}),
            },
            pass_fds=(theirs.fileno(),),
        )
        theirs.close()

    def send(self, op: int, value: int = 0, extra: int = 0) -> None:
        """Send a message to the master as lowsuper-init."""
        self.channel.send(MESSAGE.pack(op, value, extra))

    def receive(self, op: int, timeout: float = DEADLINE) -> tuple[int, int]:
        """Return `value` and `extra` of the next `op` message, skipping other messages."""
        deadline = time.monotonic() + timeout
        while True:
            ready, _, _ = select.select(
                [self.channel], [], [], max(0.0, deadline - time.monotonic())
            )
            packet = self.channel.recv(MESSAGE.size) if ready else b""
            if not packet:
                self.drain()
                raise AssertionError(f"the master did not send message {op}:\n{self.text}")
            found, value, extra = MESSAGE.unpack(packet)
            if found == op:
                return value, extra

    def end(self) -> None:
        """Shut down gracefully if still running, then release resources."""
        try:
            if self._process.poll() is None:
                self.send(SHUTDOWN, POWEROFF, 10_000)
                self.wait()
        finally:
            self.close()

    def close(self) -> None:
        """Kill the simulated host if it is still running."""
        super().close()
        self.channel.close()

    @property
    def first(self) -> int:
        """The real PID of the simulated host's PID 1."""
        (pid,) = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
        return int(pid)

    def mounts(self) -> dict[str, str]:
        """Return the file system type of each mount point."""
        lines = Path(f"/proc/{self.first}/mountinfo").read_text().splitlines()
        return {line.split()[4]: line.partition(" - ")[2].split()[0] for line in lines}

    def run(self, *argv: str) -> str:
        """Run a program in the simulated host and return its output."""
        command = ("nsenter", f"--target={self.first}", "--all", *argv)
        return subprocess.run(
            command, check=True, timeout=DEADLINE, stdout=subprocess.PIPE, text=True
        ).stdout


class RestartingMachine(Machine):
    """A machine whose master is started again after a failure, as lowsuper-init would do."""

    program = ("sh", "-c", '"$@" || exec "$@"', "sh", *Machine.program)


def ctl(machine, *arguments):
    """Run a subcommand in a machine whose runtime directory is /run/test."""
    return machine.run("env", f"{RUNTIME}=/run/test", *machine.program, *arguments)


def states(machine):
    """Return the state of each daemon and device."""
    response = json.loads(ctl(machine, "status", "--json"))
    return {each["name"]: each["state"] for each in response["daemons"] + response["devices"]}
