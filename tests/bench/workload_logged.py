"""Daemons with log files

Each daemon has a log file on a tmpfs, and writes nothing. lowsuper adds timestamps, except in
"direct", which sets ``log_direct``; "no logs" has no log files. runit and s6 add timestamps with
one svlogd or s6-log for each daemon, started by a shell. dinit adds none. The method is that of the
first comparison.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator

from tests.bench.harness import cpu_time, memory, open_harness
from tests.bench.peers import S6, Dinit, Lowsuper, Runit
from tests.bench.workload import Samples, Table
from tests.bench.workload_supervisors import STABLE, STOP_UPTIME, measure_restarts

TIME_LIMIT = 600
LOG = "log = logs/{name}.log\n"


class LoggingDinit(Dinit):
    def configure(self, work_dir, commands):
        argv = super().configure(work_dir, commands)
        for service in work_dir.glob("d*"):
            setting = f"log-type = file\nlogfile = {service}.log"
            service.write_text(service.read_text().replace("log-type = none", setting))
        return argv


def add_loggers(work_dir, command):
    for service in (work_dir / "scan").iterdir():
        (service / "log/out").mkdir(parents=True)
        (service / "log/run").write_text(f"#!{shutil.which('sh')}\nexec {command} ./out\n")
        (service / "log/run").chmod(0o755)


class LoggingRunit(Runit):
    def configure(self, work_dir, commands):
        argv = super().configure(work_dir, commands)
        add_loggers(work_dir, "svlogd -tt")
        return argv


class LoggingS6(S6):
    def configure(self, work_dir, commands):
        program, option, limit, directory = super().configure(work_dir, commands)
        add_loggers(work_dir, "s6-log -b T")
        return [program, option, str(2 * int(limit)), directory]


def measure(quick: bool) -> Iterator[Table]:
    kills, count, rounds = (2, 10, 1) if quick else (30, 1000, 3)
    peers = {
        "lowsuper": Lowsuper(LOG),
        "no logs": Lowsuper(),
        "direct": Lowsuper(f"{LOG}log_direct = true\n"),
        "dinit": LoggingDinit(),
        "runit": LoggingRunit(),
        "s6": LoggingS6(),
    }
    peers, samples = {name: peer for name, peer in peers.items() if peer.find()}, Samples()
    with open_harness() as harness:
        measure_restarts(harness, peers, kills, samples)
        for name, peer in [*peers.items()] * rounds:
            run = harness.launch(peer.configure, count, peer.stop_signal)
            elapsed = run.wait_for(count) - run.started_at
            samples.add(f"Start {count:,} daemons, ms", name, elapsed * 1000)
            time.sleep(STABLE)
            own = run.own_pids()
            samples.add("CPU time for that start, ms", name, cpu_time(own) * 1000)
            samples.add("Processes of the supervisor", name, len(own))
            samples.add(f"Memory with {count:,} daemons, MB", name, memory(own) / 1000)
            samples.add(
                f"Restart {count:,} daemons after a crash, ms", name, run.kill(count) * 1000
            )
            time.sleep(STOP_UPTIME)
            samples.add(f"Stop {count:,} daemons, ms", name, run.stop(peer.stop_signal) * 1000)
            harness.stop_all()
            yield Table("With logs", samples.medians(), "lowsuper")
