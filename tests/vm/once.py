"""Build files once and share them between test processes."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path

import pytest


def find_shared(factory: pytest.TempPathFactory) -> Path:
    """Return a private directory shared by all pytest-xdist workers."""
    base = factory.getbasetemp()
    shared = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "shared"
    shared.mkdir(exist_ok=True)
    return shared


def make_once(path: Path, make: Callable[[Path], object]) -> Path:
    """Create `path` atomically if it is missing, and return it.

    `make` writes the file to the path that it receives. Concurrent callers wait for the first.
    """
    with path.with_name(f"{path.name}.lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            partial = path.with_name(f"{path.name}.part")
            make(partial)
            partial.rename(path)
    return path
