"""Run the benchmarks and print their results.

    .venv/bin/python -m tests.bench.run [--write] [--quick] [WORKLOAD]...

Requires root, gcc and x86-64. Timings are comparable only within one run on an idle host. Each
workload runs in a separate process with a time limit. If it fails, its results so far are kept and
the other workloads still run. See workload.py for how to add one.
"""

from __future__ import annotations

import argparse
import compileall
import contextlib
import importlib
import os
import platform
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path
from types import ModuleType

from lowsuper import __version__
from tests.bench import harness, report
from tests.bench.workload import Table

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "figures.rst"
README = ROOT / "README.rst"
TIME_LIMIT = 100  # seconds, unless a workload defines its own
CLEANUP_TIME = 10
IDLE_WAIT = 60  # seconds
IDLE_CORES = 0.1  # a host that keeps fewer cores busy is idle


def describe_conditions() -> str:
    return (
        f"measured on {os.cpu_count()} {platform.machine()} cores "
        f"with Linux {platform.release().partition('-')[0]} and Python {platform.python_version()}"
    )


def read_busy_seconds() -> float:
    """Return the CPU time that the host has used since its boot; see proc_stat(5)."""
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def wait_until_idle() -> bool:
    """Wait for an idle second, and return whether there was one.

    The load average would not do, because it stays high for minutes after a workload.
    """
    for _ in range(IDLE_WAIT):
        before = read_busy_seconds()
        time.sleep(1)
        if read_busy_seconds() - before < IDLE_CORES:
            return True
    return False


def record(workload: ModuleType, output: Path, conditions: str, quick: bool) -> None:
    """Run a workload, and rewrite its section in `output` after every table."""
    tables: dict[str, Table] = {}

    def save(text: str) -> None:
        if tables:
            output.write_text(report.format_section(workload.__doc__, tables.values(), text))

    for table in workload.measure(quick):
        tables[table.title] = table
        save(f"{conditions} The workload did not finish, so these results are incomplete.")
    save(conditions)


def run_isolated(workload: ModuleType, conditions: str, quick: bool) -> tuple[str, bool]:
    """Run a workload in a child process; return its section and whether it finished."""
    with tempfile.NamedTemporaryFile("r") as output:
        pid = os.fork()
        if not pid:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            try:
                record(workload, Path(output.name), conditions, quick)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        try:
            succeeded = wait_for_exit(pid, getattr(workload, "TIME_LIMIT", TIME_LIMIT)) == 0
        except TimeoutError as error:
            sys.stderr.write(f"{error}\n")
            succeeded = False
            os.kill(pid, signal.SIGINT)
            with contextlib.suppress(TimeoutError):
                wait_for_exit(pid, CLEANUP_TIME)
        finally:
            harness.kill_descendants()
        return output.read(), succeeded


def wait_for_exit(pid: int, seconds: int) -> int:
    """Return the wait status of a child, reaping orphans in the meantime."""
    with harness.time_limit(seconds):
        while True:
            child, status = os.wait()
            if child == pid:
                return status


def main() -> int:
    files = sorted(Path(__file__).parent.glob("workload_*.py"))
    names = [file.stem.removeprefix("workload_") for file in files]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("workloads", nargs="*", default=names, help=", ".join(names))
    parser.add_argument("--write", action="store_true", help="update the figures in the docs")
    parser.add_argument("--quick", action="store_true", help="use tiny sizes, as a smoke test")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(names):
        parser.error(f"unknown workload: {', '.join(sorted(unknown))}")
    # With PYTHONDONTWRITEBYTECODE, every master would otherwise compile the edited modules again.
    compileall.compile_dir(ROOT / "lowsuper", quiet=2)
    harness.become_subreaper()
    failed = []
    for name in options.workloads:
        started_at = time.monotonic()
        conditions = f"Workload ``{name}`` of lowsuper {__version__}, {describe_conditions()}."
        if options.quick:
            conditions += " This was only a smoke test."
        elif not wait_until_idle():
            conditions += " The host was busy, so these results are unreliable."
        try:
            workload = importlib.import_module(f"tests.bench.workload_{name}")
            section, succeeded = run_isolated(workload, conditions, options.quick)
        except Exception:
            traceback.print_exc()
            section, succeeded = "", False
        if section and options.write:
            PAGE.write_text(report.replace_section(PAGE.read_text(), name, section))
            if name in ("supervisors", "logged") and succeeded and not options.quick:
                README.write_text(report.replace_summary(README.read_text(), PAGE.read_text()))
        if not succeeded:
            failed.append(name)
        sys.stdout.write(f"{section}\n")
        sys.stdout.flush()
        sys.stderr.write(f"{name}: {time.monotonic() - started_at:.0f} s\n\n")
    if failed:
        sys.stderr.write(f"failed workloads: {', '.join(failed)}\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
