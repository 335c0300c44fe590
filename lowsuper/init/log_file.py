"""Lets the system's master run without its log file, which may be on a damaged disk."""

from __future__ import annotations

import os
from stat import S_ISFIFO

from lowsuper.log.master import open_log

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.spec.model import MasterSpec


def drop_unwritable_logs(spec: MasterSpec, report: Callable[[str], None]) -> MasterSpec:
    """Return the configuration without any master log file that cannot be opened."""
    for key, path in (("logto", spec.logto), ("logto2", spec.logto2)):
        if not path:
            continue
        try:
            _probe(path)
        except OSError as error:
            report(f"boot: cannot open {path}: {error.strerror}; ignoring {key}")
            spec = spec.replace(**{key: None})
    return spec


def _probe(path: str) -> None:
    """Raise OSError if a log file cannot be opened or created. Leave no new file behind."""
    if not os.path.exists(path):
        os.close(open_log(path))
        os.unlink(os.path.realpath(path))  # the master may have to create it as another user
    elif not S_ISFIFO(os.stat(path).st_mode):  # closing a FIFO would signal EOF to its reader
        os.close(open_log(path))
