"""Benchmark lowsuper against the other installed supervisors.

    .venv/bin/python tests/bench/run.py [--daemons 1000] [--rounds 3] [PEER]...

Requires root, gcc and x86-64. The daemons report their own start times (daemon.c), and the
supervisors run in rotation. Prints the medians and the ratios of lowsuper's results to the others'.
Timings are comparable only within one run on an idle host.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import os
import select
import signal
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from peers import PEERS, Peer

REPORT = struct.Struct("qqq")
TIMEOUT = 60.0
STABLE = 6.0  # uptime in seconds after which no supervisor delays a restart
FEW = 10  # number of daemons killed one at a time
KILL_INTERVAL = 0.1  # seconds between kills
PR_SET_CHILD_SUBREAPER = 36

ROWS = {
    "restart": "from a first death to the next start, ms",
    "again": "from a later death to the next start, ms",
    "start": "start of {count} daemons, ms",
    "work": "processor time for that, ms",
    "crash": "restart of {count} that die at once, ms",
    "stop": "stop of {count} daemons, ms",
    "memory": "memory with {count} daemons, kB",
    "cold": "start of the supervisor and one daemon, ms",
}


class SupervisorRun:
    """One run of a supervisor. All its processes are descendants of this process."""

    def __init__(self, peer: Peer, daemon: Path, place: Path, count: int):
        self._peer, self.pids = peer, []
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(place / "s"))
        self._socket.settimeout(TIMEOUT)
        (place / "c").mkdir()
        commands = [f"{daemon} {place}/s,{number}" for number in range(count)]
        argv = peer.configure(place / "c", commands)
        self.began = time.monotonic()
        self.process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={**os.environ, "LOWSUPER_RUNTIME_DIR": str(place)},
            start_new_session=True,
        )

    def wait_for(self, count: int) -> float:
        """Wait for `count` daemons to report and return the latest start time."""
        last = 0.0
        for _ in range(count):
            seconds, nanoseconds, pid = REPORT.unpack(self._socket.recv(REPORT.size))
            last = max(last, seconds + nanoseconds / 1e9)
            self.pids.append(pid)
        return last

    def kill(self, count: int) -> float:
        """Kill the oldest daemons and return the seconds until all have restarted."""
        victims, self.pids = self.pids[:count], self.pids[count:]
        began = time.monotonic()
        for pid in victims:
            os.kill(pid, signal.SIGKILL)
        return self.wait_for(count) - began

    def own(self) -> list[int]:
        """Return the pids of the supervisor's own processes."""
        found, ahead = [], [self.process.pid]
        while ahead:
            pid = ahead.pop()
            found.append(pid)
            ahead += set(children_of(pid)).difference(self.pids)
        return found

    def stop(self) -> float:
        """Stop the supervisor and return the seconds until all processes have exited."""
        began = time.monotonic()
        self.process.send_signal(self._peer.stop_signal)
        if self.process.wait(TIMEOUT) and self._peer is PEERS["lowsuper"]:
            raise AssertionError(f"lowsuper exited with {self.process.returncode}")
        while left := children_of(os.getpid()):  # orphans are reparented to this process
            wait_end(left[0])
        return time.monotonic() - began

    def close(self) -> None:
        """Kill all remaining processes."""
        self._socket.close()
        while left := children_of(os.getpid()):
            for pid in left:
                os.kill(pid, signal.SIGKILL)
                wait_end(pid)
        self.process.poll()


def children_of(pid: int) -> list[int]:
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


def wait_end(pid: int) -> None:
    pidfd = os.pidfd_open(pid)
    try:
        select.select([pidfd], [], [], TIMEOUT)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)
    finally:
        os.close(pidfd)


