"""The availability of replica sets: one serving replica keeps the set's dependents running."""

from __future__ import annotations

from lowsuper.core.daemon import Up
from lowsuper.core.spec.replicas import as_configured, replica_set_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

    from lowsuper.core.master.states import Daemons, Names
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def exclude_covered(spec: MasterSpec, names: Collection[str], daemons: Daemons) -> Names:
    """Return the stopping daemons `names`, without replicas that another replica covers for."""
    available = {
        replica_set_of(each)
        for each in spec.daemons
        if each.replica and each.name not in names and _is_serving(each.name, daemons)
    }
    required = {as_configured(each, name) for each in spec.daemons for name in each.requires}
    covered = {each.name for each in spec.daemons if replica_set_of(each) in available}
    return tuple(name for name in names if name in required or name not in covered)


def exclude_available(daemon: DaemonSpec, unmet: Names, daemons: Daemons) -> Names:
    """Return the `unmet` dependencies, without the members of sets that have a serving replica."""
    serving = (name for name in (*daemon.requires, *daemon.wants) if _is_serving(name, daemons))
    available = {as_configured(daemon, name) for name in serving}.intersection(daemon.replica_sets)
    return tuple(name for name in unmet if as_configured(daemon, name) not in available)


def _is_serving(name: str, daemons: Daemons) -> bool:
    state = daemons.get(name)
    return isinstance(state, Up) and state.ready
