"""Continue auxiliary processes that a signal has stopped.

A stopped tee blocks every daemon that writes, and a stopped spare or shim prevents restarts. The
kernel reports the stop to the parent (CLD_STOPPED), so nothing is polled. Auxiliary processes are
recognised by name, which also covers those inherited across a reexec. Every other child belongs to
the operator and stays stopped; a daemon that imitates a name only gets itself continued.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from lowsuper.core.base.signals import SIGCONT
from lowsuper.linux.pidfd import stopped_child

GUARD = "lowsuper-guard"
_HELPERS = ("child", "spare", "shim", "nsinit", "guard", "logger", "tee", "relay", "hold")
_WORKERS = ("legion", "worker", "http", "forwarder", "match")
_NAMES = frozenset(f"lowsuper-{role}" for role in (*_HELPERS, *_WORKERS))
_MODULES = ("lowsuper.legion.agent", "lowsuper.network.link_helper")


def continue_stopped(
    log: Callable[[str], None],
    wake_guard: Callable[[], None] | None,
    on_other: Callable[[int], None],
) -> bool:
    """Handle the pending stop reports; return whether the caller should call again later.

    Args:
        log: receives one line per auxiliary process.
        wake_guard: continues a guard that this process has no permission to signal.
        on_other: receives the pid of each child that stays stopped.
    """
    continued: set[int] = set()
    while (pid := stopped_child()) and pid not in continued:
        try:
            name = _auxiliary_name(pid)
        except OSError:  # out of descriptors or memory; the report is still pending
            return True
        if not stopped_child(pid, consume=True):
            continue
        if not name:
            on_other(pid)
            continue
        continued.add(pid)
        outcome = "continuing it"
        try:
            os.kill(pid, SIGCONT)  # the pid of a child cannot be reused before it is reaped
        except PermissionError as error:
            if name == GUARD and wake_guard is not None:
                wake_guard()
            else:
                outcome = f"cannot continue it: {error.strerror}"
        log(f"{name} (pid {pid}) was stopped by a signal; {outcome}")
    return bool(continued)


def _auxiliary_name(pid: int) -> str:
    """Return the name of a child if it is an auxiliary process, otherwise ""."""
    try:
        name = _read(pid, "comm").rstrip("\n")
        argv = _read(pid, "cmdline").split("\0")
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return ""
    # A process that has only just started has not set its name yet.
    matches = [each for each in (name, argv[0]) if each in _NAMES]
    matches += [each for each in _MODULES if each in argv and "-I" in argv]
    return matches[0] if matches else ""


def _read(pid: int, name: str) -> str:
    with open(f"/proc/{pid}/{name}", "rb") as file:
        return os.fsdecode(file.read(4096))
