"""Run programs, wait for conditions, and read CPU times in milliseconds."""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Container, Iterator, Sequence
from pathlib import Path

from tests.bench.harness import become_subreaper, children_of
from tests.support.pidfds import pidfd_open

_OWN_PROGRAM = str(Path(sys.executable).with_name("lowsuper"))
_PROGRAM = os.environ.get("LOWSUPER", _OWN_PROGRAM)
LOWSUPER = os.path.abspath(shutil.which(_PROGRAM) or _PROGRAM)
PYTHON = str(Path(LOWSUPER).with_name("python"))
TIMEOUT = 120  # seconds for one step


class StepError(Exception):
    """A step has not had the expected result."""


def cpu_of(pid: int) -> float:
    """Return the CPU time of a process, or 0 if it is gone."""
    clock = ~pid << 3 | 2  # as clock_getcpuclockid(3) computes it
    try:
        return time.clock_gettime(clock) * 1000
    except OSError:
        return 0.0


def cpu_of_children(pid: int) -> float:
    """Return the CPU time of the live and the reaped children of a process."""
    try:
        user_ticks, system_ticks = read_stat(pid)[13:15]
        children = children_of(pid)
    except OSError:
        return 0.0
    reaped = (int(user_ticks) + int(system_ticks)) * 1000 / os.sysconf("SC_CLK_TCK")
    return reaped + sum(map(cpu_of, children))


def read_stat(pid: int) -> list[str]:
    """Return the fields of proc_pid_stat(5), beginning with the state."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def execute(argv: Sequence[str], codes: Container[int] = (0,), stdin: str = os.devnull) -> float:
    """Run a command that must exit with one of `codes`, and return its CPU time."""
    earlier = set(children_of(os.getpid()))
    with open(stdin, "rb") as source, open("output", "wb") as output:
        child = subprocess.Popen(argv, stdin=source, stdout=output, stderr=output)
    has_ended = _wait_for_exit(child.pid)
    if not has_ended:
        child.kill()
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    if not has_ended:
        raise TimeoutError
    if child.returncode not in codes:
        last_line = Path("output").read_text(errors="replace").strip().rpartition("\n")[2]
        raise StepError(f"status {child.returncode}: {last_line[:150]}")
    return (usage.ru_utime + usage.ru_stime) * 1000 + _reap_orphans(earlier)


@contextlib.contextmanager
def adopting_orphans() -> Iterator[None]:
    """Let `execute` count the processes that a command leaves to end by themselves."""
    become_subreaper()
    try:
        yield
    finally:
        become_subreaper(enabled=False)


def _reap_orphans(others: set[int]) -> float:
    cost = 0.0
    while orphans := set(children_of(os.getpid())) - others:
        pid = orphans.pop()
        if not _wait_for_exit(pid):
            raise TimeoutError
        _, _, usage = os.wait4(pid, 0)
        cost += (usage.ru_utime + usage.ru_stime) * 1000
    return cost


def _wait_for_exit(pid: int) -> bool:
    pidfd = pidfd_open(pid)
    try:
        poller = select.poll()
        poller.register(pidfd, select.POLLIN)
        return bool(poller.poll(TIMEOUT * 1000))
    finally:
        os.close(pidfd)


def until(condition: Callable[[], object], pause: float = 0.02) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(pause)


def end(process: subprocess.Popen) -> None:
    process.terminate()
    try:
        process.wait(TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
