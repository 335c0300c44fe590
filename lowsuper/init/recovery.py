"""Carries the completed oneshots of a boot master over to its successor after a crash.

A master that exits normally has stopped everything, so its successor starts from the beginning.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from lowsuper.core.daemon.states import DONE, Down, Finished, Starting
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.machine import RUNTIME_DIR
from lowsuper.core.spec.model import is_scheduled
from lowsuper.linux import proc
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.supervisor import Supervisor

# No instance can have these names.
RUNNING = f"{RUNTIME_DIR}/.running"
"""Has one byte for each master that has started since the last normal exit."""
COMPLETED = f"{RUNTIME_DIR}/.completed"
"""Has a file for each completed oneshot, which contains its command."""


def record_start() -> int:
    """Record that a master is running, and return how many have crashed in a row before it."""
    os.makedirs(COMPLETED, 0o700, exist_ok=True)
    with open(RUNNING, "ab") as file:
        crashes = file.tell()
        file.truncate(crashes + 1)  # needs no free space
    return crashes


def record_exit(*, was_up: bool) -> None:
    """Record a normal exit. A failed start leaves the completed oneshots to the next master."""
    with suppress(OSError):  # the master has dropped its privileges
        for name in os.listdir(COMPLETED) if was_up else ():
            os.unlink(f"{COMPLETED}/{name}")
        os.unlink(RUNNING)


def record_state(daemon: DaemonSpec, state: State, *, is_exiting: bool) -> None:
    """Record that a oneshot has completed, or that it was stopped or is running again.

    The stops of an exiting master are left to `record_exit`.
    """
    if not _runs_once(daemon):
        return
    path = f"{COMPLETED}/{daemon.name}"
    if isinstance(state, Finished) and state.outcome == DONE:
        os.makedirs(COMPLETED, 0o700, exist_ok=True)  # missing after an upgrade
        with open(path, "wb") as file:
            file.write(os.fsencode(daemon.command.text))
    elif isinstance(state, Starting) or (isinstance(state, Down) and not is_exiting):
        with suppress(FileNotFoundError):
            os.unlink(path)


def read_completed() -> dict[str, str]:
    """Return the command of each oneshot that an earlier master completed, by name."""
    return {name: proc.read_file(f"{COMPLETED}/{name}") for name in os.listdir(COMPLETED)}


def resume_completed(supervisor: Supervisor, commands: Mapping[str, str]) -> list[str]:
    """Mark the oneshots that need no rerun as done before the master boots; return their names."""
    # A completed oneshot is repeated only if it was stopped, has a new command, belongs to a
    # legion, or depends on a plain daemon or a repeated oneshot, or if the master had dropped its
    # privileges.
    unchanged = [
        each
        for each in supervisor.spec.daemons
        if _runs_once(each) and commands.get(each.name) == each.command.text
    ]
    outdated = _find_outdated(supervisor.spec, {each.name for each in unchanged})
    for name in outdated:  # this master may also crash before they start
        with suppress(OSError):
            os.unlink(f"{COMPLETED}/{name}")
    daemons = [each for each in unchanged if each.name not in outdated]
    supervisor.resume(supervisor.master, [(each, Finished(0, DONE, 0)) for each in daemons])
    return [each.name for each in daemons]


def _find_outdated(spec: MasterSpec, completed: set[str]) -> set[str]:
    """Return the completed oneshots that depend, also indirectly, on a daemon that starts again.

    Their work may have been lost with that daemon, and their dependents must wait for it. Smart
    daemons survive a crash of the master.
    """
    index = index_of(spec)
    outdated = set[str]()
    starting = [x.name for x in spec.daemons if x.pidfile is None and x.name not in completed]
    while starting:
        for node in index.nodes_of(starting.pop()):
            for cohort in index.dependents(node):
                added = (cohort.names & completed) - outdated
                outdated |= added
                starting.extend(added)
    return outdated


def _runs_once(daemon: DaemonSpec) -> bool:
    return daemon.kind == "oneshot" and daemon.legion is None and not is_scheduled(daemon)