def processor_time(pids: list[int]) -> float:
    """Return the total CPU seconds of the processes; see clock_getcpuclockid(3)."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


def memory(pids: list[int]) -> int:
    """Return the total proportional set size (PSS) of the processes in kB."""
    rollups = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
    return sum(int(text.partition("\nPss:")[2].split()[0]) for text in rollups)


def measure_one(begin: Callable[[int], SupervisorRun]) -> Iterator[tuple[str, float]]:
    """Measure a cold start with one daemon."""
    supervisor = begin(1)
    yield "cold", (supervisor.wait_for(1) - supervisor.began) * 1000


def measure_few(begin: Callable[[int], SupervisorRun]) -> Iterator[tuple[str, float]]:
    """Measure restart latency by killing each of a few daemons twice."""
    supervisor = begin(FEW)
    supervisor.wait_for(FEW)
    for row in ("restart", "again"):
        time.sleep(STABLE)
        for _ in range(FEW):
            time.sleep(KILL_INTERVAL)
            yield row, supervisor.kill(1) * 1000


def measure_many(begin: Callable[[int], SupervisorRun], count: int) -> Iterator[tuple[str, float]]:
    """Measure start, resource use, mass restart and shutdown with many daemons."""
    supervisor = begin(count)
    yield "start", (supervisor.wait_for(count) - supervisor.began) * 1000
    time.sleep(STABLE)
    own = supervisor.own()
    yield "work", processor_time(own) * 1000
    yield "memory", memory(own)
    yield "crash", supervisor.kill(count) * 1000
    time.sleep(STABLE)
    yield "stop", supervisor.stop() * 1000


def measure(peer: Peer, daemon: Path, count: int) -> Iterator[tuple[str, float]]:
    for scenario in (measure_one, measure_few, lambda begin: measure_many(begin, count)):
        # Use tmpfs, as s6 recommends.
        with tempfile.TemporaryDirectory(dir="/dev/shm") as name, contextlib.ExitStack() as stack:

            def begin(wanted: int, place: Path = Path(name), stack=stack) -> SupervisorRun:
                supervisor = SupervisorRun(peer, daemon, place, wanted)
                stack.callback(supervisor.close)
                return supervisor

            try:
                yield from scenario(begin)
            except (TimeoutError, subprocess.TimeoutExpired):
                sys.stderr.write(f"gave up after {TIMEOUT:.0f} s\n")


def format_number(value: float | None) -> str:
    if value is None:
        return "(none)"
    return f"{value:,.0f}" if value >= 100 else f"{value:.2g}"


def write_table(title: str, names: list[str], rows: dict[str, list[str]]) -> None:
    """Print a reStructuredText table."""
    first = max(map(len, (title, *rows)))
    widths = [max(map(len, column)) for column in zip(names, *rows.values(), strict=True)]
    rule = " ".join("=" * width for width in (first, *widths))
    lines = [
        " ".join((head.ljust(first), *map(str.ljust, cells, widths))).rstrip()
        for head, cells in {title: names, **rows}.items()
    ]
    sys.stdout.write("\n".join(("", rule, lines[0], rule, *lines[1:], rule, "")))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("peers", nargs="*", default=list(PEERS), help=", ".join(PEERS))
    parser.add_argument("--daemons", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    names = [name for name in PEERS if name in options.peers and PEERS[name].find()]
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    found: dict[str, dict[str, list[float]]] = {name: {} for name in names}
    with tempfile.TemporaryDirectory() as place:
        daemon = Path(place) / "daemon"
        flags = ("-O2", "-static", "-nostdlib", "-ffreestanding", "-fno-stack-protector")
        source = Path(__file__).with_name("daemon.c")
        subprocess.run(["gcc", *flags, "-o", daemon, source], check=True)
        for _ in range(options.rounds):
            for name in names:
                for row, value in measure(PEERS[name], daemon, options.daemons):
                    found[name].setdefault(row, []).append(value)
    medians = {
        name: {row: statistics.median(values) for row, values in rows.items()}
        for name, rows in found.items()
    }
    rows = {row: text.format(count=f"{options.daemons:,}") for row, text in ROWS.items()}
    values = {
        text: [format_number(medians[name].get(row)) for name in names]
        for row, text in rows.items()
    }
    write_table("medians", names, values)
    own, others = medians.get("lowsuper", {}), [name for name in names if name != "lowsuper"]
    if own and others:
        ratios = {
            text.rpartition(",")[0]: [
                format_number(own[row] / medians[name][row] if row in medians[name] else None)
                for name in others
            ]
            for row, text in rows.items()
            if row in own
        }
        write_table("lowsuper divided by", others, ratios)


if __name__ == "__main__":
    main()
