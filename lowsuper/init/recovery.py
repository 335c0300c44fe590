"""Carries the completed oneshots of a boot master over to its successor after a crash.

A master that exits normally has stopped everything, so its successor starts from the beginning.
"""

from __future__ import annotations

import os

from lowsuper.core.base.errors import suppress
from lowsuper.core.daemon.states import DONE, Finished, Starting
from lowsuper.core.spec.machine import RUNTIME_DIR
from lowsuper.core.spec.model import is_scheduled
from lowsuper.linux import proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.core.daemon import State
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.supervisor import Supervisor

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


def record_state(daemon: DaemonSpec, state: State) -> None:
    """Record that a oneshot has completed, or that it is running again."""
    if not _runs_once(daemon):
        return
    path = f"{COMPLETED}/{daemon.name}"
    if isinstance(state, Finished) and state.outcome == DONE:
        os.makedirs(COMPLETED, 0o700, exist_ok=True)  # missing after an upgrade
        with open(path, "wb") as file:
            file.write(os.fsencode(daemon.command.text))
    elif isinstance(state, Starting):
        with suppress(FileNotFoundError):
            os.unlink(path)


def read_completed() -> dict[str, str]:
    """Return the command of each oneshot that an earlier master completed, by name."""
    return {name: proc.read_file(f"{COMPLETED}/{name}") for name in os.listdir(COMPLETED)}


def resume_completed(supervisor: Supervisor, commands: Mapping[str, str]) -> list[str]:
    """Mark the unchanged oneshots as done before the master boots, and return their names."""
    daemons = [
        each
        for each in supervisor.spec.daemons
        if _runs_once(each) and commands.get(each.name) == each.command.text
    ]
    supervisor.resume(supervisor.master, [(each, Finished(0, DONE, 0)) for each in daemons])
    return [each.name for each in daemons]


def _runs_once(daemon: DaemonSpec) -> bool:
    return daemon.kind == "oneshot" and daemon.legion is None and not is_scheduled(daemon)
