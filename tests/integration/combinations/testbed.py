"""The master of a scenario and its environment.

This code runs in private pid, mount and network namespaces. Every process that it can see belongs
to the scenario, every port is free, and the kernel releases everything when the scenario exits.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import json
import os
import select
import shutil
import socket
import struct
import subprocess
import tarfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

from tests.integration.combinations.subject import Subject
from tests.support.hosts.images import write_archive

TIMEOUT = 45.0
"""The limit for anything that must happen. It is only reached if there is a violation."""

LEGION = {
    "legion": "cluster 127.0.0.1:7000 90 aes-256-gcm:4b1d7c0e9a52f36877c1d0aa93e5b246",
    "legion-node": "cluster 127.0.0.1:7001",
    "legion-freq": "1",
    "legion-tolerance": "12",
}
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1


class ViolationError(Exception):
    def __init__(self, invariant: int | str, text: str):
        super().__init__(f"invariant {invariant}: {text}")


class Request:
    """A request on a separate connection to the control socket."""

    def __init__(self, path: Path, message: dict):
        self.response: dict | None = None
        self._data = b""
        self._socket = socket.socket(socket.AF_UNIX)
        try:
            self._socket.connect(str(path))
            self._socket.sendall(json.dumps(message).encode() + b"\n")
        except OSError:
            self._finish()

    def _finish(self) -> None:
        self._socket.close()
        is_complete = self._data.endswith(b"\n")
        self.response = json.loads(self._data) if is_complete else {"ok": False, "error": "closed"}

    def poll(self, timeout: float = 0) -> dict | None:
        while self.response is None and select.select([self._socket], [], [], timeout)[0]:
            data = b""
            with contextlib.suppress(ConnectionError):
                data = self._socket.recv(1 << 16)
            self._data += data
            if not data or data.endswith(b"\n"):
                self._finish()
        return self.response


class Reader(threading.Thread):
    """Collects the output from a pipe or terminal while `enabled` is set."""

    def __init__(self, fd: int):
        super().__init__(daemon=True)
        self.fd, self.data, self.enabled = fd, bytearray(), threading.Event()
        self.enabled.set()
        self.start()

    def run(self) -> None:
        with contextlib.suppress(OSError):
            while self.enabled.wait() and (data := os.read(self.fd, 1 << 16)):
                self.data += data
                time.sleep(0.02)


def mount_tmpfs(path: Path, size: str) -> None:
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-ttmpfs", f"-osize={size},mode=755", "none", path], check=True)


def list_processes() -> dict[int, tuple[str, str]]:
    """Return the name and state of every process except init and this one."""
    found = {}
    for pid in {int(name) for name in os.listdir("/proc") if name.isdigit()} - {1, os.getpid()}:
        with contextlib.suppress(OSError):
            name, _, rest = Path(f"/proc/{pid}/stat").read_text().partition("(")[2].rpartition(") ")
            if rest[:1] not in "ZX":
                found[pid] = (name, rest[0])
    return found


def create_files(base: Path) -> None:
    """Create the files and directories that the features refer to."""
    for name in ("logs", "sockets", "touched", "work", "cwd", "secrets", "run"):
        (base / name).mkdir(exist_ok=True)
    for name in ("proc", "usr", base.relative_to("/")):
        (base / "root" / name).mkdir(parents=True)
    for name in ("bin", "lib", "lib64"):
        (base / "root" / name).symlink_to(f"usr/{name}")
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        archive.add(base / "root", ".")
        for path in ("/etc/passwd", "/etc/group"):
            archive.add(path)
    write_archive(base / "image.tar", layer.getvalue(), {})
    (base / "netns").touch()
    for name in ("env", "key"):
        (base / "secrets" / name).touch(0o600)
        (base / "secrets" / name).write_text("SECRET=1\n")


def render(options: dict[str, str], subjects: list[Subject]) -> str:
    """Return a configuration."""
    if any(subject.has("legion") for subject in subjects):
        options = LEGION | options
    lines = "".join(f"{key} = {value}\n" for key, value in options.items())
    return "\n".join([f"[uwsgi]\n{lines}", *(subject.section() for subject in subjects)])


class Testbed:
    def __init__(self, base: Path, program: str, subjects: list[Subject], options: dict[str, str]):
        self.base, self.program, self.subjects = base, program, subjects
        self.options = {"log-format": "json", "state-dir": f"{base}/state"}
        self.options |= {key: value.format(base=base) for key, value in options.items()}
        if any("image" in subject.keys for subject in subjects):
            self.options["image-dir"] = f"{base}/images"
        self.config, self.socket = base / "test.ini", base / "run/test.sock"
        self.master: subprocess.Popen | None = None
        self.phase = ""
        self.is_lord = False
        self.invariant = 5  # the one that an unexpected exit or stop would violate now
        self.check: Callable[[], None] = lambda: None
        self.repairs: list[Callable[[], object]] = []  # until they are made, starts may fail
        self.history: list[str] = []
        reader, self.output_fd = os.pipe()
        self.reader = Reader(reader)

    def prepare(self, executable: str) -> None:
        os.umask(0o022)
        with socket.socket() as handle:
            fcntl.ioctl(handle, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
        for name, size in (("", "128m"), ("logs", "8m"), ("disk", "1m")):
            mount_tmpfs(self.base / name, size)
        create_files(self.base)
        subprocess.run(["mount", "--bind", "/proc/self/ns/net", self.base / "netns"], check=True)
        shutil.copy(executable, self.base / "subject")
        for subject in self.subjects:
            subject.home.mkdir()
            subject.home.chmod(0o777)
            (self.base / "touched" / subject.name).touch()
            if subject.has("tty"):
                controller, terminal = os.openpty()
                subject.tty = os.ttyname(terminal)
                Reader(controller)
        threading.Thread(target=self._send_requests, daemon=True).start()

    def _send_requests(self) -> None:
        while True:
            time.sleep(0.3)
            for subject in self.subjects:
                if subject.has_clients:
                    subject.send_request()

    def log(self, *words: object) -> None:
        self.history.append(" ".join(map(str, (f"{time.monotonic():.3f}", *words))))

    def describe(self) -> list[str]:
        """Return a timeline and the remaining processes, for the analysis of a violation."""
        timeline, other = list(self.history), []
        for line in self.reader.data.decode(errors="replace").splitlines():
            try:
                timeline.append("{monotonic:.3f}     master: {message}".format(**json.loads(line)))
            except ValueError, TypeError, KeyError:
                if not line.endswith(("xyz>", "accepting connections")):
                    other.append(line)
        for run in (run for subject in self.subjects for run in subject.runs[-30:]):
            timeline += [
                f"{at:.3f}   {run}: {key} {run.values[key]}" for key, at in run.times.items()
            ]
        timeline.sort(key=lambda line: float(line.split()[0]))
        return [*timeline, *other, str(list_processes()), ""]

    def write_config(self) -> None:
        self.config.write_text(render(self.options, self.subjects))

    def install(self, program: str) -> None:
        (self.base / "lowsuper").unlink(missing_ok=True)
        (self.base / "lowsuper").symlink_to(program)

    def repair(self) -> None:
        while self.repairs:
            self.repairs.pop()()

    def start_master(self) -> None:
        self.write_config()
        self.phase = ""
        self.master = subprocess.Popen(
            [self.base / "lowsuper", self.config],
            cwd=self.base / "cwd",
            env={"PATH": os.environ["PATH"], "LOWSUPER_RUNTIME_DIR": str(self.socket.parent)},
            stdin=subprocess.DEVNULL,
            stdout=self.output_fd,
            stderr=self.output_fd,
            start_new_session=True,
        )
        self.wait(lambda: self.phase, 5, "the master does not respond after its start")
        if any(subject.has("legion") for subject in self.subjects):
            self.wait(lambda: self.is_lord, 5, "the only node of a legion is not elected")

    def send(self, verb: str, *subjects: Subject, **fields: object) -> Request:
        if subjects:
            fields["names"] = [subject.name for subject in subjects]
        self.log("request", verb, fields)
        return Request(self.socket, {"do": verb, **fields})

    def response(self, request: Request, verb: str) -> dict:
        self.wait(lambda: request.poll(0.05), 5, f"no response to {verb}")
        self.log("response", verb, str(request.response)[:300])
        return request.response

    def call(self, verb: str, *subjects: Subject, **fields: object) -> dict:
        """Send a request that must succeed."""
        response = self.response(self.send(verb, *subjects, **fields), verb)
        if not response["ok"]:
            raise ViolationError(5, f"{verb} failed: {response}")
        return response

    def observe(self) -> None:
        """Read the status, then the records, and check them. The records are never the older."""
        reports = self._read_status() if self.master else {}
        for subject in self.subjects:
            before, subject.status = subject.state, reports.get(subject.name, {})
            if subject.state != before:
                self.log(" ", subject.name, subject.state, subject.status.get("words", ""))
            subject.refresh()
        self.check()

    def _read_status(self) -> dict[str, dict]:
        response = Request(self.socket, {"do": "status"}).poll(TIMEOUT)
        if response is None:
            raise ViolationError(5, "no response to status")
        if not response["ok"]:  # the master may be exiting
            with contextlib.suppress(subprocess.TimeoutExpired):
                status = self.master.wait(1 if self.phase else 0)
                raise ViolationError(self.invariant, f"the master exited with status {status}")
            return {}
        self.phase = response["instance"]["phase"]
        self.is_lord = any(each["state"] == "lord" for each in response.get("legions", ()))
        return {report["name"]: report for report in response["daemons"]}

    def watch(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Observe for some time, or until a condition holds. Return whether it holds."""
        deadline = time.monotonic() + seconds
        while True:
            is_last = time.monotonic() > deadline
            self.observe()
            if until():
                return True
            if is_last:
                return False
            time.sleep(0.25)

    def wait(self, condition: Callable[[], object], invariant: int, failure: str) -> None:
        if not condition() and not self.watch(TIMEOUT, condition):
            raise ViolationError(invariant, failure)

    def wait_all(self, items: list, condition: Callable, invariant: int, failure: str) -> None:
        """Wait until the condition has held once for each daemon or run."""
        pending = list(items)

        def is_done() -> bool:
            pending[:] = [item for item in pending if not condition(item)]
            return not pending

        if not self.watch(TIMEOUT, is_done):
            raise ViolationError(invariant, f"{pending[0]}: {failure}")
