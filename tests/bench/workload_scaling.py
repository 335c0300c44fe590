"""Cost of an event with many daemons

The values are the master's CPU time for one event, as the median of 25, or the mean for timer runs.
Waiting daemons are half scheduled jobs and half on-demand daemons. A cycle consists of a
connection, a start and an exit. The deployment is one ``apply`` that gives every daemon a trial.
"""

from __future__ import annotations

import json
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.bench.harness import TIMEOUT, Harness, SupervisorRun, cpu_time, open_harness
from tests.bench.peers import Lowsuper
from tests.bench.workload import Samples, Table

JOBS = 10
SETTLE_TIME = 0.02  # seconds for the master to finish handling an event


def measure(quick: bool) -> Iterator[Table]:
    sizes, events = ((30, 3), 2) if quick else ((3000, 300), 25)
    with open_harness() as harness:
        for title, idle in (("Running daemons", False), ("Waiting daemons", True)):
            rows = measure_events(harness, Lowsuper().program, sizes, events, idle=idle)
            yield Table(title, rows, f"{sizes[0]:,}")
        sizes = (40, 4) if quick else (1000, 100)
        row = {f"{size:,}": measure_deployment(harness, Lowsuper().program, size) for size in sizes}
        yield Table("Deployment", {"``apply``, s": row}, f"{sizes[0]:,}")


def measure_deployment(harness: Harness, program: str, size: int) -> float:
    """Return the master's CPU seconds for a change to every daemon, while the client waits."""

    def configure_trials(directory: Path, commands: list[str]) -> list[str]:
        text = "[lowsuper]\nedition = 2\n[daemon:*]\nmin_uptime = 200ms\nenv = RELEASE=1\n"
        text += "".join(f"[daemon:d{n}]\ncommand = {each}\n" for n, each in enumerate(commands))
        (directory / "bench.ini").write_text(text)
        return [program, str(directory / "bench.ini")]

    run = harness.launch(configure_trials, size)
    run.wait_for(size)
    while not find_control_socket(run):
        time.sleep(SETTLE_TIME)
    options = ["--quiet", "--instance", find_control_socket(run)]
    subprocess.run([program, "start", "--all", *options], check=True, timeout=TIMEOUT)
    path = run.directory / "config" / "bench.ini"
    path.write_text(path.read_text().replace("RELEASE=1", "RELEASE=2"))
    before = cpu_time([run.process.pid])
    with subprocess.Popen([program, "apply", *options]) as apply:
        run.wait_for(size)
    assert apply.returncode == 0
    elapsed = cpu_time([run.process.pid]) - before
    harness.stop_all()
    return elapsed


def measure_events(
    harness: Harness, program: str, sizes: tuple[int, ...], events: int, *, idle: bool
) -> dict[str, dict[str, float]]:
    runs, samples = {}, Samples()
    for size in sizes:
        run = runs[f"{size:,}"] = harness.launch(partial(configure, program, idle=idle), size)
        run.wait_for(1 if idle else size)
        while not find_control_socket(run):
            time.sleep(SETTLE_TIME)
        request(run, do="stop", names=["job*"])
        request(run, do="wait", names=["d0"], **{"for": "running"})
        request(run, do="status")
    operations: dict[str, Callable[[SupervisorRun], object]] = {
        "``status``, ms": partial(request, do="status"),
        "``status NAME``, ms": partial(request, do="status", names=["d0"]),
        "``restart NAME``, ms": restart,
        "On-demand cycle, ms": activate,
    }
    for row, operation in operations.items():
        for column, run in [*runs.items()] * events:
            before = cpu_time([run.process.pid])
            operation(run)
            time.sleep(SETTLE_TIME)
            samples.add(row, column, (cpu_time([run.process.pid]) - before) * 1000)
    for column, run in runs.items():
        samples.add("Timer run, ms", column, measure_timer(run, events) * 1000)
    harness.stop_all()
    return samples.medians()


def configure(program: str, directory: Path, commands: list[str], *, idle: bool) -> list[str]:
    """Write a configuration with the given daemons, the jobs and one on-demand daemon."""
    sections = {}
    for number, command in enumerate(commands):
        on_demand = f"start = on-demand\nlisten = {directory}/{number}.sock"
        trigger = ("at = 0 0 29 2 *", on_demand)[number % 2] if idle and number else ""
        sections[f"d{number}"] = f"{command}\n{trigger}"
    daemon = commands[0].split()[0]
    sections["server"] = f"{commands[0]} once\nstart = on-demand\nlisten = {directory}/server.sock"
    for number in range(JOBS):
        sections[f"job{number}"] = f"{daemon} {directory}/jobs once\nevery = 1s\njitter = 1s"
    path = directory / "bench.ini"
    path.write_text("".join(f"[daemon:{n}]\ncommand = {text}\n" for n, text in sections.items()))
    return [program, str(path)]


def find_control_socket(run: SupervisorRun) -> str:
    return next((str(path) for path in run.directory.glob("run/**/*") if path.is_socket()), "")


def request(run: SupervisorRun, **fields: object) -> None:
    """Send a control request and check that it succeeds."""
    with socket.socket(socket.AF_UNIX) as client, client.makefile("rb", 1 << 20) as responses:
        client.settimeout(TIMEOUT)
        client.connect(find_control_socket(run))
        client.sendall(f"{json.dumps(fields)}\n".encode())
        response = responses.readline()
    assert b'"ok":true' in response[:100], response[:300]


def restart(run: SupervisorRun) -> None:
    request(run, do="restart", names=["d0"])
    run.wait_for(1)


def activate(run: SupervisorRun) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(TIMEOUT)
        client.connect(str(run.directory / "config" / "server.sock"))
        run.wait_for(1)
        client.recv(1)  # returns when the daemon exits


def measure_timer(run: SupervisorRun, count: int) -> float:
    """Enable the jobs for `count` runs, and return the mean CPU seconds of a run."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as reports:
        reports.settimeout(TIMEOUT)
        request(run, do="start", names=["job*"])
        reports.bind(str(run.directory / "config" / "jobs"))
        reports.recv(1)
        before = cpu_time([run.process.pid])
        for _ in range(count):
            reports.recv(1)
        elapsed = cpu_time([run.process.pid]) - before
    request(run, do="stop", names=["job*"])
    return elapsed / count
