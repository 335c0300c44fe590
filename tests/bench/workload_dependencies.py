"""Cost of dependencies

The values are the master's CPU time, as medians of 5 runs. The first row restarts 200 replicas that
200 others require. In the second, a new master starts daemons that each require the previous one.
The independent daemons have neither ``replicas`` nor ``requires``.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.bench.harness import Harness, SupervisorRun, cpu_time, open_harness
from tests.bench.peers import Lowsuper
from tests.bench.workload import Samples, Table
from tests.bench.workload_scaling import find_control_socket, request

TIME_LIMIT = 600
IDLE_TIME = 0.2  # seconds without CPU use after which the master has finished


def measure(quick: bool) -> Iterator[Table]:
    replicas, length, rounds = (3, 10, 1) if quick else (200, 2000, 5)
    samples = Samples()
    with open_harness() as harness:
        for column in ("with dependencies", "independent") * rounds:
            is_ordered = column != "independent"
            seconds = measure_restart(harness, replicas, is_ordered=is_ordered)
            samples.add(f"Restart {replicas} + {replicas} replicas, ms", column, seconds * 1000)
            seconds = measure_start(harness, length, is_ordered=is_ordered)
            samples.add(f"Start a chain of {length:,}, ms", column, seconds * 1000)
            if not is_ordered:
                yield Table("Measurement", samples.medians(), "with dependencies")


def measure_restart(harness: Harness, replicas: int, *, is_ordered: bool) -> float:
    count = 2 * replicas
    run = harness.launch(partial(configure, two_sets if is_ordered else independent), count)
    before = wait_until_idle(run, count)
    request(run, do="restart", names=["web" if is_ordered else "*"])
    elapsed = wait_until_idle(run, count) - before
    harness.stop_all()
    return elapsed


def measure_start(harness: Harness, count: int, *, is_ordered: bool) -> float:
    run = harness.launch(partial(configure, chain if is_ordered else independent), count)
    elapsed = wait_until_idle(run, count)
    harness.stop_all()
    return elapsed


def wait_until_idle(run: SupervisorRun, starts: int) -> float:
    """Wait for some starts and their consequences; return the master's total CPU seconds."""
    run.wait_for(starts)
    previous = None
    while (total := cpu_time([run.process.pid])) != previous or not find_control_socket(run):
        previous = total
        time.sleep(IDLE_TIME)
    return total


def configure(sections, directory: Path, commands: list[str]) -> list[str]:
    path = directory / "bench.ini"
    path.write_text("".join(sections(commands)))
    return [Lowsuper().program, str(path)]


def independent(commands: list[str]) -> list[str]:
    return [f"[daemon:d{number}]\ncommand = {each}\n" for number, each in enumerate(commands)]


def chain(commands: list[str]) -> list[str]:
    first, *rest = independent(commands)
    return [first, *(f"{each}requires = d{number}\n" for number, each in enumerate(rest))]


def two_sets(commands: list[str]) -> list[str]:
    keys = f"command = {commands[0]}\nreplicas = {len(commands) // 2}\n"
    return [f"[daemon:web]\n{keys}", f"[daemon:worker]\n{keys}requires = web\n"]
