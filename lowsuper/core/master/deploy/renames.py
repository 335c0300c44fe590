"""The end of rule 6 of the plan: an added daemon starts after the removed ones have exited.

It may be one of them under a new name and with another command, and need the data that the old
process writes when it stops. The file does not show that, so every removed daemon counts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from lowsuper.core.spec.model import is_alias, is_connector, is_scheduled
lazy from lowsuper.core.reload.succession import Wait, section_of
lazy from lowsuper.core.spec.model import DaemonSpec


def select_unmatched(
    daemons: Iterable[DaemonSpec], others: Iterable[DaemonSpec]
) -> list[DaemonSpec]:
    """Return those of the added or removed daemons that may have been renamed, and cannot overlap.

    Args:
        others: The other configuration. A section that it has too merely has other `replicas`.
    """
    sections = {section_of(each) for each in others}
    return [
        each
        for each in daemons
        if not (each.overlap or is_alias(each) or is_connector(each))
        if section_of(each) not in sections
    ]


def find_takers(waits: Iterable[Wait], removed: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Map removed daemons to those that take over one of their resources."""
    takers: dict[str, tuple[str, ...]] = {}
    for wait in waits:
        for name in wait.exits if wait.starts else ():
            if name in removed:
                takers[name] = (*takers.get(name, ()), *wait.starts)
    return takers


def find_waits(
    leaving: list[DaemonSpec], added: list[DaemonSpec], takers: Mapping[str, tuple[str, ...]]
) -> list[Wait]:
    """Let the added daemons wait for the leaving ones.

    Two daemons that are each recognized by a resource do not wait for each other's predecessor.
    Only a job waits for a job, since `apply` waits for neither.
    """
    recognized = {name for names in takers.values() for name in names}
    services = [each.name for each in leaving if not is_scheduled(each)]
    jobs = tuple(each.name for each in leaving if is_scheduled(each))
    names = [each.name for each in added]
    waits = (
        Wait(tuple(x for x in services if x not in takers), tuple(names)),
        Wait(
            tuple(x for x in services if x in takers),
            tuple(x for x in names if x not in recognized),
        ),
        Wait(jobs, tuple(x.name for x in added if is_scheduled(x) and x.name not in recognized)),
    )
    return [each for each in waits if each.exits and each.starts]
