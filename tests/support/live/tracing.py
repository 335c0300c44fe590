"""Make a process hang in a way that SIGCONT does not end."""

from __future__ import annotations

import contextlib
import ctypes
import os

PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207


def _ptrace(request: int, pid: int) -> None:
    if ctypes.CDLL(None, use_errno=True).ptrace(request, pid, None, None):
        raise OSError(ctypes.get_errno(), "ptrace")


@contextlib.contextmanager
def suspended(pid: int):
    """Hold a process in a ptrace stop. It may be killed meanwhile."""
    _ptrace(PTRACE_SEIZE, pid)
    _ptrace(PTRACE_INTERRUPT, pid)
    os.waitpid(pid, 0)
    try:
        yield
    finally:
        try:
            _ptrace(PTRACE_DETACH, pid)
        except ProcessLookupError:
            os.waitpid(pid, 0)  # hands the zombie to its real parent
