"""Run this copy of lowsuper as a subprocess, for `launch` and `Client.exec`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
lazy from typing import Any

type Command = str | Sequence[str | os.PathLike[str]]

PROGRAM = "import sys; sys.path.append(sys.argv.pop()); from lowsuper import __main__"
"""Runs this copy of lowsuper, even from the working directory, which `-P` omits from sys.path."""


def find_package() -> str:
    """Return the directory that contains the lowsuper package."""
    return os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def build_command(*arguments: str) -> list[str]:
    """Return the command line that runs this copy of lowsuper."""
    return [sys.executable, "-P", "-c", PROGRAM, *arguments, find_package()]


def split_command(command: Command) -> list[str]:
    """Return the arguments of a command. A string is passed to /bin/sh."""
    argv = (
        ["/bin/sh", "-c", command] if isinstance(command, str) else [os.fspath(x) for x in command]
    )
    if not argv:
        raise ValueError("the command must not be empty")
    return argv


def run_exec(
    argv: list[str],
    command: Command,
    *,
    data: str | bytes | None,
    text: bool | None,
    capture_output: bool,
    timeout: float | None,
    check: bool,
) -> subprocess.CompletedProcess[Any]:
    """Run `argv` with `data` as its input. The result and the exceptions name `command`."""
    is_text = not isinstance(data, bytes) if text is None else text
    try:
        done = subprocess.run(
            argv,
            input=data or ("" if is_text else b""),
            errors="surrogateescape" if is_text else None,
            capture_output=capture_output,
            timeout=timeout,
            check=check,
        )
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        error.cmd = command
        raise
    done.args = command
    return done
