"""Rule 8 of the plan: a new daemon, the substitute, replaces a removed one in a `requires`.

`recovery` acts on the result if the substitute fails its trial.
"""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.master.pending import select_autostart
from lowsuper.core.spec.model import is_alias
lazy from lowsuper.core.master.states import MasterState
lazy from lowsuper.core.reload.succession import (
    Resolver,
    Wait,
    find_writable_mounts,
    have_common_files,
)
lazy from lowsuper.core.spec.index import DaemonIndex
lazy from lowsuper.core.spec.model import DaemonSpec


def select(state: MasterState, old: DaemonSpec, required: list[DaemonSpec]) -> list[DaemonSpec]:
    """Return the substitutes of a removed daemon, among those that are `required` instead."""
    new = select_autostart(state, required)
    # With the same pidfile, the process is adopted under its new name.
    is_renamed = any(old.pidfile and each.pidfile == old.pidfile for each in new)
    if is_renamed or is_alias(old) or not _is_eligible(old):
        return []
    return list(filter(_is_eligible, new))


def _is_eligible(daemon: DaemonSpec) -> bool:
    return daemon.kind == "simple" and daemon.legion is None


def find_waits(old: DaemonSpec, substitutes: list[DaemonSpec]) -> list[Wait]:
    """Let the substitutes wait that cannot be tried beside a removed daemon.

    Rule 6 covers an equal address or command.
    """
    probe = old.ready if old.ready is not None and old.ready.kind == "exec" else None
    blocked = tuple(
        new.name
        for new in substitutes
        if (probe and probe == new.ready) or find_writable_mounts(old) or find_writable_mounts(new)
    )
    return [Wait((old.name,), blocked)] if blocked else []


def may_return(
    old: DaemonSpec, waits: Iterable[Wait], index: DaemonIndex, resolve: Resolver
) -> bool:
    """Return whether no other daemon gets, and so may convert, the data of a removed one."""
    later = index.select(name for each in waits if old.name in each.exits for name in each.starts)
    return not any(have_common_files(old, each, resolve) for each in later)
