"""Run this release's check for each running master, as the user who has started it.

Usage: check_masters.py [PID]...

The masters are those that `lowsuper reexec --all` finds, and those among the given processes. The
exit status is 1 if a check fails, and otherwise 3 if anything could not be checked.

A lock file counts only for the process that has it open, and root only passes on what it says.
"""

from __future__ import annotations

import json
import os
import pwd
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from lowsuper.client.discovery import list_instances
from lowsuper.control.discovery import MAX_LOCK_BYTES, LockHolder, is_locked, parse_holder
from lowsuper.control.instance_lock import LOCK_MODE
from lowsuper.core.base.errors import escape_unprintable
from lowsuper.linux import proc
from lowsuper.linux.files import closing_fd
from lowsuper.master.reexec.execute import REEXEC_VARIABLE

EXIT_INCOMPLETE = 3
TIMEOUT = 60  # seconds, for a file on a dead server
# As text, because other users may be unable to read this directory.
CHECK = Path(__file__).with_name("check_start.py").read_text(encoding="utf-8")
BY_HAND = (
    "as its user, with its directory, variables and arguments, run:\n"
    f"  {Path(sys.executable).with_name('lowsuper')} check --exec ARGUMENT..."
)


def read_lock(path: Path) -> tuple[LockHolder, int]:
    """Return the holder and the owner of an entry of /proc/PID/fd; pid 0 if it is no lock."""
    # O_PATH, because it may be a device. Only the owner can lock a file with this mode.
    with closing_fd(os.open(path, os.O_PATH)) as path_fd:
        status = os.fstat(path_fd)
        if status.st_mode == stat.S_IFREG | LOCK_MODE:
            with closing_fd(os.open(f"/proc/self/fd/{path_fd}", os.O_NONBLOCK)) as fd:
                if is_locked(fd):
                    return parse_holder(os.pread(fd, MAX_LOCK_BYTES, 0)), status.st_uid
    return LockHolder(0), status.st_uid


def find_lock(pid: int, uid: int) -> tuple[LockHolder, int] | None:
    """Return the lock that makes a process of this user a master, and its owner."""
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # it has closed this one
            if path.readlink().suffix == ".lock":
                holder, owner = read_lock(path)
                if holder.pid == pid and owner in (0, uid):
                    return holder, owner
    return None


def read_words(path: str) -> list[str]:
    """Return the words of a file such as /proc/PID/cmdline."""
    return os.fsdecode(Path(path).read_bytes()).removesuffix("\0").split("\0")


def name_user(uid: int) -> str:
    """Return the name of a user."""
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return f"uid {uid}"


def check(holder: LockHolder, owner: int, status: dict[str, str]) -> tuple[int, str]:
    """Return the exit status and the output of check_start.py, run as the owner of the lock."""
    assignments = (each.partition("=") for each in read_words(f"/proc/{holder.pid}/environ"))
    environ = {name: value for name, _, value in assignments if name}
    environ.pop(REEXEC_VARIABLE, None)
    has_dropped = int(status["Uid"].split()[0]) != owner
    start = {
        "command": read_words(f"/proc/{holder.pid}/cmdline"),
        "environ": environ,
        "current": os.readlink(f"/proc/{holder.pid}/cwd"),
        "file": holder.unresolved_path or holder.file,
        "user": name_user(owner),
        "has_dropped": has_dropped,
    }
    try:
        result = subprocess.run(
            [sys.executable, "-I", "-c", CHECK],
            input=json.dumps(start),
            # Root takes another user's variables only as data, because some of them select code.
            env={"PATH": os.environ["PATH"]} if has_dropped else environ,
            cwd="/",  # any other would be entered with root's privileges
            user=owner,
            group=int(status["Gid"].split()[0]) if owner else 0,
            extra_groups=[int(each) for each in status["Groups"].split()] if owner else [],
            start_new_session=True,  # without root's terminal
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=TIMEOUT,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return 1, f"the check did not end within {TIMEOUT} seconds"
    except OSError as error:
        return 1, f"the check cannot run as uid {owner}: {error}"
    return result.returncode, result.stdout or f"exit status {result.returncode}"


def report(subject: str, text: str) -> None:
    """Print a text that another user may have chosen."""
    lines = f"{subject}:", *(f"  {each}" for each in text.splitlines())
    sys.stderr.writelines(f"{escape_unprintable(line)}\n" for line in lines)


def main(pids: set[int]) -> int:
    """Check each master, and return the exit status."""
    results = set()
    for instance in list_instances():
        pids.add(instance.pid)
        if not instance.pid:
            report(f"master {instance.name}", f"not checked: its process is hidden\n{BY_HAND}")
            results.add(EXIT_INCOMPLETE)
    for pid in sorted(pids - {0}):
        subject = f"process {pid}"
        try:
            status = proc.status(pid)
            if lock := find_lock(pid, int(status["Uid"].split()[0])):
                subject = f"master {lock[0].name} (pid {pid}, started by {name_user(lock[1])})"
                result, text = check(*lock, status)
            elif int(status["PPid"]) in pids - {0}:
                continue  # a master's worker, or the inside of its jail
            else:
                result = EXIT_INCOMPLETE
                text = f"not checked: it has no lock file; if it is a master, then {BY_HAND}"
        except FileNotFoundError, ProcessLookupError:
            continue  # it has exited
        except PermissionError as error:
            result, text = EXIT_INCOMPLETE, f"not checked: {error}\n{BY_HAND}"
        if result:
            report(subject, text)
            results.add(result)
    if results - {EXIT_INCOMPLETE}:
        return 1
    return EXIT_INCOMPLETE if results else 0


if __name__ == "__main__":
    sys.exit(main({int(each) for each in sys.argv[1:]}))
