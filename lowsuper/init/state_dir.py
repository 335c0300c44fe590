"""Lets a system boot although the disk of its `state-dir` is missing, read-only or full."""

from __future__ import annotations

import os
from collections.abc import Callable

from lowsuper.init.markers import create_marker, has_marker
from lowsuper.linux.paths.statedir import DEFAULT_DIRECTORY
lazy from lowsuper.core.spec.model import MasterSpec

MARKER = "state-in-memory"


def check_at_startup(directory: str, report: Callable[[str], None]) -> None:
    """Decide that this boot keeps its state in memory if a directory is unwritable."""
    if not _is_writable(directory):
        create_marker(MARKER)
        report(f"boot: cannot write to state-dir {directory}; using {DEFAULT_DIRECTORY}")


def apply_decision(spec: MasterSpec) -> MasterSpec:
    """Return a configuration with the state directory of this boot.

    The disk may arrive later, but the running daemons depend on the records and FIFOs in memory.
    Only the records that must outlast the boot stay on the disk.
    """
    if not has_marker(MARKER):
        return spec
    return spec.replace(state_dir=None, lasting_state_dir=spec.state_dir)


def _is_writable(directory: str) -> bool:
    """Return whether files can be created in a directory, once it has been created itself."""
    while directory != "/" and not os.path.lexists(directory):
        directory = os.path.dirname(directory)
    try:
        usage = os.statvfs(directory)
    except OSError:  # as for a link to the missing disk
        return False
    is_full = usage.f_blocks > 0 and usage.f_bavail == 0
    return os.access(directory, os.W_OK) and not is_full
