"""Comparison with other supervisors

Each test daemon reports the time at which it begins to execute, and the supervisors take turns. The
values are medians of 15 cold starts, 30 single restarts and 3 rounds with many daemons. A daemon is
killed only after it has run for 5.5 seconds, so that no restart delay applies. A stop lasts from
the signal until the last process has been reaped. Memory is the total proportional set size (PSS)
of the supervisor's processes.

Under s6, the daemons signal readiness, because s6 otherwise delays each restart by a second. Only
the cold start of uWSGI is measured, because it checks for exits once a second and takes a second to
stop each daemon. The stop is measured two seconds after the last restart, because runsv sleeps if a
daemon exits within a second of its start; an earlier stop would make runit look much slower.

systemd is the only other supervisor that creates a cgroup for each daemon. It runs as a user
manager, without a journal, D-Bus or other units. Its start includes a shell script that sets up
private mounts. supervisord runs the daemons as one program with ``numprocs``.

lowsuper's overhead comes from Python, from one cgroup per daemon, and from an extra execve(2) of a
helper program for each start. After a daemon's first crash, the cgroup and helper are prepared in
advance. runit stops its daemons on all cores. lowsuper uses two: the master stops the daemons,
while the guard removes their cgroups.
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
