"""Lets the system's master run without its log file, which may be on a damaged disk."""

from __future__ import annotations

import os
from stat import S_ISFIFO

from lowsuper.core.spec.machine import RUNTIME_DIR
from lowsuper.log.master import open_log

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.spec.model import MasterSpec

MEMORY_LOG = f"{RUNTIME_DIR}/fallback.log"
MEMORY_LOG_BYTES = 512 << 10  # for the file, and again for its one backup


def replace_unwritable_logs(spec: MasterSpec, report: Callable[[str], None]) -> MasterSpec:
    """Return the configuration with `MEMORY_LOG` in place of a log file that cannot be opened."""
    for path in filter(None, (spec.logto, spec.logto2)):
        try:
            _probe(path)
        except OSError as error:
            report(f"boot: cannot open {path}: {error.strerror}; logging to {MEMORY_LOG}")
            return spec.replace(
                logto=MEMORY_LOG,
                logto2=None,
                log_maxsize=MEMORY_LOG_BYTES,
                log_backups=1,
                log_backupname=None,
            )
    return spec


def _probe(path: str) -> None:
    """Raise OSError if a log file cannot be opened or created. Leave no new file behind."""
    if not os.path.exists(path):
        os.close(open_log(path))
        os.unlink(os.path.realpath(path))  # the master may have to create it as another user
    elif not S_ISFIFO(os.stat(path).st_mode):  # closing a FIFO would signal EOF to its reader
        os.close(open_log(path))
