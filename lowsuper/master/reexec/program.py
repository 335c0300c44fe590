"""The command and environment with which lowsuper executes itself again.

The master may have changed to a directory that a daemon can write, so nothing that selects code
may be relative to the working directory.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from errno import EINVAL

import lowsuper
from lowsuper.core.base.errors import KernelError
from lowsuper.linux.paths.safepath import canonical_path

SEARCH_PATHS = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH")
"""The variables that locate the interpreter, its modules and its libraries."""


def find_program(start_directory: str) -> list[str]:
    """Return the command that started this program, without its arguments.

    A relative script path is resolved against `start_directory`.

    Raises:
        KernelError: The command cannot be determined.
    """
    argv = sys.orig_argv[: len(sys.orig_argv) - len(sys.argv) + 1]
    if not argv or not sys.executable:
        raise KernelError("reexec", EINVAL, "", "cannot determine the interpreter's command line")
    if not _runs_script():
        # Without -P, -m and -c search the working directory first.
        safe_path = [] if sys.flags.safe_path else ["-P"]
        return [sys.executable, *safe_path, *argv[1:]]
    options = argv[1:-1]
    script = os.path.join(start_directory, argv[-1])
    if not options and os.path.isfile(script) and os.access(script, os.X_OK):
        return [script]  # an upgrade may have changed the script's #! line
    return [sys.executable, *options, script]


def anchor_search_paths(environ: Mapping[str, str], start_directory: str) -> dict[str, str]:
    """Return the variables to replace, so that the new program searches where this one did."""
    anchored = {}
    for name in SEARCH_PATHS:
        if value := environ.get(name):
            entries = [_anchor(entry, start_directory) for entry in value.split(":")]
            anchored[name] = ":".join(entries)
    package_parent = os.path.dirname(lowsuper.__path__[0])
    if package_parent == canonical_path(start_directory) and not _runs_script():
        # It runs from a checkout, which -P hides.
        others = anchored.get("PYTHONPATH")
        anchored["PYTHONPATH"] = f"{package_parent}:{others}" if others else package_parent
    return {name: value for name, value in anchored.items() if value != environ.get(name)}


def restore_search_paths(originals: Mapping[str, str | None]) -> None:
    """Undo `anchor_search_paths` in the new program, because the daemons inherit the variables."""
    for name, value in originals.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _runs_script() -> bool:
    """Return whether the interpreter was given a file, rather than -m or -c."""
    return sys.orig_argv[-len(sys.argv)] == sys.argv[0]


def _anchor(entry: str, directory: str) -> str:
    """Return an absolute entry of a search path. An empty one means the working directory."""
    is_token = entry.startswith("$")  # ld.so(8) expands $ORIGIN
    return entry if is_token else os.path.join(directory, entry)
