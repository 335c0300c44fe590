"""Resolve and validate the replica sets of a configuration."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from lowsuper.config.values import MAX_NAME_LENGTH
from lowsuper.core.spec.model import ON_DEMAND
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigProblem, EnvChange
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.spec.values import ConfigOrigin

VARIABLE = "REPLICA"


def resolve_sets(daemons: Sequence[DaemonSpec]) -> tuple[DaemonSpec, ...]:
    """Add each replica NAME-N to group NAME, and set $REPLICA."""
    return tuple(
        each.replace(
            groups=(*each.groups, replica_set_of(each)),
            env=(*each.env, EnvChange(VARIABLE, str(each.replica))),
        )
        if each.replica
        else each
        for each in daemons
    )


def find_problems(
    daemons: Sequence[DaemonSpec], find_origin: Callable[[str, str], ConfigOrigin]
) -> Iterator[ConfigProblem]:
    """Yield the name clashes and conflicting keys of replicas, before `resolve_sets`."""
    taken = {each.name for each in daemons}
    taken.update(name for each in daemons for name in each.groups if name != replica_set_of(each))
    for daemon in daemons:
        if not daemon.replica:
            continue
        name = replica_set_of(daemon)
        if name in taken:
            reason = f"another daemon or group is named {name}"
            advice = "rename one of them"
        elif len(daemon.name) > MAX_NAME_LENGTH:
            reason = f"replica names would exceed {MAX_NAME_LENGTH} characters"
            advice = "use a shorter name"
        elif daemon.start == ON_DEMAND:
            reason = "conflicts with start = on-demand"
            advice = "remove one of them"
        elif any(each.name == VARIABLE for each in daemon.env):
            reason = f"conflicts with env = {VARIABLE}=..."
            advice = "rename that variable"
        else:
            continue
        yield ConfigProblem(find_origin(daemon.name, "replicas"), reason, name, advice)


def merge_problems(
    problems: Sequence[ConfigProblem], daemons: Sequence[DaemonSpec]
) -> list[ConfigProblem]:
    """Attribute the problems of replicas to their set, so that each is reported once."""
    sets = {each.name: replica_set_of(each) for each in daemons if each.replica}
    merged: dict[ConfigProblem, ConfigProblem] = {}
    for problem in problems:
        key = renamed = problem.replace(daemon=sets.get(problem.daemon, problem.daemon))
        if renamed.daemon in sets.values():
            key = renamed.replace(origin=problem.origin.replace(value=""))
        merged.setdefault(key, renamed)
    return list(merged.values())
