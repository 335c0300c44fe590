"""Count the instructions and system calls of a command and of the processes that it forks."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

SOURCE = Path(__file__).with_name("valgrind_calls.c")
# Without a file for its details, cachegrind has no total. This one is writable even in a jail.
VALGRIND = ("valgrind", "--tool=cachegrind", "--cache-sim=no", "--vgdb=no")
VALGRIND += ("--cachegrind-out-file=/proc/thread-self/comm",)


def run(command, directory: Path, env: dict[str, str]) -> str:
    options = {"cwd": directory, "env": env, "stdin": subprocess.DEVNULL, "timeout": 300}
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stderr
    return done.stderr


def count_instructions(command, directory: Path, env: dict[str, str]) -> int:
    """Programs that the command executes, such as daemons and helpers, are not counted."""
    library = directory / "valgrind_calls.so"
    options = ("-shared", "-fPIC", "-O1", "-fno-stack-protector", "-Wall", "-Wextra", "-Werror")
    subprocess.run(["cc", *options, "-o", library, SOURCE], check=True)
    output = run([*VALGRIND, *command], directory, env | {"LD_PRELOAD": str(library)})
    found = re.findall(r"==(\d+)== I +refs: +([\d,]+)", output)
    totals = {pid: int(number.replace(",", "")) for pid, number in found}
    forks = re.findall(r"\*\*(\d+)\*\* reports for (\d+)", output)
    first = re.search(r"==(\d+)== Command:", output)[1]
    children = (totals[child] - totals[reporter] for reporter, child in forks if child in totals)
    return totals[first] + sum(children)


def count_calls(command, directory: Path, env: dict[str, str]) -> int:
    """Daemons and helpers are counted too."""
    run(["strace", "-fc", "-U", "calls,name", "-o", "calls", *command], directory, env)
    return int((directory / "calls").read_text().split()[-2])
