"""Probes and health checks

The figures cover a master with 100 daemons and all its auxiliary processes. Memory is their PSS if
no other process shared a page with them. The health checks request a page from a loopback server
once per second.
"""

from __future__ import annotations

import argparse
import mmap
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.bench.workload import Table

TIMERS = 10
TIMEOUT = 120.0
SAMPLE_INTERVAL = 300  # seconds; a short run is sampled at its start, middle and end
RESIDENT_FILE_PAGE = 1 << 63 | 1 << 61  # see proc_pid_pagemap(5)
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 3\r\n\r\nok\n"
LOG_MODES = {
    "default": "",
    "ring": "log = ring",
    "file": "log = %d{name}.log",
    "shared file": "log = %dall.log",
    "rotated file": "log = %d{name}.log\nlog_maxsize = 1M",
    "two files": "log = %d{name}.log\nlog_stderr = %d{name}.err",
}

PROGRAM = Path(sys.executable).with_name("lowsuper")

Figures = Iterator[tuple[str, float]]  # row, value


class Setup(NamedTuple):
    daemons: int
    seconds: float


class HttpServer:
    """Answers and counts HTTP requests in a thread."""

    def __init__(self, stack: ExitStack):
        self._socket = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}/"
        self.requests = 0
        thread = threading.Thread(target=self._serve)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self._socket.shutdown, socket.SHUT_RDWR)

    def _serve(self) -> None:
        with suppress(OSError):  # accept(2) fails after the shutdown
            while True:
                with self._socket.accept()[0] as connection, suppress(ConnectionError):
                    connection.recv(4096)
                    connection.sendall(RESPONSE)
                    self.requests += 1


def process_tree(pid: int) -> Iterator[tuple[int, str]]:
    """Yield the pid and name of a process and its descendants."""
    with suppress(FileNotFoundError, ProcessLookupError):
        yield pid, Path(f"/proc/{pid}/comm").read_text().strip()
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            yield from process_tree(int(child))


def own_processes(master: int) -> list[int]:
    return [pid for pid, name in process_tree(master) if name not in ("sh", "sleep", "echo")]


