"""Stopping and starting daemons as the mounts and links that they require come and go."""

from __future__ import annotations

from lowsuper.core.master import start_order
from lowsuper.core.master.conditions import is_going_down
from lowsuper.core.master.pending import is_stopped, map_running_specs
from lowsuper.core.master.states import ENDED, START, STOPPING
from lowsuper.core.spec.index import index_of
lazy from lowsuper.core.events import DeviceChanged
lazy from lowsuper.core.master.deploy import overlap
lazy from lowsuper.core.master.states import Daemons, MasterState, Names, Result
lazy from lowsuper.core.spec.model import MasterSpec


def record(state: MasterState, event: DeviceChanged) -> MasterState:
    """Store the availability of a device."""

    def update(names: Names, *, is_member: bool) -> Names:
        others = tuple(name for name in names if name != event.device)
        return (*others, event.device) if is_member else others

    return state.replace(
        available_devices=update(state.available_devices, is_member=event.is_available),
        pending_devices=update(state.pending_devices, is_member=event.is_pending),
    )


def on_changed(
    spec: MasterSpec, state: MasterState, event: DeviceChanged, daemons: Daemons
) -> Result:
    """Stop the daemons that have lost a required device, or restart those that waited for it."""
    is_lost = event.device in state.available_devices and not event.is_available
    state = record(state, event)
    if state.phase in (STOPPING, ENDED):
        return state, ()
    if is_lost:
        return _stop_dependents(spec, state, event.device, daemons)
    return start_order.resume_restarts(spec, state, daemons)


def _stop_dependents(spec: MasterSpec, state: MasterState, device: str, daemons: Daemons) -> Result:
    """Stop the daemons that require a device, and queue them to start when it returns."""

    def is_running(name: str) -> bool:
        is_stopping = name in state.order.stop_queue or is_going_down(daemons.get(name))
        return not (is_stopping or is_stopped(state, name, daemons))

    running = map_running_specs(spec, state)
    dependents = [name for name, each in running.items() if device in each.requires]
    names = tuple(filter(is_running, dependents))
    if START not in state.tasks:  # otherwise the pending START task queues them
        configured = index_of(spec).in_file_order(names)
        state = state.with_order(restarting=state.order.restarting.union(configured))
    reason = f"{device} is unavailable"
    return overlap.stop_with_dependents(spec, state, names, reason, daemons)
