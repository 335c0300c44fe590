"""Disabled daemons: a manual stop that only `enable` lifts.

`MasterState.disabled` is a copy of the stored record. It may name replica sets, and daemons that
are not configured at present.
"""

from __future__ import annotations

from lowsuper.core.spec.replicas import replica_set_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container

    from lowsuper.core.master.states import MasterState
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def is_disabled(daemon: DaemonSpec, disabled: Container[str]) -> bool:
    """Return whether a daemon or its replica set is among the disabled names."""
    return daemon.name in disabled or replica_set_of(daemon) in disabled


def keep_stopped(spec: MasterSpec, state: MasterState) -> MasterState:
    """Mark every disabled daemon as stopped manually."""
    if not state.disabled:
        return state
    disabled = frozenset(state.disabled)
    names = (each.name for each in spec.daemons if is_disabled(each, disabled))
    return state.replace(manually_stopped=tuple(dict.fromkeys((*state.manually_stopped, *names))))
