"""Facts about a jail's processes that `lowsuper enter` reads from /proc.

A mark is an empty memfd that a process keeps open. Unlike a response on the control socket, it is
there if the master hangs, has another runtime directory or has yet to open that socket.
"""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.linux import native

OUTSIDE = "lowsuper-outside"
"""The process supervises or creates a jail, so its root and namespaces are not the jail's."""
CONFINED = "lowsuper-confined"
"""The process is PID 1 of a jail in which root has fewer capabilities than the master."""
FILTERED = "lowsuper-filtered"
"""The daemons of that jail also have a system call filter."""


def add(mark: str) -> int:
    """Mark this process until the returned descriptor is closed."""
    return native.move_high(native.memfd_create(mark))


def read(directory: str) -> set[str]:
    """Return the marks of the process with this directory in /proc; none if it has exited."""
    marks = set()
    with suppress(OSError):
        for fd in os.listdir(f"{directory}/fd"):
            with suppress(OSError):  # it was closed meanwhile
                target = os.readlink(f"{directory}/fd/{fd}")
                if target.startswith("/memfd:"):
                    marks.add(target.removeprefix("/memfd:").removesuffix(" (deleted)"))
    return marks
