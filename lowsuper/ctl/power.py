"""`lowsuper poweroff`, `reboot`, `halt` and `kexec`: signal lowsuper-init and show progress."""

from __future__ import annotations

import os

from lowsuper.core.errors import LowsuperError
from lowsuper.ctl.waiting import ShutdownTeller, Waiting

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.ctl.verbs import Call

SIGNALS = {"halt": 37, "poweroff": 38, "reboot": 39, "kexec": 40}
"""SIGRTMIN+3 to SIGRTMIN+6 in glibc's numbering; see lowsuper-init(8)."""

INIT = "lowsuper-init"
MARK = b"LOWSUPER_INIT_FD="
"""A string that identifies the lowsuper-init executable regardless of its file name."""
MOST_BYTES = 1 << 22


class NotInitError(LowsuperError):
    """PID 1 is not lowsuper-init, or cannot be signaled by this user."""


def end(call: Call) -> int:
    """Shut down the system and report which daemons are still stopping."""
    from lowsuper.client import ClientError, WaitTimeoutError

    require_init(call.verb)
    if call.has("no-block"):
        send(call.verb)
        return 0
    try:
        master = call.connect()
    except ClientError:  # lowsuper-init can shut down without a running master
        send(call.verb)
        return 0
    with master, Waiting(call) as line:
        teller = ShutdownTeller(call, line, is_seen=master.sees(master.hello()))
        answers = master.watch_shutdown(end=call.end, asks=False)
        first = next(answers, None)  # subscribe before signaling, to miss no report
        send(call.verb)
        try:
            for answer in answers if first is not None else ():
                teller.take(answer)
        except WaitTimeoutError:
            words = "; ".join(teller.waiting) or "the master is still running"
            raise WaitTimeoutError(
                "timeout", f"timed out after {call.timeout:g} s: {words}"
            ) from None
    return 0


def require_init(verb: str) -> None:
    """Raise NotInitError unless PID 1 is lowsuper-init."""
    try:
        with open("/proc/1/comm", encoding="utf-8", errors="replace") as file:
            name = file.read().strip()
    except OSError as error:
        raise NotInitError(f"{verb}: cannot read /proc/1/comm: {error.strerror}") from None
    if name != INIT and not has_mark():
        raise NotInitError(
            f"{verb}: PID 1 is {name}, not {INIT}; use the system's {verb} command, or "
            "lowsuper shutdown to stop only the daemons"
        )


def has_mark() -> bool:
    """Return whether PID 1 is lowsuper-init installed under another name, such as /init."""
    try:
        with open("/proc/1/exe", "rb") as program:
            return MARK in program.read(MOST_BYTES)
    except OSError:
        return False


def send(verb: str) -> None:
    """Send lowsuper-init the signal for a shutdown subcommand.

    Raises:
        NotInitError: Permission was denied.
    """
    try:
        os.kill(1, SIGNALS[verb])
    except PermissionError:
        raise NotInitError(f"{verb}: must be run as root") from None
