"""The pytest fixture

The values are the CPU time of pytest and all its descendants for one empty test, without the start
and stop of the session. They are medians of 5 alternating sessions of 1,000 tests. The daemons are
idle and have one thread. pytest-redis, if it is installed, runs one server, and connects to it and
empties it for each test.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib import metadata, util
from pathlib import Path

from lowsuper.process.signals import list_descendants
from tests.bench.workload import Samples, Table

TIME_LIMIT = 600
PLUGIN = "addopts = -p lowsuper.pytest_plugin\nusefixtures = services\n"
PEER = "addopts = -p pytest_redis.plugin\nusefixtures = redisdb\n"
TESTS = """\
from pathlib import Path
import pytest
from tests.bench.workload_fixture import read_cpu_time

times = []

@pytest.mark.parametrize("number", range(-2, {count} + 1))
def test(number):
    if number in (0, {count}):
        times.append(read_cpu_time())
        Path("result").write_text(str(times[-1] - times[0]))
"""


def measure(quick: bool) -> Iterator[Table]:
    columns = {"lowsuper": PLUGIN, "with lowsuper_isolate": f"{PLUGIN}lowsuper_isolate = true\n"}
    packages = ["pytest"]
    if util.find_spec("pytest_redis") and shutil.which("redis-server"):
        columns["pytest-redis"] = PEER
        packages.append("pytest-redis")
    columns["no fixture"] = ""
    note = f"Versions: {', '.join(f'{each} {metadata.version(each)}' for each in packages)}."
    samples = Samples()
    for _ in range(1 if quick else 5):
        for daemons in (2, 12):
            for column, settings in columns.items():
                seconds = run_session(settings, daemons, 20 if quick else 1000)
                samples.add(f"With {daemons} daemons, ms", column, seconds * 1000)
        yield Table("CPU time per test", samples.medians(), "lowsuper", note)


def run_session(settings: str, daemons: int, count: int) -> float:
    """Return the CPU seconds per test."""
    files = {
        "services.ini": "[lowsuper]\nedition = 2\n"
        f"[daemon:idle]\ncommand = sleep 1000\nreplicas = {daemons}\n",
        "pytest.ini": f"[pytest]\npythonpath = {Path(__file__).parents[2]}\n{settings}",
        "test_empty.py": TESTS.format(count=count),
    }
    with tempfile.TemporaryDirectory() as directory:
        for name, text in files.items():
            Path(directory, name).write_text(text)
        subprocess.run(
            [sys.executable, "-m", "pytest", "-qx", f"--basetemp={directory}/tmp"],
            cwd=directory,
            env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        return float(Path(directory, "result").read_text()) / count


def read_cpu_time() -> float:
    """Return the CPU seconds of this process and its descendants, including the reaped ones."""
    ticks = 0
    for pid in (os.getpid(), *list_descendants(os.getpid())):
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")
