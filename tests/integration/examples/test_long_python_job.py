"""The settings of docs/troubleshooting.rst for a job with a `multiprocessing.Pool`."""

from __future__ import annotations

import re
import sys
import textwrap

import pytest

from tests.support.guides import DOCS
from tests.support.masters import wait_file

pytestmark = pytest.mark.slow

# The step lasts until the main process has the signal, so a stop always interrupts it.
JOB = """\
import multiprocessing, signal, time
from pathlib import Path

def step():
    Path("working").touch()
    while not Path("signaled").exists():
        time.sleep(0.05)

if __name__ == "__main__":
    with multiprocessing.Pool(1) as pool:
        signal.signal(signal.SIGTERM, lambda *_: Path("signaled").touch())
        result = pool.apply_async(step)
        while not result.ready():
            result.wait(0.05)
    Path("checkpoint").touch()
"""


def read_settings():
    page = (DOCS / "troubleshooting.rst").read_text(encoding="utf-8")
    section = textwrap.dedent(re.search(r"    \[daemon:job\]\n(?: .*\n)+", page)[0])
    return "[lowsuper]\nedition = 2\n" + section.replace("python3", sys.executable)


def interrupt_job(masters, settings):
    (masters.directory / "job.py").write_text(JOB)
    masters.start(settings)
    wait_file(masters.directory / "working")
    result = masters.run("stop", "job")
    assert result.returncode == 0, result.stderr
    return result


def test_job_saves_its_checkpoint(masters):
    interrupt_job(masters, read_settings())
    assert (masters.directory / "checkpoint").exists()
    result = masters.run("check", "--strict", masters.directory / "test.ini")
    assert result.returncode == 0, result.stderr


def test_stop_that_kills_the_workers_names_the_remedy(masters):
    settings = f"[daemon:job]\ncommand = {sys.executable} job.py\nstop_timeout = 1s\n"
    result = interrupt_job(masters, "[lowsuper]\nedition = 2\n" + settings)
    assert not (masters.directory / "checkpoint").exists()
    assert "stop_group" in result.stderr
