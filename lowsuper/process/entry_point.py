"""Recognize an image's entry point script that a stop signal would interrupt.

A container engine runs the script as PID 1, which ignores a signal without a handler. Images rely
on that to finish the initialization of a database.
"""

from __future__ import annotations

from lowsuper.core.spec.command import ends_with_exec, parse_command
from lowsuper.linux import proc
from lowsuper.process.script import split_shell


def would_interrupt(pid: int, signal: int) -> bool:
    """Return whether a process is a shell that runs a script and has no handler for a signal."""
    try:
        argv = tuple(proc.read_file(f"/proc/{pid}/cmdline").split("\0")[:-1])
        if signal in proc.caught_signals(pid):
            return False
        return not argv or _runs_script(pid, argv)  # it has no arguments during an exec
    except (OSError, ValueError):
        return False


def _runs_script(pid: int, argv: tuple[str, ...]) -> bool:
    file, command = split_shell(argv)
    if not command:
        return bool(file)
    if ends_with_exec(parse_command(command)):
        return True
    # Otherwise `sh -c` stays the parent of the server, or of a script that becomes the server.
    children = proc.read_file(f"/proc/{pid}/task/{pid}/children").split()[:1]
    lines = (proc.read_file(f"/proc/{child}/cmdline") for child in children)
    return any(split_shell(tuple(line.split("\0")))[0] for line in lines)
