"""Where the output of daemons goes.

A plain `log = PATH` is opened by the daemon's own helper and written by the daemon: see
`logfile.c` for whom it trusts. What is rotated, or kept in memory, goes through a FIFO to the
log process: see `log.process`, which is imported where there is such a log.
"""

from __future__ import annotations

import os

from lowsuper.log.streams import is_managed
from lowsuper.process.plan import LOG_FD, FdSource

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.values import Output
    from lowsuper.log.process import Logger


STDOUT, STDERR = 1, 2


def plan_output(
    spec: DaemonSpec, output: Output, null_fd: int, logger: Logger | None
) -> tuple[tuple[FdSource, FdSource], str | None]:
    """Return what a daemon's standard output and error become, and the path of LOG_FD.

    Args:
        spec: the daemon.
        output: its `log`; a relative path is taken from the current directory.
        null_fd: /dev/null; stays the caller's.
        logger: has what is rotated.

    Raises:
        KernelError: what is rotated cannot be had.
    """
    # One that a reload has taken out, or given another log, may start again before its end comes.
    if is_managed(spec) and logger is not None and logger.has(spec.name):
        path = os.fsencode(logger.find_fifo(spec.name))
        # For reading as well: it never waits for a reader, and never is without one.
        return (
            FdSource(1, path=path, flags=os.O_RDWR),
            FdSource(2, path=path, flags=os.O_RDWR),
        ), None
    match output.kind:
        case "stdout" | "ring":
            fd = STDOUT
        case "stderr":
            fd = STDERR
        case "null":
            fd = null_fd
        case "open":
            fd = output.fd
        case _:
            return (FdSource(1, LOG_FD), FdSource(2, LOG_FD)), os.path.abspath(output.path)
    return (FdSource(1, fd), FdSource(2, fd)), None
