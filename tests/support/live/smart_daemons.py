"""Helpers for smart daemon tests: process lookup, state queries and bystanders."""

from __future__ import annotations

import os
import re
import shutil
import signal
import stat
import subprocess
import sys
from pathlib import Path

from tests.support.masters import DAEMONS, Master, describe, is_alive, wait_text


def find_python() -> str:
    """Return a Python binary, not a wrapper script, that every user can run."""
    own = Path(sys.executable).resolve()
    is_open = all(place.stat().st_mode & stat.S_IXOTH for place in (own, *own.parents))
    return str(own) if is_open else find_system_program("python3")


def find_system_program(name: str) -> str:
    path = shutil.which(name, path="/usr/bin:/bin:/usr/local/bin")
    assert path, f"{name} is not installed where every user can run it"
    return path


PYTHON = f"{find_python()} -I -S"
SOLE = f"{PYTHON} {Path(__file__).parents[2] / 'daemons/sole.py'}"
SELFD = f"{PYTHON} {DAEMONS}/selfd.py"
SAY_SIGNALS = f"{PYTHON} {DAEMONS}/say_signals.py"


class MarkedDaemon:
    """A smart daemon identified by a unique command-line argument."""

    def __init__(self, name: str, pidfile: Path, mark: str):
        self.name, self.pidfile, self.mark = name, pidfile, mark

    def running(self) -> set[int]:
        """Return the PIDs of all instances, including those still daemonizing."""
        return find_running(self.mark)

    def named(self) -> int:
        """Return the number in the pidfile; 0 if there is none."""
        return read_number(self.pidfile)


def find_running(word: str) -> set[int]:
    """Return the live processes that have this word in their command line."""
    wanted = word.encode()
    found = set()
    for entry in os.listdir("/proc"):
        if entry.isdigit() and int(entry) != os.getpid():
            try:
                with open(f"/proc/{entry}/cmdline", "rb", buffering=0) as file:
                    words = file.read().split(b"\0")
            except OSError:
                continue
            if wanted in words and is_alive(int(entry)):
                found.add(int(entry))
    return found


def read_number(path: Path) -> int:
    """Return the number on the first line of a file, or 0 if unreadable or invalid."""
    try:
        text = path.read_text(errors="replace").partition("\n")[0].strip()
    except OSError:
        return 0
    return int(text) if text.isdigit() else 0


def query_states(master: Master, names) -> dict[str, str]:
    """Send SIGUSR1 to a ready master and return the states it logs for these daemons."""
    master.signal(signal.SIGUSR1)
    found = master.wait_all(*(rf"lowsuper: ({name}): {STATE}" for name in names))
    return {match[1]: match[2] for match in found}


STATE = (
    r"(down|another master manages its pidfile|checking its pidfile"
    r"|(?:start failed|not ready, waiting|waiting|starting|stopping)[^;]*|up, [^;]*)(?:;|$)"
)


def pid_up(state: str) -> int:
    """Return the PID in a state description, or 0 if the daemon is not up."""
    match = re.match(r"up, (?:waiting for min_uptime, )?pid (\d+),", state)
    return int(match[1]) if match else 0


def cpu_of(pid: int) -> float:
    """Return the seconds of processor time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Bystander:
    """An unrelated process that records signals, to verify that it receives none."""

    def __init__(self, directory: Path, name: str, *, uid: int | None = None):
        self.name, self.record = name, directory / f"{name}.signals"
        with self.record.open("wb") as file:
            self._process = subprocess.Popen(
                SAY_SIGNALS.split(),
                stdout=file,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
                **({} if uid is None else {"user": uid, "group": uid, "extra_groups": []}),
            )
        self.pid = self._process.pid
        wait_text(self.record, "settled")

    def problems(self) -> list[str]:
        """Return an error message for each signal received and for an unexpected exit."""
        found = [line for line in self.record.read_text().splitlines() if line.startswith("got")]
        if self._process.poll() is not None:
            found.append(f"exited with {self._process.returncode}")
        return [f"bystander {self.name} ({self.pid}): {line}" for line in found]

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


class Bystanders:
    """The bystander processes of a test, created by the `bystanders` fixture."""

    def __init__(self, directory: Path):
        self.directory = directory
        self.all: list[Bystander] = []

    def add(self, name: str, *, uid: int | None = None) -> Bystander:
        bystander = Bystander(self.directory, name, uid=uid)
        self.all.append(bystander)
        return bystander

    def problems(self) -> list[str]:
        return [problem for bystander in self.all for problem in bystander.problems()]

    def close(self) -> None:
        problems = self.problems()
        for bystander in self.all:
            bystander.close()
        assert not problems, "\n".join(problems)


def show(pids) -> str:
    return describe(pids) or "nobody"
