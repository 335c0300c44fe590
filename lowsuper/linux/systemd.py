"""What a process can learn about the systemd that manages it."""

from __future__ import annotations

import os
lazy import subprocess

MAIN_PID_VARIABLE = "SYSTEMD_EXEC_PID"
QUERY_TIMEOUT = 5.0  # seconds


def is_booted() -> bool:
    """Return whether systemd is the init system; see sd_booted(3)."""
    return os.path.isdir("/run/systemd/system")


def is_main_process(pid: int) -> bool:
    """Return whether systemd has executed this process itself (systemd 248)."""
    return os.environ.get(MAIN_PID_VARIABLE) == str(pid)


def is_journal(fd: int) -> bool:
    """Return whether a descriptor leads to the journal, which reads `<PRIORITY>` prefixes."""
    status = os.fstat(fd)
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def read_unit(unit: str, *properties: str) -> dict[str, str]:
    """Return those properties of a system unit that can be read. This blocks."""
    argv = ["systemctl", "show", f"--property={','.join(properties)}", "--", unit]
    try:
        output = subprocess.check_output(
            argv, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=QUERY_TIMEOUT
        )
    except OSError, subprocess.SubprocessError:
        return {}
    return dict(line.split("=", 1) for line in os.fsdecode(output).splitlines() if "=" in line)
