"""Time each interface of lowsuper at a usual size, and at ten and a hundred times that size.

    .venv/bin/python -m tests.bench.breadth [GROUP]...

LOWSUPER names another installation's program. Groups that need root or a missing program are
skipped. The table gives CPU time in milliseconds, so the host need not be idle:

  1x, 10x, 100x  The sum of the next three columns, at each size.
  client         The command, with all that it starts itself, at the largest size.
  master         The master's own process, or its two processes in a jail.
  others         The master's children: workers, logger, tee and daemons.
  growth         The growth from 10x to 100x, divided by that of the work, for the worst of these.
                 The work of a row that is marked with "=" does not depend on the size.
  stall          The most CPU time that the master has used while a `hello` request waited.
  wall           The elapsed time at 1x, which shows fixed waits.
  peer           The CPU time of another program for the same job at each size, if it is in PATH.

The exit status is 1 if a row breaks a limit of table.py or does not finish, and otherwise 2 if
something could not be measured.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.bench.breadth import table
from tests.bench.breadth.bench import GROUPS, Bench, Group
from tests.bench.breadth.processes import StepError


def measure(group: Group) -> dict[str, table.Row]:
    """Return the rows of a group, by label."""
    rows: dict[str, table.Row] = {}
    for size in group.sizes:
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            os.chmod(directory, 0o755)
            os.environ["LOWSUPER_RUNTIME_DIR"] = f"{directory}/run"
            os.environ["LOWSUPER_STATE_DIR"] = f"{directory}/state"
            try:
                group.function(Bench(rows, size), size)
            except (OSError, StepError) as error:
                rows[f"(the rest at {size})"] = table.Row(error=f"error: {error!r}")
                break
    return rows


def report(name: str, group: Group) -> list[int]:
    """Measure a group, print its rows, and return their exit statuses."""
    began = time.monotonic()
    try:
        rows = measure(group)
    except pytest.skip.Exception as skip:  # from `need`, which the test support uses too
        say(f"{name} is skipped; it {skip.msg}")
        return []
    say(f"{name} ({', '.join(map(str, group.sizes))}; {time.monotonic() - began:.0f} s)")
    for label, row in rows.items():
        say(table.format_row(label, row, group.sizes))
    return [row.find_status(group.sizes) for row in rows.values()]


def say(line: str) -> None:
    print(line, flush=True)  # noqa: T201


def main() -> int:
    for file in sorted(Path(__file__).parent.glob("groups_*.py")):
        importlib.import_module(f"{__package__}.{file.stem}")
    names = sys.argv[1:] or list(GROUPS)
    if not all(name in GROUPS for name in names):
        say(f"{__doc__}\nGroups: {', '.join(GROUPS)}")
        return table.UNMEASURED
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.nice(1)  # a master of root would otherwise raise its own priority
    for variable in ("LOWSUPER_INSTANCE", "LOWSUPER_SOCKET", "PARENT_LOWSUPER"):
        os.environ.pop(variable, None)
    say(table.HEADING)
    statuses = []
    for name in names:
        statuses += report(name, GROUPS[name])
    faults = statuses.count(table.FAULTY)
    say(f"{len(statuses)} rows, {faults} faults, {statuses.count(table.UNMEASURED)} errors")
    return table.FAULTY if faults else max(statuses, default=0)


if __name__ == "__main__":
    sys.exit(main())
