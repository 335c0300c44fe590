"""Empty files with which a boot remembers a decision across restarts of its master."""

from __future__ import annotations

import os

from lowsuper.core.spec.machine import RUNTIME_DIR


def create_marker(name: str) -> bool:
    """Create a marker file in the runtime directory; return False if it already exists."""
    os.makedirs(RUNTIME_DIR, 0o755, exist_ok=True)
    try:
        fd = os.open(f"{RUNTIME_DIR}/{name}", os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    except FileExistsError:
        return False
    os.close(fd)
    return True


def has_marker(name: str) -> bool:
    """Return whether a marker has been created during this boot."""
    return os.path.exists(f"{RUNTIME_DIR}/{name}")
