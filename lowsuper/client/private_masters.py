"""Find the masters of `launch` and the pytest plugin, in order to name them in an error.

They are never selected, or a command for the development daemons could disturb a running test.
"""

from __future__ import annotations

import os
from contextlib import suppress
from shlex import quote

from lowsuper.control import discovery
from lowsuper.core.base.errors import escape_unprintable
from lowsuper.linux import proc
from lowsuper.linux.paths.safepath import canonical_path
lazy from lowsuper.linux.paths import statedir

MAX_LISTED = 20


def list_options(path: str) -> list[str]:
    """Return the option that selects each of this user's private masters in a file's project."""
    sockets = []
    with suppress(OSError):
        parents = {os.path.dirname(each) for each in proc.list_unix_listeners()}
        directories = (x for x in parents if x.endswith("/.lowsuper") and statedir.is_private(x))
        masters = [each for each in discovery.search(directories) if each.socket]
        path = canonical_path(path)
        sockets = [each.socket for each in masters if are_nested(canonical_path(each.file), path)]
    return [f"--instance {escape_unprintable(quote(x))}" for x in sorted(sockets)[:MAX_LISTED]]


def are_nested(*files: str) -> bool:
    """Return whether the directory of one of the files contains the others, at any depth."""
    directories = [os.path.dirname(each) for each in files]
    return os.path.commonpath(directories) in directories