def file_pages(pid: int) -> Iterator[tuple[str, str, int]]:
    """Yield the device, inode and index of each resident page of a file or of shared memory."""
    with Path(f"/proc/{pid}/pagemap").open("rb") as pagemap:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            span, _, offset, device, inode, *_ = line.split()
            start, end, first = (int(x, 16) // mmap.PAGESIZE for x in (*span.split("-"), offset))
            if inode != "0":
                entries = os.pread(pagemap.fileno(), 8 * (end - start), 8 * start)
                for index, entry in enumerate(memoryview(entries).cast("Q"), first):
                    if entry & RESIDENT_FILE_PAGE == RESIDENT_FILE_PAGE:
                        yield device, inode, index


def memory(master: int) -> int:
    """Return the anonymous memory in kB, plus each resident file page counted once."""
    anonymous, pages = 0, set()
    for pid in own_processes(master):
        with suppress(FileNotFoundError, ProcessLookupError):
            rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
            anonymous += int(rollup.partition("Pss_Anon:")[2].split()[0])
            pages.update(file_pages(pid))
    return anonymous + len(pages) * mmap.PAGESIZE // 1024


def settled_memory(master: int) -> int:
    """Return the lowest of three samples: until its exec, a child would count the master again."""
    samples = []
    for _ in range(3):
        time.sleep(0.1)
        samples.append(memory(master))
    return min(samples)


def cpu_time(master: int) -> float:
    """Return the CPU seconds, including those of finished threads; see clock_getcpuclockid(3)."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in own_processes(master))


def wait_until_started(master: int) -> None:
    """Wait until the master is asleep and has stopped creating auxiliary processes."""
    previous, status = [], Path(f"/proc/{master}/status")
    while (current := own_processes(master)) != previous or "(sleeping)" not in status.read_text():
        if "(zombie)" in status.read_text():
            raise RuntimeError("the master exited")
        previous = current
        time.sleep(0.5)


@contextmanager
def run_master(daemons: int, keys: str, extra: str = "") -> Iterator[int]:
    """Yield the pid of a master once its daemons, which all have these keys, are running."""
    section = f"[daemon:{{name}}]\ncommand = echo starting; exec sleep infinity\n{keys}\n"
    with tempfile.TemporaryDirectory(prefix="lowsuper-figure-") as directory:
        config = Path(directory, "footprint.ini")
        sections = "".join(section.format(name=f"d{n}") for n in range(daemons))
        config.write_text(f"[lowsuper]\nedition = 1\n{sections}{extra}")
        with subprocess.Popen(
            [PROGRAM, config],
            cwd=directory,
            env={**os.environ, "LOWSUPER_RUNTIME_DIR": directory},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        ) as master:
            try:
                deadline = time.monotonic() + TIMEOUT
                while sum(name == "sleep" for _, name in process_tree(master.pid)) < daemons:
                    if master.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError("the master did not start its daemons")
                    time.sleep(0.2)
                yield master.pid
                if master.poll() is not None:
                    raise RuntimeError("the master exited during the measurement")
            finally:
                master.terminate()


def start_checks(
    stack: ExitStack, daemons: int, keys: str = "", extra: str = ""
) -> tuple[int, HttpServer]:
    """Start a master that checks each daemon once per second, and wait for three rounds."""
    server = HttpServer(stack)
    keys += f"\nhealth = {server.url}\nhealth_every = 1s"
    master = stack.enter_context(run_master(daemons, keys, extra))
    deadline = time.monotonic() + TIMEOUT
    while server.requests < 3 * daemons:
        if time.monotonic() > deadline:
            raise RuntimeError("the master does not check its daemons")
        time.sleep(0.2)
    return master, server


def measure_waiting(setup: Setup) -> Figures:
    for mode, keys in LOG_MODES.items():
        with run_master(setup.daemons, f"ready = log:^listening\n{keys}") as master:
            wait_until_started(master)
            yield f"Waiting for a log line ({mode}), kB", memory(master)


def measure_steady(setup: Setup) -> Figures:
    timers = "".join(
        f"[daemon:t{n}]\ncommand = echo done\nevery = 2s\nlog = %dt{n}.log\n" for n in range(TIMERS)
    )
    with ExitStack() as stack:
        master, _ = start_checks(stack, setup.daemons, LOG_MODES["rotated file"], timers)
        began = time.monotonic()
        samples = max(2, round(setup.seconds / SAMPLE_INTERVAL))
        for sample in range(samples + 1):
            elapsed = setup.seconds * sample / samples
            time.sleep(max(0, began + elapsed - time.monotonic()))
            yield f"Checks, logs and timers after {elapsed:g} s, kB", settled_memory(master)


def measure_probe(setup: Setup) -> Figures:
    with ExitStack() as stack:
        master, server = start_checks(stack, setup.daemons)
        used, requests = cpu_time(master), server.requests
        time.sleep(setup.seconds)
        each = (cpu_time(master) - used) / (server.requests - requests)
        yield "CPU time for one HTTP check, microseconds", each * 1e6


WORKLOADS = {"waiting": measure_waiting, "steady": measure_steady, "probe": measure_probe}


def measure(quick: bool) -> Iterator[Table]:
    setup = Setup(2, 1.5) if quick else Setup(100, 10)
    rows: dict[str, dict[str, float]] = {}
    for workload in WORKLOADS.values():
        for row, value in workload(setup):
            rows[row] = {"lowsuper": value}
        yield Table("Measurement", rows, subject="lowsuper")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("--daemons", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=30, help="duration of steady and probe")
    options = parser.parse_args()
    setup = Setup(options.daemons, options.seconds)
    for row, value in WORKLOADS[options.workload](setup):
        sys.stdout.write(f"{row}: {value:,.0f}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
