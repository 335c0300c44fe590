"""Keeps the pidfile of a killed container from blocking a converted daemon."""

from __future__ import annotations

import re

lazy from lowsuper.convert.model import ConvertedConfig

# For example, "celery -A shop beat --pidfile=celery.pid". Celery expands %n and %I itself.
_CELERY_PIDFILE = re.compile(r"\bcelery\s.*--pidfile[= ]([\w./][\w./-]*)(?:\s|$)")


def remove_stale(config: ConvertedConfig) -> None:
    """Add a `pre_start` that removes Celery's pidfile if it is older than the container or boot.

    Celery does not start if another process has the PID in that file. Other supervisors get away
    with it, because they give it the same PID in each container. A daemon with the `pidfile` key
    needs no help; see `pidfile.leftover`.
    """
    for daemon in config.daemons:
        match = _CELERY_PIDFILE.search(daemon.get("command"))
        if match is not None and not daemon.find("pidfile", "image"):
            daemon.set("pre_start", f"-{removal_command(match[1])}")


def removal_command(path: str) -> str:
    """Return a command that removes a regular file if it is older than the container or boot."""
    # /proc has the time of its mount. /proc/1 would have that of its latest uncached lookup.
    # The shell is explicit, because `expand_command = systemd` runs commands without one.
    return f"sh -c '[ ! -f {path} ] || [ {path} -nt /proc ] || rm -f {path}'"
