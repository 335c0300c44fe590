"""What the master's state says about one daemon, for both `status` and the statistics."""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.control.describe import DaemonRuntimeInfo, name_stage
from lowsuper.core.master.conditions import is_ready
from lowsuper.core.master.dependencies import find_unmet
from lowsuper.core.master.disabled import is_disabled
from lowsuper.core.master.legion import is_disallowed
from lowsuper.core.master.pending import find_pending, find_waiting, replacements_of
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import ON_DEMAND
lazy from lowsuper.core.master import MasterState
lazy from lowsuper.core.master.dependencies import Unmet
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.supervisor import Supervisor


def find_standing(
    supervisor: Supervisor, spec: DaemonSpec, waiting: Unmet | None
) -> DaemonRuntimeInfo:
    """Return the details that explain why a daemon runs or not. The caller adds those of a run."""
    master = supervisor.master
    return DaemonRuntimeInfo(
        waiting=waiting is not None,
        missing=() if waiting is None else waiting.names,
        blocked_by=_find_awaited(supervisor, spec.name) if waiting is None else waiting.lost,
        listens=is_listening(master, spec),
        rollout=name_stage(find_rollout_stage(supervisor, spec.name)),
        standby=find_standby(master, spec),
        disabled=is_disabled(spec, master.disabled),
    )


def find_obstacles(supervisor: Supervisor, names: Iterable[str]) -> dict[str, Unmet]:
    """Map each of these daemons that has a pending start to the dependencies that it awaits."""
    spec = supervisor.spec
    master = supervisor.master
    blockers = find_unmet(spec, master, find_waiting(spec, master, names), supervisor.states)
    for wait in master.order.waits:
        for name in blockers.keys() & wait.starts:
            awaited = tuple(dict.fromkeys(blockers[name].names + wait.exits))
            blockers[name] = blockers[name].replace(names=awaited)
    return blockers


def is_listening(master: MasterState, spec: DaemonSpec) -> bool:
    """Return whether a connection would start a daemon."""
    return spec.start == ON_DEMAND and spec.name not in master.manually_stopped


def find_standby(master: MasterState, spec: DaemonSpec) -> str | None:
    """Return a daemon's legion if this node is not its lord."""
    return spec.legion if is_disallowed(master, spec) else None


def find_rollout_stage(supervisor: Supervisor, name: str) -> str | None:
    """Return a daemon's stage in the unfinished deployment, or None."""
    master = supervisor.master
    if not master.deployment.is_unfinished or name not in supervisor.table.configured:
        return None
    return find_pending(master, name).rollout


def _find_awaited(supervisor: Supervisor, name: str) -> tuple[str, ...]:
    """Return the dependencies that have kept a daemon from getting its new settings."""
    master = supervisor.master
    change = replacements_of(master).get(name)
    if change is None or (name, "skipped") not in master.deployment.outcomes:
        return ()
    index = index_of(supervisor.spec)
    daemon = index.by_name.get(name)  # a reload in progress may have removed it
    required = set(daemon.requires if daemon else ()).difference(master.available_devices)
    names = index.expand(node for node in change.awaited if node in required)
    return tuple(each for each in names if not is_ready(supervisor.states.get(each)))
