"""Choose the standard output and error of a daemon that has a `log` setting.

For a plain `log = PATH`, the spawn helper opens the file and the daemon writes to it directly;
`pathpolicy.c` and `logfile.c` describe the safety checks. Rotated and in-memory logs pass through a
FIFO to the logger process. Its module, `log.logger`, is imported only when needed.
"""

from __future__ import annotations

import os

from lowsuper.linux.safepath import locate_file
from lowsuper.log.streams import stderr_spec, uses_logger
from lowsuper.process.plan import LOG_FD, OPEN_AS_LOG, FdSource

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.spec.values import OutputTarget
    from lowsuper.log.logger import LoggerClient


STDOUT, STDERR = 1, 2


def plan_output(
    spec: DaemonSpec, output: OutputTarget, null_fd: int, logger: LoggerClient | None
) -> tuple[tuple[FdSource, FdSource], str | None]:
    """Return the sources of a daemon's stdout and stderr, and the path to open as LOG_FD.

    Args:
        output: The `log` setting. A relative path is resolved against the current directory.
        null_fd: A descriptor for /dev/null, owned by the caller.

    Raises:
        KernelError: A rotated or in-memory log cannot be opened.
    """
    # A daemon may still restart after a reload has removed its log from the logger.
    if uses_logger(spec) and logger is not None and logger.has(spec.name):
        path = os.fsencode(logger.ensure_fifo(spec.name))
        # O_RDWR keeps open(2) from blocking and prevents SIGPIPE if the logger dies.
        return (
            FdSource(1, path=path, flags=os.O_RDWR),
            FdSource(2, path=path, flags=os.O_RDWR),
        ), None
    match output.kind:
        case "stdout" | "ring":
            fd = STDOUT
        case "stderr":
            fd = STDERR
        case "null" | "syslog" | "journal":  # a relay sends the records; see `master.relays`
            fd = null_fd
        case "open":
            fd = output.fd
        case _:
            return (FdSource(1, LOG_FD), FdSource(2, LOG_FD)), locate_file(output.path)
    return (FdSource(1, fd), FdSource(2, fd)), None


def plan_stderr(spec: DaemonSpec, null_fd: int, logger: LoggerClient | None) -> FdSource:
    """Return the source of standard error for a daemon that sets `log_stderr`."""
    assert spec.log_stderr is not None
    (_, source), path = plan_output(stderr_spec(spec), spec.log_stderr, null_fd, logger)
    return source if path is None else FdSource(2, path=os.fsencode(path), flags=OPEN_AS_LOG)
