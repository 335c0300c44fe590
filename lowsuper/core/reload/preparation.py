"""The step of `apply --release` in which the `before_link` oneshots run in the new release.

It is an `apply` of the active configuration, in which only these oneshots and their dependencies
are replaced. So no other daemon or job can reach the release, and the next read of the files ends
the step. `MasterSpec.ahead` names the replaced daemons. That `apply` leaves all others as they are,
even if an earlier deployment has kept them from the active configuration.
"""

from __future__ import annotations

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.reload.succession import section_of
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import generation_of
lazy from lowsuper.core.spec.index import Names
lazy from lowsuper.core.spec.model import MasterSpec


def list_ahead(spec: MasterSpec) -> Names:
    """Return the `before_link` oneshots and all that they depend on, dependencies first."""
    index = index_of(spec)
    found: dict[str, None] = {}
    seen = set[str]()
    todo = [(each.name, False) for each in reversed(spec.daemons) if each.before_link]
    while todo:
        name, has_dependencies_listed = todo.pop()
        if has_dependencies_listed:
            found[name] = None
        elif name not in seen:
            seen.add(name)
            todo.append((name, True))
            nodes = index.cohort_of[name].nodes if name in index.cohort_of else ()
            todo += ((each, False) for each in reversed(index.expand(nodes)))
    return tuple(found)


def take_ahead(active: MasterSpec, new: MasterSpec) -> MasterSpec:
    """Return the active configuration with the daemons of `list_ahead` from the new one.

    Raises:
        LowsuperError: There are none.
    """
    names = list_ahead(new)
    if not names:
        raise LowsuperError("--release: the configuration has changed meanwhile; try again")
    taken = index_of(new).select(names)
    sections = {section_of(each) for each in taken}
    daemons = {
        each.name: each
        for each in active.daemons
        if each.name in names or section_of(each) not in sections  # no surplus replicas
    }
    # The options stay as they are until the link has moved, but the release may need new variables.
    inherited = generation_of(new)
    generation = None if inherited == generation_of(active) else inherited
    for each in taken:
        daemons[each.name] = each.replace(generation=generation) if each.before_link else each
    return active.replace(daemons=tuple(daemons.values()), ahead=names)
