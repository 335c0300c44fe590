"""Records that uniquely identify a process or a program."""

from __future__ import annotations

from lowsuper.core.base.record import Record


class ProcessId(Record):
    """Identifies a process within one boot, even if its pid is later reused."""

    pid: int
    start: int  # clock ticks since boot: field 22 of proc_pid_stat(5)
    inode: int = 0  # the pidfd inode, unique per process; 0: unknown (before Linux 6.9)


class ProcessInfo(Record):
    """The attributes of a live process, read from /proc while holding a pidfd for it."""

    id: ProcessId
    uid: int  # effective
    gid: int
    exe: str = ""  # the target of /proc/PID/exe; "" if unreadable
    exe_id: tuple[int, int] | None = None  # device and inode of the executable
    argv: tuple[str, ...] = ()  # the command line, if readable
    is_kernel: bool = False  # a kernel thread
    inner_pid: int = 0  # the pid in the process's own pid namespace
    comm: str = ""  # the command name: field 2 of proc_pid_stat(5)
    since: int = 0  # start time in ns, by the current CLOCK_REALTIME setting; 0: unknown


class ExpectedProgram(Record):
    """The resolved program that a process must be running to be accepted as the daemon."""

    path: str  # the result of the program lookup
    exe_ids: tuple[tuple[int, int], ...]  # device and inode of the executable, or the interpreter
    script: str = ""  # for an interpreter: the argument that the command line must contain
    script_path: str = ""  # the absolute path of `script`, if it is a file
    interpreter: str = ""  # base name of the interpreter, needed to parse its options


NO_SCRIPT = "\0"
"""A `script` value that never matches, for commands too vague to identify a process."""


def is_same_process(first: ProcessId, second: ProcessId) -> bool:
    """Return whether two identities from the same boot refer to the same process.

    The pid and start time must match, and so must the pidfd inodes if both are known.
    """
    if first.inode and second.inode and first.inode != second.inode:
        return False
    return first.pid == second.pid and first.start == second.start
