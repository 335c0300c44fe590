"""Which published ports are open.

A port belongs to the member that publishes it, with the settings that this member runs with. It
therefore changes when a deployment reaches the member, and returns if the member is reverted.
"""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.master import disabled, legion, selection
from lowsuper.core.master.conditions import is_serving
from lowsuper.core.master.pending import find_pending, find_waiting, is_stopped
from lowsuper.core.master.states import RELOADING
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import MANUAL, connector_name
from lowsuper.core.spec.publish import select_for_pasta
lazy from lowsuper.core.master.states import Daemons, MasterState
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.publish import PortProtocol, PublishedPort


def is_connected(spec: MasterSpec, state: MasterState, connector: str, daemons: Daemons) -> bool:
    """Return whether a network keeps its ports. It does so while its connector restarts."""
    if not is_stopped(state, connector, daemons):
        return True
    return bool(find_pending(state, connector).start or find_waiting(spec, state, (connector,)))


def is_occasional(member: DaemonSpec) -> bool:
    """Return whether a member runs only at times, so that no other member waits for its ports."""
    return member.start == MANUAL or member.legion is not None


def is_idle(spec: MasterSpec, state: MasterState, member: DaemonSpec, daemons: Daemons) -> bool:
    """Return whether a member's ports must be closed: another member may answer in its place."""
    name = member.name
    if disabled.is_disabled(member, state.disabled) or legion.is_disallowed(state, member):
        return True
    if selection.is_left_out(spec, state, name):
        return True
    needs_process = member.start == MANUAL or name not in index_of(spec).by_name
    is_down = is_stopped(state, name, daemons) and name not in state.order.restarting
    return needs_process and is_down


def list_publishers(
    spec: MasterSpec, state: MasterState, started: Iterable[DaemonSpec], daemons: Daemons
) -> list[DaemonSpec]:
    """Return the members whose ports are bound. Those that serve come first."""
    # A reload may start the next user of a port before it has stopped the member.
    members = spec.daemons if state.phase == RELOADING else started
    publishers = [
        each
        for each in members
        if each.publish and each.network and not is_idle(spec, state, each, daemons)
    ]
    return sorted(publishers, key=lambda each: not is_serving(daemons.get(each.name)))


def assign_ports(
    publishers: Iterable[DaemonSpec], connector: DaemonSpec
) -> dict[PublishedPort, DaemonSpec]:
    """Map the forwarded ports of a network to their members. `connector` is as it was started.

    During a deployment, two members may want the same host port. The first one gets it.
    While the suffix /pasta is added or removed, pasta comes before them all.
    """
    owners = {}
    by_number: dict[int, list[PublishedPort]] = {}
    for port in select_for_pasta(connector.publish):
        by_number.setdefault(port.host_port, []).append(port)
    for member in publishers:
        if connector_name(member.network or "") != connector.name:
            continue
        for port in member.publish:
            rivals = by_number.setdefault(port.host_port, [])
            if port.is_forwarded and not any(map(port.conflicts_with, rivals)):
                rivals.append(port)
                owners[port] = member
    return owners


def decide_pasta_ports(
    publishers: Iterable[DaemonSpec], connector: DaemonSpec, *, has_forwarder: bool
) -> dict[tuple[int, PortProtocol], bool]:
    """Return whether each host port that a connector's pasta carries must be open."""
    wanted: set[tuple[int, PortProtocol]] = set()
    for member in publishers:
        if connector_name(member.network or "") == connector.name:
            wanted.update((port.host_port, port.protocol) for port in member.publish)
    carried = select_for_pasta(connector.publish) if has_forwarder else connector.publish
    keys = [(port.host_port, port.protocol) for port in carried]
    return {key: key in wanted for key in keys}
