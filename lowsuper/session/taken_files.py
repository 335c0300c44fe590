"""Keep a test run away from the pidfiles and the FIFO of a master that is already running."""

from __future__ import annotations

import os
from collections.abc import Callable

lazy from lowsuper.control import fifo
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.pidfile.file import read_pidfile


class TakenFiles:
    """Knows which files were in use when the run first met them. Later, it may use them itself."""

    def __init__(self) -> None:
        self._known: dict[str, bool] = {}

    def omit(self, spec: MasterSpec) -> MasterSpec:
        """Return a configuration without the options that name the files of another master."""
        has_root = spec.jail is not None and spec.jail.has_separate_root  # `chdir` is inside it
        directory = "" if has_root else spec.chdir or ""

        def is_taken(path: str, is_in_use: Callable[[str], bool]) -> bool:
            path = os.path.join(directory, path)
            if path not in self._known:
                self._known[path] = is_in_use(path)
            return self._known[path]

        for field in ("pidfile", "pidfile2", "safe_pidfile"):
            path = getattr(spec, field)
            if path and is_taken(path, _names_other_process):
                spec = spec.replace(**{field: None})
        # All or none, because the slots are selected by their position.
        taken_slots = [each for each in spec.master_fifo if is_taken(each, fifo.is_in_use)]
        return spec.replace(master_fifo=()) if taken_slots else spec


def _names_other_process(pidfile: str) -> bool:
    pid = read_pidfile(pidfile).pid
    if not pid or pid == os.getpid():
        return False
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True
