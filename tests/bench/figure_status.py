"""Compare the run time of `lowsuper status` with that of an empty Python program.

Run with lowsuper's interpreter. Only the client is measured; this process acts as the master.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.fake_master import FakeMaster, daemon, exit_of

COUNT = 1000


def fill(master: FakeMaster, pid: int, count: int = COUNT) -> bytes:
    """Add realistic daemons to the fake master and return its `status` response."""
    for number in range(count):
        last = exit_of(3) if number % 3 == 0 else None
        name = f"daemon-{number:04}"
        leaf = f"/sys/fs/cgroup/lowsuper-fake-01234567/dumb/{name}.1"
        master.add(daemon(name, pid=pid, exit=last, restarts=number % 7, leaf=leaf))
    answer = {"schema": 1, "ok": True, **master.do_status({})}
    return json.dumps(answer, separators=(",", ":")).encode() + b"\n"


def measure(command: list[str], env: dict[str, str]) -> float:
    start = time.perf_counter()
    subprocess.run(command, env=env, stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - start


def compare(commands: list[list[str]], env: dict[str, str], rounds: int = 15) -> list[float]:
    """Run the commands in rotation and return their median times in seconds."""
    times: list[list[float]] = [[] for _ in commands]
    for _ in range(rounds + 1):  # the first round warms the page and bytecode caches
        for command, samples in zip(commands, times, strict=True):
            samples.append(measure(command, env))
    return [statistics.median(samples[1:]) for samples in times]


def measure_status(
    directory: Path, program: list[str], rounds: int = 15, count: int = COUNT
) -> tuple[float, float]:
    """Return the run times in seconds of an empty program and of `status`."""
    env = dict(os.environ)
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    env |= {"LOWSUPER_RUNTIME_DIR": str(directory), "PYTHONPYCACHEPREFIX": str(directory / "pyc")}
    master = FakeMaster(directory)
    try:
        line = fill(master, os.getpid(), count)
        master.answers["status"] = lambda _request: line
        baseline, status = compare(
            [[sys.executable, "-c", "pass"], [*program, "status"]], env, rounds
        )
    finally:
        master.close()
    return baseline, status


def main() -> None:
    program = Path(sys.executable).with_name("lowsuper")
    for count in (1, COUNT):
        with tempfile.TemporaryDirectory(prefix="lowsuper-figure-") as directory:
            baseline, status = measure_status(Path(directory), [str(program)], count=count)
        sys.stdout.write(
            f"python3 -c pass: {baseline * 1000:.1f} ms; lowsuper status of {count}: "
            f"{status * 1000:.1f} ms, {status / baseline:.2f} times as long\n"
        )


if __name__ == "__main__":
    main()
