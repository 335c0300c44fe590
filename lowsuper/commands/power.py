"""`lowsuper poweroff`, `reboot`, `halt` and `kexec`: signal lowsuper-init and show progress."""

from __future__ import annotations

import os
from contextlib import ExitStack

from lowsuper.client import ClientError, WaitTimeoutError
from lowsuper.commands.progress import ProgressLine, ShutdownReporter
from lowsuper.core.base.errors import LowsuperError
lazy from lowsuper.commands.subcommands import Invocation

SIGNALS = {"halt": 37, "poweroff": 38, "reboot": 39, "kexec": 40}
"""SIGRTMIN+3 to SIGRTMIN+6 in glibc's numbering; see lowsuper-init(8)."""

INIT = "lowsuper-init"
INIT_SIGNATURE = b"LOWSUPER_INIT_FD="
"""A string that identifies the lowsuper-init executable regardless of its file name."""
MAX_READ_BYTES = 1 << 22


class NotInitError(LowsuperError):
    """PID 1 is not lowsuper-init, or cannot be signaled by this user."""


def end(call: Invocation) -> int:
    """Shut down the system and report which daemons are still stopping."""
    require_init(call.subcommand)
    if call.has("no-block"):
        signal_init(call.subcommand)
        return 0
    with ExitStack() as stack, ProgressLine(call) as progress:
        try:
            master = stack.enter_context(call.connect())
            pids_visible = master.sees(master.hello())
            responses = master.watch_shutdown(end=call.deadline, asks=False)
            first = next(responses, None)  # subscribe before signaling, to miss no report
        except ClientError:  # lowsuper-init can shut down although the master is missing or stuck
            signal_init(call.subcommand)
            return 0
        reporter = ShutdownReporter(call, progress, pids_visible=pids_visible)
        signal_init(call.subcommand)
        try:
            for response in responses if first is not None else ():
                reporter.update(response)
        except WaitTimeoutError:
            details = "; ".join(reporter.waiting) or "the master is still running"
            raise WaitTimeoutError(
                "timeout", f"timed out after {call.timeout:g} s: {details}"
            ) from None
    return 0


def require_init(subcommand: str) -> None:
    """Raise NotInitError unless PID 1 is lowsuper-init."""
    try:
        with open("/proc/1/comm", encoding="utf-8", errors="replace") as file:
            name = file.read().strip()
    except OSError as error:
        raise NotInitError(f"{subcommand}: cannot read /proc/1/comm: {error.strerror}") from None
    if name != INIT and not has_init_signature():
        raise NotInitError(
            f"{subcommand}: PID 1 is {name}, not {INIT}; use the system's {subcommand} command, or "
            "lowsuper shutdown to stop only the daemons"
        )


def has_init_signature() -> bool:
    """Return whether PID 1 is lowsuper-init installed under another name, such as /init."""
    try:
        with open("/proc/1/exe", "rb") as program:
            return INIT_SIGNATURE in program.read(MAX_READ_BYTES)
    except OSError:
        return False


def signal_init(subcommand: str) -> None:
    """Send lowsuper-init the signal for a shutdown subcommand.

    Raises:
        NotInitError: Permission was denied.
    """
    try:
        os.kill(1, SIGNALS[subcommand])
    except PermissionError:
        raise NotInitError(f"{subcommand}: must be run as root") from None
