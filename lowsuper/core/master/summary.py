"""A one-line summary of the daemons that have failed or are awaited."""

from __future__ import annotations

from lowsuper.core.daemon import Backoff, Stopping, Up
from lowsuper.core.master import conditions
from lowsuper.core.master.pending import find_serving_old_instances, find_waiting, is_set_aside
from lowsuper.core.spec.model import starts_with_master
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master.states import Daemons, MasterState
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

MAX_NAMES = 5  # for each label


def summarize(spec: MasterSpec, master: MasterState, daemons: Daemons) -> str:
    """Return text such as `1 of 2 daemons up; failed: web`, or "" if all is as configured."""
    waiting = find_waiting(spec, master, (each.name for each in spec.daemons))
    groups = dict[str, list[str]]()
    states = {each.name: daemons.get(each.name) for each in spec.daemons}
    for name, old_instance in find_serving_old_instances(master, daemons).items():
        if name in states and is_set_aside(master, name, daemons):
            states[name] = daemons[old_instance]
    for each in spec.daemons:
        if label := _find_label(each, states[each.name], is_waiting=each.name in waiting):
            groups.setdefault(label, []).append(each.name)
    if not groups:
        return ""
    up = sum(map(conditions.is_ready, states.values()))
    parts = [f"{up} of {len(spec.daemons)} daemons up"]
    for label, names in sorted(groups.items()):
        more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
        parts.append(f"{label}: {', '.join(names[:MAX_NAMES])}{more}")
    return "; ".join(parts)


def _find_label(daemon: DaemonSpec, state: State | None, *, is_waiting: bool) -> str:
    if conditions.is_ready(state):
        return "" if conditions.is_healthy(state) else "unhealthy"
    if conditions.has_failed(state):
        return "failed"
    if isinstance(state, Backoff):
        return "waiting" if state.awaits_dependencies else "failing"
    if conditions.is_inactive(state):
        is_expected = starts_with_master(daemon) and daemon.legion is None
        return "waiting" if is_waiting else "stopped" if is_expected else ""
    if isinstance(state, Stopping):
        return "stopping"
    return "running" if daemon.kind == "oneshot" and isinstance(state, Up) else "not ready"
