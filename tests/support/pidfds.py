"""The calls of `os` and `signal` for pidfds, which the Python of conda-forge lacks."""

from __future__ import annotations

import os

from lowsuper.linux import native
from lowsuper.linux.native import pidfd_open

__all__ = ["P_PIDFD", "pidfd_open", "pidfd_send_signal"]

P_PIDFD = 3


def pidfd_send_signal(pidfd: int, number: int) -> None:
    try:
        native.pidfd_send_signal(pidfd, number)
    except OSError as error:
        raise OSError(error.errno, os.strerror(error.errno)) from None  # such as ProcessLookupError
