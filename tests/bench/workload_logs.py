"""Writing rotated logs

A daemon prints lines of 100 bytes to logs on a tmpfs that rotate at 10 MB; "pipe" discards them
with cat(1). The CPU time is that of all processes, minus that of a run without output. The values
are medians of 5 runs.
"""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.bench.workload import Samples, Table

ROUNDS, LINES = 5, 1_000_000
TIME_LIMIT = 300
PEERS = {  # the command without and with timestamps
    "pipe": ("cat >/dev/null",) * 2,
    "s6-log": ("s6-log -b n3 s10000000 ./out", "s6-log -b n3 s10000000 T ./out"),
    "svlogd": ("svlogd out", "svlogd -tt out"),
}
CONFIG = """[lowsuper]
exit-when-done = true
state-dir = {0}/state
[daemon:a]
command = {1}
restart = never
log = out/log
log_maxsize = 10M
log_backups = 3
log_timestamps = {2}
"""
REAPER = """
import os, prctl, sys
prctl.set_child_subreaper(1)
status = os.system(sys.argv[1])
try:
    while True:
        os.wait()
except ChildProcessError:
    sys.exit(bool(status))
"""
"""Runs a command and waits for its orphans, so that the logger's CPU time is counted."""


def run(top: Path, program: str, source: str, *, stamps: bool) -> tuple[float, float]:
    """Return the elapsed time and the CPU time of one run in milliseconds."""
    with tempfile.TemporaryDirectory(dir=top) as name:
        directory = Path(name)
        (directory / "out").mkdir()
        (directory / "out/config").write_text("s10000000\nn3\n")  # for svlogd
        (directory / "daemon").write_text(f"date +%s%N >time; cat {source}; date +%s%N >>time\n")
        (directory / "a.ini").write_text(CONFIG.format(name, "sh daemon", stamps))
        command = f"{Path(sys.executable).with_name('lowsuper')} a.ini"
        if program in PEERS:
            command = f"sh daemon | {PEERS[program][stamps]}"
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        subprocess.run(
            [sys.executable, "-c", REAPER, command],
            cwd=directory,
            env={**os.environ, "LOWSUPER_RUNTIME_DIR": f"{name}/run"},
            capture_output=True,
            check=True,
        )
        cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
        begin, end = map(int, (directory / "time").read_text().split())
        return (end - begin) / 1e6, cpu * 1000


def measure(quick: bool) -> Iterator[Table]:
    programs = ["lowsuper", *(each for each in PEERS if each == "pipe" or shutil.which(each))]
    samples = Samples()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        top = Path(name)
        with open(top / "input", "w") as file:
            file.writelines(f"{i:09d} {'x' * 89}\n" for i in range(1000 if quick else LINES))
        for _ in range(1 if quick else ROUNDS):
            for stamps, row in ((False, "Without timestamps"), (True, "With timestamps")):
                for program in programs:
                    elapsed, cpu = run(top, program, f"{top}/input", stamps=stamps)
                    idle = run(top, program, "/dev/null", stamps=stamps)[1]
                    samples.add(f"{row}: elapsed, ms", program, elapsed)
                    samples.add(f"{row}: CPU time, ms", program, cpu - idle)
    yield Table("Write 100 MB", samples.medians(), "lowsuper")
