"""A scheduled job stays out of a release until the deployment of that release has succeeded.

It keeps all its earlier settings meanwhile, because old code may not understand the new ones. A job
that has none to keep waits instead, and makes up for its missed runs with one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache

from lowsuper.core.base.record import Record
from lowsuper.core.report.releases import find_accepted
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.master.states import NameSet
lazy from lowsuper.core.report.evidence import ReleaseHistory
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


class HeldJobs(Record):
    """The jobs whose configured release has not been accepted."""

    keeping: NameSet
    waiting: NameSet


def find_held(
    spec: MasterSpec,
    started: Mapping[str, DaemonSpec],
    releases: Mapping[str, tuple[ReleaseHistory, ...]],
    is_missing: Callable[[str], bool],
) -> HeldJobs:
    """Return the jobs that must not run with the settings of `spec` yet."""
    accepted = {link: find_accepted(history) for link, history in releases.items()}
    is_pruned = cache(is_missing)
    index = index_of(spec)
    keeping = set()
    waiting = set()
    for job in filter(is_scheduled, spec.daemons):
        directory = accepted.get(job.release or "")
        if directory is None or directory == job.chdir or is_pruned(directory):
            continue
        if _can_keep(started.get(job.name, job), job, directory):
            keeping.add(job.name)
        elif not any(map(index.dependents, index.nodes_of(job.name))):
            waiting.add(job.name)  # with dependents, the deployment could be waiting for it
    return HeldJobs(frozenset(keeping), frozenset(waiting))


def _can_keep(earlier: DaemonSpec, job: DaemonSpec, accepted: str) -> bool:
    """With `stop_first`, the old code must not run once the migration has begun."""
    return is_scheduled(earlier) and earlier.chdir == accepted and not job.stop_first
