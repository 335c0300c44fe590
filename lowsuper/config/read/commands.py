"""Run the command of `@(exec://...)` for the configuration reader."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Mapping

from lowsuper.config.read import streams
from lowsuper.config.read.streams import TooLargeError, UnreadableError
from lowsuper.core.base.signals import SIGKILL
lazy from lowsuper.config.read.requests import RunCommand


def run_command(command: RunCommand, environ: Mapping[str, str]) -> str:
    """Run a shell command and return its standard output.

    Raises:
        UnreadableError: The command fails, times out or prints too much.
    """
    with subprocess.Popen(
        ["/bin/sh", "-c", command.text],
        cwd=command.directory or None,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        env=dict(environ),
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        try:
            os.set_blocking(process.stdout.fileno(), False)
            output = streams.read_all(process.stdout.fileno())
            status = process.wait(streams.TIMEOUT)
        except TooLargeError:
            _kill_group(process.pid)
            reason = f"command output is larger than {streams.MAX_BYTES >> 20} MiB"
            raise UnreadableError(f"{reason}; let it print only the value") from None
        except UnreadableError, subprocess.TimeoutExpired:
            _kill_group(process.pid)
            raise UnreadableError(f"command timed out after {streams.TIMEOUT:.0f} s") from None
    if status:
        raise UnreadableError(f"command exited with status {status}")
    return streams.decode(output)


def _kill_group(pid: int) -> None:
    """Kill the process group of a child that has not been reaped yet."""
    try:
        os.killpg(pid, SIGKILL)
    except OSError as error:
        # The command may have exited meanwhile.
        if error.errno != errno.ESRCH:
            raise
