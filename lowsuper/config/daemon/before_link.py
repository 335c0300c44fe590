"""The combinations in which a oneshot cannot run before its `release` link moves."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from lowsuper.config.key_problem import KeyProblem
from lowsuper.core.reload.succession import section_of
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled, starts_with_master
lazy from lowsuper.core.spec.index import DaemonIndex
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def find_problems(spec: MasterSpec) -> Iterator[KeyProblem]:
    """Yield each `before_link` key that cannot work."""
    index = index_of(spec)
    for daemon in spec.daemons:
        if daemon.before_link and daemon.replica <= 1:
            yield from _check_oneshot(index, daemon)
        if daemon.stop_first and daemon.replica <= 1:
            yield from _check_stop_first(index, daemon)


def _check_oneshot(index: DaemonIndex, daemon: DaemonSpec) -> Iterator[KeyProblem]:
    if is_scheduled(daemon):
        reason = "conflicts with a schedule, since a deployment starts no job"
        advice = "remove one of them"
    elif daemon.kind != "oneshot":
        reason = "requires type = oneshot"
        advice = "set it only for a migration or a smoke test"
    elif not daemon.release:
        reason = "has no effect without release"
        advice = "add release = LINK"
    elif not starts_with_master(daemon):
        reason = f"conflicts with start = {daemon.start}"
        advice = "remove one of them"
    elif late := _find_late_dependency(index, daemon):
        reason = f"it depends on {late}, which gets the new release only after the link has moved"
        advice = f"remove the dependency, or make {late} a oneshot with before_link"
    else:
        return
    yield KeyProblem("before_link", reason, advice, daemon=daemon.name)


def _find_late_dependency(index: DaemonIndex, daemon: DaemonSpec) -> str:
    upstream = _list_upstream(index, daemon, ("requires", "wants", "after"))
    late = (each for each in upstream if each.release and not each.before_link)
    return next(map(section_of, late), "")


def _check_stop_first(index: DaemonIndex, daemon: DaemonSpec) -> Iterator[KeyProblem]:
    upstream = _list_upstream(index, daemon, ("requires",))
    early = next((section_of(each) for each in upstream if each.before_link), "")
    if early:
        reason = f"conflicts with before_link of {early}, beside which the old release serves"
        yield KeyProblem("stop_first", reason, "remove one of them", daemon=daemon.name)


def _list_upstream(index: DaemonIndex, daemon: DaemonSpec, keys: Iterable[str]) -> list[DaemonSpec]:
    """Return the direct and indirect dependencies that these keys give a daemon."""
    found = [daemon]
    seen = {daemon.name}
    for each in found:  # grows
        names = {*index.expand(node for key in keys for node in getattr(each, key))} - seen
        seen |= names
        found += index.select(names)
    return found[1:]
