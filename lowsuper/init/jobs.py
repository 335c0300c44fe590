"""Runs boot steps that a faulty disk could block forever, each in a separate process.

A job outlives the master, so a crash or re-exec neither interrupts fsck nor starts a second one.
Its state is a file in `DIRECTORY` with three lines: the fields of `JobState`.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from zlib import crc32
lazy from typing import NoReturn

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.report.messages import format_status
from lowsuper.core.spec.machine import RUNTIME_DIR
from lowsuper.init.disk_state import RUNNING, JobState
from lowsuper.init.steps import DONE, FAILED
from lowsuper.linux import native, proc
from lowsuper.linux.files import kernel_errors
from lowsuper.linux.fork import set_name
from lowsuper.linux.primitives import _signal
from lowsuper.process import oom
from lowsuper.process.plan import DEFAULT_PATH

type Work = Callable[[], JobState]

DIRECTORY = f"{RUNTIME_DIR}/.boot-jobs"  # no instance can have this name


def _path(key: str) -> str:
    return f"{DIRECTORY}/{crc32(os.fsencode(key)):08x}"


def write(key: str, state: JobState) -> None:
    """Replace the state of a job atomically."""
    os.makedirs(DIRECTORY, 0o755, exist_ok=True)
    partial = f"{_path(key)}.part"
    with open(partial, "wb") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(os.fsencode(f"{state.outcome}\n{state.detail}\n{state.media}"))
    os.rename(partial, _path(key))


def _load(key: str) -> JobState:
    try:
        outcome, _, rest = proc.read_file(_path(key)).partition("\n")
    except FileNotFoundError:
        return JobState()
    detail, _, media = rest.rpartition("\n")
    return JobState(outcome, detail, media)


def read(key: str) -> JobState:
    """Return the state of a job. A job that exited without a result has failed."""
    state = _load(key)
    if state.outcome == RUNNING and not _is_alive(state):
        state = _load(key)  # it may just have finished
        if state.outcome == RUNNING:
            return JobState(FAILED, "the process was killed", state.media)
    return state


def _is_alive(state: JobState) -> bool:
    pid, _, start_time = state.detail.partition(" ")
    return proc.start_time(pid) == start_time


def open_pidfd(key: str) -> int:
    """Return a pidfd that the caller closes, or -1 if the job is not running."""
    state = _load(key)
    if state.outcome != RUNNING:
        return -1
    try:
        pidfd = native.pidfd_open(int(state.detail.partition(" ")[0]))
    except OSError:
        if _is_alive(state):
            raise
        return -1
    if _is_alive(state):
        return pidfd
    os.close(pidfd)
    return -1


def perform(key: str, work: Work, media: str = "") -> None:
    """Do a job's work in this process and store the result."""
    try:
        state = work()
    except (LowsuperError, OSError, ValueError) as error:
        state = JobState(FAILED, str(error))
    write(key, state.replace(media=state.media or media))


def start(key: str, work: Work, media: str = "") -> None:
    """Start a job, unless it is already running."""
    if read(key).outcome == RUNNING:
        return
    reader, writer = os.pipe2(os.O_CLOEXEC)
    try:
        if (pid := os.fork()) == 0:
            _run(lambda: perform(key, work, media), reader, writer)
        write(key, JobState(RUNNING, f"{pid} {proc.stat(pid).starttime}", media))
        os.write(writer, b"\0")
    finally:
        os.close(reader)
        os.close(writer)


def _run(work: Callable[[], None], reader: int, writer: int) -> NoReturn:
    """Run in the new process, but only after the master has recorded the job."""
    try:
        gc.freeze()  # the master's objects must not close descriptors here
        os.close(writer)
        if os.read(reader, 1):
            native.close_range(3)
            set_name("lowsuper-job")
            oom.restore()
            _signal.pthread_sigmask(_signal.SIG_SETMASK, ())
            work()
    finally:
        os._exit(0)


def report(text: str) -> None:
    """Write a message from a job to the console or the log, unless that is on a faulty disk."""
    with suppress(OSError):
        os.write(2, os.fsencode(f"lowsuper: boot: {text}\n"))


def execute(argv: Sequence[str], stdout: int = 1) -> int:
    """Run a program from a job, forward SIGTERM to it and return its wait status.

    Raises:
        KernelError: The program cannot be executed.
    """
    _signal.pthread_sigmask(_signal.SIG_BLOCK, (_signal.SIGTERM, _signal.SIGCHLD))
    with kernel_errors("execute", argv[0]):
        pid = os.posix_spawnp(
            argv[0],
            list(argv),
            os.environ,
            file_actions=[(os.POSIX_SPAWN_DUP2, stdout, 1)],
            setsigdef=(_signal.SIGPIPE, _signal.SIGXFSZ),  # Python ignores them
            setsigmask=(),
        )
    while not (result := os.waitpid(pid, os.WNOHANG))[0]:
        if _signal.sigwait((_signal.SIGTERM, _signal.SIGCHLD)) == _signal.SIGTERM:
            os.kill(pid, _signal.SIGTERM)
    return result[1]


def read_output(argv: Sequence[str]) -> tuple[int, str]:
    """Run a program from a job, and return its wait status and its output.

    Raises:
        KernelError: The program cannot be executed.
    """
    with open(native.memfd_create("output"), "rb") as output:
        status = execute(argv, output.fileno())
        output.seek(0)
        return status, os.fsdecode(output.read()).strip()


def find_program(name: str) -> str:
    """Search PATH for a program; return "" if it is not found."""
    for directory in os.environ.get("PATH", DEFAULT_PATH).split(":"):
        if os.access(f"{directory}/{name}", os.X_OK):
            return f"{directory}/{name}"
    return ""


def run_command(argv: Sequence[str]) -> JobState:
    """Run a program from a job and return the result."""
    status = execute(argv)
    return JobState(FAILED, f"{argv[0]} {format_status(status)}") if status else JobState(DONE)
