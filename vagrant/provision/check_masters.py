"""Run this release's `lowsuper check` for each running master, as its next start would see it.

Usage: check_masters.py [PID]...

The masters are those that `lowsuper reexec --all` finds, and those among the given processes. The
exit status is 1 if a check fails.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from lowsuper.client.discovery import list_instances
from lowsuper.control import discovery
from lowsuper.control.discovery import RunningMaster
from lowsuper.core.base.errors import escape_unprintable
from lowsuper.linux import proc
from lowsuper.master.reexec.execute import REEXEC_VARIABLE

TIMEOUT = 60  # seconds, for a file on a dead server
CHECK = (
    "import json, sys; from lowsuper.check.command import main; "
    "sys.exit(main(sys.argv[1:], json.load(sys.stdin)))"
)


@dataclass
class Start:
    """How a master was started, as far as /proc still shows it."""

    arguments: list[str]
    environ: dict[str, str]
    directories: list[str]  # the candidates, because `chdir` has replaced the real one
    uid: int
    gid: int
    groups: list[int]
    has_dropped: bool  # root has started it, and its present user may have altered all this


def list_locks(pid: int) -> list[Path]:
    """Return the lock files that a process has open, as entries of its /proc/PID/fd."""
    locks = []
    with suppress(OSError):  # it has exited
        for fd in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # it has closed this one
                if fd.readlink().suffix == ".lock":
                    locks.append(fd)
    return locks


def find_masters(pids: list[int]) -> list[RunningMaster]:
    """Return root's masters and those among these processes, without the test runs."""
    directories = {str(fd.readlink().parent) for pid in pids for fd in list_locks(pid)}
    others = [each for each in discovery.search(sorted(directories)) if each.pid in pids]
    by_pid = {each.pid: each for each in (*list_instances(), *others)}
    return [x for x in by_pid.values() if x.pid and not discovery.is_test_run(x.name)]


def read_words(path: str) -> list[str]:
    """Return the words of a file such as /proc/PID/cmdline."""
    return os.fsdecode(Path(path).read_bytes()).removesuffix("\0").split("\0")


def find_arguments(command: list[str], file: str) -> list[str]:
    """Return the arguments of `check` for a master's command line, which a title may replace."""
    for index, word in enumerate(command[1:], 1):
        if os.path.basename(word) == "lowsuper":
            arguments = command[index + 1 :]
            return arguments[1:] if arguments[:1] in (["run"], ["boot"]) else arguments
    return [file]


def list_directories(arguments: list[str], file: str, *candidates: str) -> list[str]:
    """Return the directories in which a master may have been started, the most likely first."""
    for word in arguments:
        if file.endswith(suffix := f"/{os.path.normpath(word)}"):
            return [file.removesuffix(suffix) or "/"]
    return [each for each in dict.fromkeys((*candidates, "/")) if os.path.isdir(each)]


def read_start(master: RunningMaster) -> Start:
    """Describe the start of a master."""
    file = master.typed or master.file
    arguments = find_arguments(read_words(f"/proc/{master.pid}/cmdline"), file)
    assignments = (each.partition("=") for each in read_words(f"/proc/{master.pid}/environ"))
    environ = {name: value for name, _, value in assignments if name}
    environ.pop(REEXEC_VARIABLE, None)
    current = os.readlink(f"/proc/{master.pid}/cwd")
    directories = list_directories(arguments, file, current, environ.get("PWD", current))
    status = proc.status(master.pid)
    uid = int(status["Uid"].split()[0])
    if any(fd.stat().st_uid == 0 for fd in list_locks(master.pid)):
        return Start(arguments, environ, directories, 0, 0, [], has_dropped=uid != 0)
    gid = int(status["Gid"].split()[0])
    groups = [int(each) for each in status["Groups"].split()]
    return Start(arguments, environ, directories, uid, gid, groups, has_dropped=False)


def check(start: Start, directory: str) -> str:
    """Return the output of `check` if it fails, and otherwise ""."""
    try:
        result = subprocess.run(
            [sys.executable, "-I", "-c", CHECK, *start.arguments],
            input=json.dumps(start.environ),
            # Root takes another user's variables only as data, because some of them select code.
            env={"PATH": os.environ["PATH"]} if start.has_dropped else start.environ,
            cwd=directory,
            user=start.uid,
            group=start.gid,
            extra_groups=start.groups,
            start_new_session=True,  # without root's terminal
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=TIMEOUT,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"the check did not end within {TIMEOUT} seconds"
    except OSError as error:
        return f"the check cannot run as uid {start.uid}: {error}"
    return (result.stdout or f"exit status {result.returncode}") if result.returncode else ""


def find_errors(master: RunningMaster) -> str:
    """Return why a master could not start again, or ""."""
    if master.file and not os.path.isfile(master.typed or master.file):
        return ""  # it was a stream or has been removed, so the next start has another
    try:
        start = read_start(master)
    except (FileNotFoundError, ProcessLookupError):
        return ""  # it has exited
    if "--" in start.arguments:
        return ""  # a test run of 1.8.0, whose name has no mark
    failures = []
    for directory in start.directories:
        failures.append(check(start, directory))
        if not failures[-1]:
            return ""
    return failures[0]


def main(pids: list[str]) -> int:
    """Check each master, and return the exit status."""
    status = 0
    for master in find_masters([int(each) for each in pids]):
        if errors := find_errors(master):
            lines = f"master {master.name} (pid {master.pid}):", *errors.splitlines()
            sys.stderr.writelines(f"{escape_unprintable(line)}\n" for line in lines)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
