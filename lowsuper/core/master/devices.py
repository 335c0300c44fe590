"""Stopping and starting daemons as the mounts and links that they require come and go."""

from __future__ import annotations

from lowsuper.core.master import dependencies, legion, requests
from lowsuper.core.master.states import ENDED, START, STOPPING

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.events import DeviceChanged
    from lowsuper.core.master.states import Actions, Daemons, MasterState, Names, Result
    from lowsuper.core.spec.model import MasterSpec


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
    """Stop the daemons that have lost a required device, or start those that waited for it."""
    is_lost = event.device in state.available_devices and not event.is_available
    state = record(state, event)
    if state.phase in (STOPPING, ENDED):
        return state, ()
    if is_lost:
        return _stop_dependents(spec, state, event.device, daemons)
    state, restarts = dependencies.resume_restarts(spec, state, daemons)
    starts: Actions = ()
    if state.waiting:
        state, starts = dependencies.start_waiting(spec, state, daemons)
    return state, (*restarts, *starts)


def _stop_dependents(spec: MasterSpec, state: MasterState, device: str, daemons: Daemons) -> Result:
    """Stop the daemons that require a device, and queue them to start when it returns."""
    queued = {name for name, _ in state.stop_queue}

    def is_running(name: str) -> bool:
        is_stopping = name in queued or legion.is_going_down(daemons.get(name))
        return not (is_stopping or requests.is_stopped(state, name, daemons))

    dependents = [each.name for each in spec.daemons if device in each.requires]
    names = tuple(filter(is_running, dependents))
    old = [alias for name, alias in state.old_instances if name in dependents and is_running(alias)]
    if START not in state.tasks:  # otherwise the pending START task queues them
        state = state.replace(restarting=tuple(dict.fromkeys((*state.restarting, *names))))
    reason = f"{device} is unavailable"
    return dependencies.stop_with_dependents(spec, state, (*names, *old), reason, daemons)
