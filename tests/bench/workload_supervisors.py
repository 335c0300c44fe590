"""Comparison with other supervisors

Each daemon reports when it begins to execute. The values are medians of 15 cold starts, 30 single
restarts and 3 rounds with many daemons. Daemons are killed after 5.5 seconds and stopped 2 seconds
after the last restart, so that no supervisor delays them; under s6 they signal readiness for the
same reason. A stop lasts until the last process is reaped. Memory is the total proportional set
size (PSS) of the supervisor's processes. lowsuper uses edition 2 without ``exponential_backoff``.

Only lowsuper and systemd create a cgroup for each daemon. systemd runs as a user manager without a
journal or D-Bus, and its start includes a script that sets up mounts. supervisord uses
``numprocs``. uWSGI checks for exits only once a second, so only its start is measured.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack

from tests.bench.harness import Harness, cpu_time, memory, open_harness
from tests.bench.peers import Lowsuper, Peer, find_peers
from tests.bench.workload import Samples, Table

TIME_LIMIT = 900
STABLE = 5.5  # uptime in seconds after which no supervisor delays a restart
STOP_UPTIME = 2.0  # runsv sleeps if a daemon exits within a second of its start
KILL_INTERVAL = 0.03  # seconds


def measure(quick: bool) -> Iterator[Table]:
    cold_starts, kills, daemons, rounds = (1, 2, 10, 1) if quick else (15, 30, 1000, 3)
    peers, samples = find_peers(), Samples()
    versions = [f"{name} {version}" for name, peer in peers.items() if (version := peer.version())]

    def table() -> Table:
        note = f"Versions: {', '.join(versions)}."
        return Table("Measurement", samples.medians(), "lowsuper", note)

    with ExitStack() as stack:
        for peer in peers.values():
            stack.callback(peer.clean_up)
        harness = stack.enter_context(open_harness())
        for name, peer in [*peers.items()] * cold_starts:
            run = harness.launch(peer.configure, 1, peer.stop_signal)
            elapsed = run.wait_for(1) - run.started_at
            samples.add("Start the supervisor and one daemon, ms", name, elapsed * 1000)
            harness.stop_all()
        yield table()
        peers.pop("uWSGI", None)
        measure_restarts(harness, peers, kills, samples)
        for name, peer in [*peers.items()] * rounds:
            try:
                for row, value in measure_many(harness, peer, daemons):
                    samples.add(row, name, value)
            except OSError as error:
                if name == "lowsuper":
                    raise
                sys.stderr.write(f"{name}: skipping the rest of a round: {error}\n")
            harness.stop_all()
            yield table()


def measure_restarts(
    harness: Harness, peers: dict[str, Peer], count: int, samples: Samples
) -> None:
    """Measure restart latency by killing each of a few daemons twice."""
    runs = {}
    for name, peer in peers.items():
        runs[name] = harness.launch(peer.configure, count, peer.stop_signal)
        runs[name].wait_for(count)
    for row in ("Restart after a first crash, ms", "Restart after a later crash, ms"):
        time.sleep(STABLE)
        for name, run in [*runs.items()] * count:
            time.sleep(KILL_INTERVAL)
            samples.add(row, name, run.kill(1) * 1000)
    harness.stop_all()


def measure_many(harness: Harness, peer: Peer, count: int) -> Iterator[tuple[str, float]]:
    """Measure start, resource use, mass restart and shutdown with many daemons."""
    run = harness.launch(peer.configure, count, peer.stop_signal)
    yield f"Start {count:,} daemons, ms", (run.wait_for(count) - run.started_at) * 1000
    time.sleep(STABLE)
    own = run.own_pids()
    yield "CPU time for that start, ms", cpu_time(own) * 1000
    yield f"Memory with {count:,} daemons, MB", memory(own) / 1000
    yield f"Restart {count:,} daemons after a crash, ms", run.kill(count) * 1000
    time.sleep(STOP_UPTIME)
    elapsed = run.stop(peer.stop_signal)
    if isinstance(peer, Lowsuper) and run.process.returncode:
        raise OSError(f"lowsuper exited with status {run.process.returncode}")
    yield f"Stop {count:,} daemons, ms", elapsed * 1000
