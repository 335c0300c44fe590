"""Network namespaces that simulate hosts, so that tests never use the real network."""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
import sys
from pathlib import Path

from tests.support.hosts.jails import BUSYBOX
from tests.support.masters import DEADLINE, kill_all, need
from tests.support.polling import attempts


class Host:
    """An isolated network namespace with loopback and the links created by `setup`."""

    spaces: tuple[str, ...] = ("--net",)  # for unshare(1)

    def __init__(self, setup: str = "true"):
        need(os.path.exists(BUSYBOX), "busybox-static")
        script = f'ip() {{ {BUSYBOX} ip "$@"; }}; ip link set lo up; {setup}; echo made; read x'
        self._process = subprocess.Popen(
            ["unshare", *self.spaces, BUSYBOX, "sh", "-ec", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.pid = self._process.pid
        ready, _, _ = select.select([self._process.stdout], [], [], DEADLINE)
        answer = os.read(self._process.stdout.fileno(), 100) if ready else b""
        if answer != b"made\n":
            self.close()
            raise AssertionError("cannot set up the network namespace")

    @property
    def path(self) -> str:
        return f"/proc/{self.pid}/ns/net"

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command prefix that runs a program in this namespace."""
        return ("nsenter", f"--net={self.path}")

    def run(self, *argv: str) -> str:
        """Run a program in this network and return its output."""
        command = [*self.prefix, *argv]
        return subprocess.run(
            command, check=True, timeout=DEADLINE, stdout=subprocess.PIPE, text=True
        ).stdout

    def busybox(self, *argv: str) -> str:
        return self.run(BUSYBOX, *argv)

    def netlink(self, script: str) -> str:
        """Run a Python script in this namespace, with `ip` bound to a pyroute2 IPRoute."""
        return self.run(
            sys.executable, "-c", f"from pyroute2 import IPRoute\nip = IPRoute()\n{script}"
        )

    def links(self) -> set[str]:
        return links_of(self.pid)

    def wait_links(self, wanted: set[str]) -> None:
        """Poll until the namespace has exactly these links."""
        for _ in attempts(lambda: f"expected links {wanted}, got {self.links()}"):
            if self.links() == wanted:
                return

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(5)
        if self._process.poll() is None:
            kill_all([self.pid])
        self._process.wait()
        self._process.stdout.close()


def links_of(pid: int) -> set[str]:
    """Return the link names in a process's network namespace."""
    _, _, *lines = Path(f"/proc/{pid}/net/dev").read_text().splitlines()
    return {line.partition(":")[0].strip() for line in lines}
