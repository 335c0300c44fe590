"""Imitate hosts that lack a system call or a file in /proc."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from lowsuper.core.base import bpf
from lowsuper.core.spec.syscalls import MACHINES, syscall_numbers
from tests.support.masters import DAEMONS, find_program

KILL = -1
"""In place of an errno: kill the process, as systemd's SystemCallFilter= does."""

_FAIL = 0x00050000
_KILL_PROCESS = 0x80000000
_INSTALL = """
import os, sys
import prctl
from lowsuper.linux import native

prctl.set_no_new_privs(1)
native.install_seccomp_filter(bytes.fromhex(sys.argv[1]))
os.execvp(sys.argv[2], sys.argv[2:])
"""


def refusing(errno: int, *calls: str) -> tuple[str, ...]:
    """Return a command prefix that makes these system calls fail, in all descendants too.

    CALL:NUMBER fails only with that first argument. Calls of other architectures are ignored.
    """
    numbers = syscall_numbers(MACHINES[os.uname().machine][0])
    refusal = (bpf.RETURN, 0, 0, _KILL_PROCESS if errno == KILL else _FAIL | errno)
    program = []
    for call in calls:
        name, _, argument = call.partition(":")
        if name not in numbers:
            continue
        rest = [refusal]
        if argument:
            rest[:0] = (bpf.LOAD, 0, 0, bpf.FIRST_ARGUMENT), (bpf.EQUAL, 0, 1, int(argument, 0))
        program += [(bpf.LOAD, 0, 0, bpf.NUMBER), (bpf.EQUAL, 0, len(rest), numbers[name]), *rest]
    return sys.executable, "-c", _INSTALL, bpf.assemble([*program, *bpf.ALLOW]).hex()


def build_imitations(directory: Path) -> Path:
    """Build the library for LD_PRELOAD that imitations.c describes, and return its path."""
    library = directory / "imitations.so"
    source = DAEMONS / "imitations.c"
    subprocess.run([find_program("cc"), "-shared", "-fPIC", "-o", library, source], check=True)
    return library


def with_mounts(script: str) -> tuple[str, ...]:
    """Return a command prefix that first runs a script in a private mount namespace."""
    return "unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', "sh"
