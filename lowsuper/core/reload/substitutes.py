"""Successions between a removed dependency and the new one that takes over its port.

A removed dependency usually runs until its dependents have been replaced. That never happens if
they wait for a new dependency that needs its port. The master does not know which ports a program
binds, so it compares what the configuration reveals, but only between two daemons in the same role.
"""

from __future__ import annotations

from lowsuper.core.spec.model import is_alias

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping

    from lowsuper.core.reload.succession import Successions
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def find_substitutes(started: Mapping[str, DaemonSpec], after: MasterSpec) -> Successions:
    """Return (removed, added) for dependencies that a daemon exchanges and that share a port."""
    configured = {each.name: each for each in after.daemons}
    # Daemons with these keys can serve beside a successor; see `succession.find_replacements`.
    removed = {
        name: _find_port_evidence(old)
        for name, old in started.items()
        if not (name in configured or is_alias(old) or old.listen or old.replica or old.overlap)
    }
    pairs = (
        ((old,), (new,))
        for name in configured
        if name in started
        for old in started[name].requires
        if removed.get(old)
        for new in configured[name].requires
        if new in configured and new not in started
        if not removed[old].isdisjoint(_find_port_evidence(configured[new]))
    )
    return tuple(dict.fromkeys(pairs))


def _find_port_evidence(daemon: DaemonSpec) -> set[Hashable]:
    """Return the ports in a service's command, and a probe that another process could satisfy."""
    if daemon.kind == "oneshot":
        return set()
    text = " ".join(daemon.command.argv).replace("--port ", ":").replace("--port=", ":")
    suffixes = (word.rpartition(":")[2] for word in text.split() if ":" in word)
    found: set[Hashable] = {each for each in suffixes if each.isdecimal()}
    if daemon.ready is not None and daemon.ready.kind == "exec":
        found.add((daemon.ready.kind, daemon.ready.target))
    return found
