"""One daemon of a scenario: its configuration, control files and records. See subject.c."""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import struct
from collections.abc import Iterable
from pathlib import Path

from tests.integration.combinations.features import JOBS, keys_of, writes_pidfile

SWITCHES = ("crash", "quit", "hold-ready", "hold-exit")
_FLOCK = struct.Struct("hhqqi4x")


class Run:
    """One process of a daemon, according to its own records."""

    def __init__(self, path: Path):
        self.path = path
        self.number = int(path.suffix[1:])
        self.pid = 0  # 0 after it has exited
        self.times: dict[str, float] = {}  # of the last event of each kind
        self.values: dict[str, int] = {}
        self.requests: list[float] = []
        self.may_stop = False  # an operation has given the master a reason to stop it
        self.lines_in_transit: set[int] = set()  # when the process that copies them was killed
        self._offset = 0

    def __str__(self) -> str:
        return f"{self.path.parent.name} run {self.number}"

    def refresh(self) -> None:
        if self.times and not self.pid:
            return
        with self.path.open("rb") as file:
            if not os.fstat(file.fileno()).st_size:
                return  # not locked yet
            query = _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)
            self.pid = _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, query))[-1]
            file.seek(self._offset)
            for line in file.read().decode().split("\n")[:-1]:
                self._offset += len(line) + 1
                time, event, value = line.split()
                self.times[event], self.values[event] = float(time), int(value)
                if event == "served":
                    self.requests.append(float(time))

    @property
    def is_broken(self) -> bool:
        return bool(self.values["start"])

    @property
    def is_active(self) -> bool:
        return bool(self.pid) and not self.times.keys() & {"signal", "exit"}

    @property
    def was_stopped(self) -> bool:
        return "signal" in self.times or not (self.pid or "exit" in self.times)

    def send(self, number: int) -> None:
        if self.pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


class Subject:
    """A daemon under test."""

    def __init__(self, base: Path, name: str, features: Iterable[str], port: int):
        self.base, self.name, self.features, self.port = base, name, set(features), port
        if self.has("replicas"):
            self.name += "-1"
        self.home = base / self.name
        self.keys = keys_of(self.features)
        self.tty = "/dev/tty"
        self.revision = 0
        self.dependencies: list[Subject] = []
        self.status: dict = {}  # the master's last report
        self.has_clients = False
        self.may_be_down = "manual" in self.features  # it may need `start` to run again
        self.may_lose_output = False
        self._runs: list[Run] = []

    def __str__(self) -> str:
        return f"{self.name} ({self.state})"

    def has(self, *features: str) -> bool:
        return not self.features.isdisjoint(features)

    def create_dependencies(self) -> list[Subject]:
        for suffix, feature in (("service", "ready-file"), ("job", "oneshot")):
            if f"{{name}}-{suffix}" in self.keys.values():
                name = f"{self.name}-{suffix}"
                self.dependencies.append(Subject(self.base, name, [feature], self.port + 100))
        return self.dependencies

    def section(self) -> str:
        """Return the daemon's part of the configuration."""
        options = {
            "job": self.has(*JOBS),
            "pidfile": writes_pidfile(self.features),
            "fd=9": self.has("ready-fd"),
            "envfile": self.has("envfile"),
            "credential": self.has("credential"),
        }
        words = [f"{self.base}/subject {self.home} port={self.port}", *filter(options.get, options)]
        lines = "".join(f"{key} = {value}\n" for key, value in self.keys.items())
        name = self.name.removesuffix("-1") if "replicas" in self.keys else self.name
        return f"[daemon:{name}]\n" + lines.format(command=" ".join(words), **vars(self))

    def set(self, switch: str) -> None:
        (self.home / switch).touch()

    def clear(self, *switches: str) -> None:
        for switch in switches:
            (self.home / switch).unlink(missing_ok=True)

    def is_set(self, switch: str) -> bool:
        return (self.home / switch).exists()

    def refresh(self) -> None:
        while (path := self.home / f"run.{len(self._runs) + 1}").exists():
            self._runs.append(Run(path))
        for run in self._runs:
            run.refresh()

    @property
    def state(self) -> str:
        return self.status.get("state", "")

    @property
    def runs(self) -> list[Run]:
        return [run for run in self._runs if "start" in run.times]

    @property
    def active(self) -> list[Run]:
        return [run for run in self._runs if run.is_active]

    @property
    def serving(self) -> list[Run]:
        return [run for run in self.active if "ready" in run.times]

    def send_request(self) -> None:
        """Send a request to the `listen` socket. The daemon records that it has served it."""
        family, address = socket.AF_INET, ("127.0.0.1", self.port)
        if self.has("listen-unix"):
            family, address = socket.AF_UNIX, f"{self.base}/sockets/{self.name}"
        with socket.socket(family) as client, contextlib.suppress(OSError):
            client.settimeout(0.1)
            client.connect(address)
            client.sendall(b"GET /client HTTP/1.0\r\n\r\n")
