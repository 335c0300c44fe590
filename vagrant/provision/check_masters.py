"""Run this release's `lowsuper check` for each running master, as its next start would see it.

Usage: check_masters.py [PID]...

The masters are those that `lowsuper reexec --all` finds, and those among the given processes. The
exit status is 1 if a check fails.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from lowsuper.client.discovery import list_instances
from lowsuper.control import discovery
from lowsuper.control.default_file import names_file
from lowsuper.control.discovery import DEFAULT_FILE, RunningMaster
from lowsuper.core.base.errors import escape_unprintable
from lowsuper.linux import proc
from lowsuper.linux.files import closing_fd
from lowsuper.master.reexec.execute import REEXEC_VARIABLE

TIMEOUT = 60  # seconds, for a file on a dead server
STREAM = re.compile(r"-|/dev/stdin|/dev/fd/(?![12]$)\d+")
# Not the command `check`, whose own options, such as --exec, a master must not be able to give.
CHECK = """
import json, sys
from lowsuper.check.command import read_and_check
from lowsuper.config.advice.diagnostics import format_problem
environ = json.load(sys.stdin)
_, problems = read_and_check(sys.argv[1:], runs_commands=False, is_check=True, environ=environ)
sys.exit("\\n".join(format_problem(each) for each in problems if each.is_error) or 0)
"""
TITLE_ADVICE = (
    "its title hides its arguments, so only its first file was checked; "
    "if it has more, remove the title, run lowsuper apply and lowsuper reexec, and install again"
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
    has_title: bool  # it has replaced the arguments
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


def is_started_by_root(pid: int) -> bool:
    """Return whether a lock of root names this process. Any process can open another's lock."""
    holder = f"{pid} {proc.start_time(pid)}\n".encode()
    for path in list_locks(pid):
        with (
            suppress(OSError),
            closing_fd(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)) as fd,
        ):
            if os.fstat(fd).st_uid == 0 and os.pread(fd, len(holder), 0) == holder:
                return True
    return False


def find_masters(pids: list[int]) -> list[RunningMaster]:
    """Return root's masters and those among these processes, without the test runs."""
    directories = {str(fd.readlink().parent) for pid in pids for fd in list_locks(pid)}
    others = [each for each in discovery.search(sorted(directories)) if each.pid in pids]
    by_pid = {each.pid: each for each in (*list_instances(), *others)}
    return [x for x in by_pid.values() if x.pid and not discovery.is_test_run(x.name)]


def read_words(path: str) -> list[str]:
    """Return the words of a file such as /proc/PID/cmdline."""
    return os.fsdecode(Path(path).read_bytes()).removesuffix("\0").split("\0")


def find_arguments(command: list[str], file: str) -> list[str] | None:
    """Return a master's arguments with its default file, or None if a title has replaced them."""
    names = [os.path.basename(word) for word in command]
    if "lowsuper" not in names[1:]:
        return None
    arguments = command[names.index("lowsuper", 1) + 1 :]
    match arguments:
        case ["boot", *rest]:
            return rest if rest and not rest[0].startswith("-") else [file, *rest]
        case ["run", *rest]:
            is_default = os.path.basename(file) == DEFAULT_FILE and not names_file(rest)
            return [DEFAULT_FILE, *rest] if is_default else rest
    return arguments


def list_values(arguments: list[str]) -> list[str]:
    """Return the arguments, with only the value of each --OPTION=VALUE."""
    return [word.partition("=")[2] if word.startswith("--") else word for word in arguments]


def reads_stream(arguments: list[str]) -> bool:
    """Return whether a part of the configuration came from a descriptor, which is now used up."""
    return any(map(STREAM.fullmatch, list_values(arguments)))


def list_directories(arguments: list[str], file: str, *candidates: str) -> list[str]:
    """Return the directories in which a master may have been started, the most likely first."""
    for word in list_values(arguments):
        if file.endswith(suffix := f"/{os.path.normpath(word)}"):
            return [file.removesuffix(suffix) or "/"]
    return [each for each in dict.fromkeys((*candidates, "/")) if os.path.isdir(each)]


def read_start(master: RunningMaster) -> Start:
    """Describe the start of a master."""
    file = master.typed or master.file
    given = find_arguments(read_words(f"/proc/{master.pid}/cmdline"), file)
    has_title = given is None
    arguments = [file] if given is None else given
    assignments = (each.partition("=") for each in read_words(f"/proc/{master.pid}/environ"))
    environ = {name: value for name, _, value in assignments if name}
    environ.pop(REEXEC_VARIABLE, None)
    current = os.readlink(f"/proc/{master.pid}/cwd")
    directories = list_directories(arguments, file, environ.get("PWD", current), current)
    status = proc.status(master.pid)
    uid = int(status["Uid"].split()[0])
    if is_started_by_root(master.pid):
        return Start(arguments, environ, directories, 0, 0, [], has_title, has_dropped=uid != 0)
    gid = int(status["Gid"].split()[0])
    groups = [int(each) for each in status["Groups"].split()]
    return Start(arguments, environ, directories, uid, gid, groups, has_title, has_dropped=False)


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
    if reads_stream(start.arguments) or (start.has_title and not master.file):
        return ""  # its configuration is unknown
    failures = []
    for directory in start.directories:
        failures.append(check(start, directory))
        if not failures[-1]:
            return ""
    return f"{failures[0].rstrip()}\n{TITLE_ADVICE}" if start.has_title else failures[0]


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
