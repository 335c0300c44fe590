"""Start, measure and clean up supervisors whose daemons report their own start times."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

REPORT = struct.Struct("qqq")  # see daemon.c
TIMEOUT = 30  # seconds
PR_SET_CHILD_SUBREAPER = 36


class SupervisorRun:
    """One run of a supervisor, which the constructor starts."""

    def __init__(self, directory: Path, reports: socket.socket, argv: list[str]):
        self.directory, self._reports = directory, reports
        self.pids: list[int] = []  # of the daemons, oldest first
        self.started_at = time.monotonic()
        self.process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={**os.environ, "LOWSUPER_RUNTIME_DIR": str(directory / "run")},
            start_new_session=True,
        )

    def wait_for(self, count: int) -> float:
        """Wait for `count` daemons to report and return the latest start time."""
        last = 0.0
        for _ in range(count):
            seconds, nanoseconds, pid = REPORT.unpack(self._reports.recv(REPORT.size))
            last = max(last, seconds + nanoseconds / 1e9)
            self.pids.append(pid)
        return last

    def kill(self, count: int) -> float:
        """Kill the oldest daemons and return the seconds until all have restarted."""
        victims, self.pids = self.pids[:count], self.pids[count:]
        killed_at = time.monotonic()
        for pid in victims:
            os.kill(pid, signal.SIGKILL)
        return self.wait_for(count) - killed_at

    def own_pids(self) -> list[int]:
        """Return the pids of the supervisor's own processes."""
        found, daemons = [self.process.pid], set(self.pids)
        for pid in found:
            found += set(children_of(pid)) - daemons
        return found

    def stop(self, stop_signal: int) -> float:
        """Stop the only running supervisor; return the seconds until all processes have exited."""
        with time_limit(TIMEOUT):
            signalled_at = time.monotonic()
            self.process.send_signal(stop_signal)
            self.process.wait()  # with a timeout, it would poll at intervals of up to 50 ms
            reap_children()
            return time.monotonic() - signalled_at


class Harness:
    """Launches supervisors in temporary directories; see `open_harness`."""

    def __init__(self, directory: Path):
        self._directory, self._daemon = directory, directory / "daemon"
        self._runs: list[tuple[SupervisorRun, socket.socket, int]] = []
        flags = ("-O2", "-static", "-nostdlib", "-ffreestanding", "-fno-stack-protector")
        source = Path(__file__).with_name("daemon.c")
        subprocess.run(["gcc", *flags, "-o", self._daemon, source], check=True)

    def launch(
        self,
        configure: Callable[[Path, list[str]], list[str]],
        count: int,
        stop_signal: int = signal.SIGTERM,
    ) -> SupervisorRun:
        """Start a supervisor with `count` daemons. `configure` is as in `Peer`."""
        directory = Path(tempfile.mkdtemp(dir=self._directory))
        reports = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        reports.bind(str(directory / "reports"))
        reports.settimeout(TIMEOUT)
        (directory / "config").mkdir()
        commands = [f"{self._daemon} {directory}/reports,{number}" for number in range(count)]
        run = SupervisorRun(directory, reports, configure(directory / "config", commands))
        self._runs.append((run, reports, stop_signal))
        return run

    def stop_all(self) -> None:
        """Stop every supervisor and kill the processes that remain."""
        while self._runs:
            run, reports, stop_signal = self._runs.pop()
            reports.close()
            run.process.send_signal(stop_signal)
            with contextlib.suppress(subprocess.TimeoutExpired):
                run.process.wait(TIMEOUT)
        kill_descendants()


@contextlib.contextmanager
def open_harness() -> Iterator[Harness]:
    """Provide a harness. It treats every descendant of this process as its own."""
    become_subreaper()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:  # s6 recommends tmpfs
        harness = Harness(Path(directory))
        try:
            yield harness
        finally:
            harness.stop_all()


@contextlib.contextmanager
def time_limit(seconds: int) -> Iterator[None]:
    """Raise TimeoutError in a block that takes too long. Limits cannot be nested."""

    def expire(*_: object) -> None:
        raise TimeoutError(f"timed out after {seconds} s")

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)


def become_subreaper(*, enabled: bool = True) -> None:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, enabled, 0, 0, 0)


def children_of(pid: int) -> list[int]:
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


def reap_children() -> None:
    """Wait until this process has no children."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()


def kill_descendants() -> None:
    """Kill and reap all descendants of this process, which must be a subreaper."""
    while children := children_of(os.getpid()):
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        for pid in children:
            os.waitpid(pid, 0)


def cpu_time(pids: list[int]) -> float:
    """Return the total CPU seconds of the processes; see clock_getcpuclockid(3)."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


def memory(pids: list[int]) -> int:
    """Return the total proportional set size (PSS) of the processes in kB."""
    rollups = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
    return sum(int(text.partition("\nPss:")[2].split()[0]) for text in rollups)
