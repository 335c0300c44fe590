"""Find host paths that a container may have redirected with a link in one of its mounts.

The path policy trusts root's links, and cannot tell a container's root from the host's. A path that
enters a directory to which such a root can write must therefore stay in that directory.
"""

from __future__ import annotations

import os

from lowsuper.config.paths import list_daemon_paths, list_jail_paths, list_master_paths
from lowsuper.core.spec.values import ConfigProblem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from lowsuper.config.paths import ConfiguredPath
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def list_exposed(spec: MasterSpec) -> set[str]:
    """Return the host directories in which a confined root can create links that belong to root."""
    if (jail := spec.jail) is None:
        mounts = [x for each in spec.daemons if each.image_ids[:1] == (0,) for x in each.mounts]
    elif jail.users is None:
        mounts = list(jail.keeps) if jail.image else []
    else:
        mounts = [each for each in jail.keeps if each.mapped]
    return {each.source for each in mounts if not each.read_only}


def check_master(spec: MasterSpec) -> list[ConfigProblem]:
    """Return an error for each path of the master or its jail that leaves an exposed directory."""
    if not (exposed := list_exposed(spec)):
        return []
    return list(_check((*list_master_paths(spec), *list_jail_paths(spec)), exposed))


def check_daemon(daemon: DaemonSpec, exposed: Collection[str]) -> ConfigProblem | None:
    """Return an error if one of a daemon's host paths leaves an exposed directory."""
    return next(_check(list_daemon_paths(daemon, is_root=True), exposed), None) if exposed else None


def _check(paths: Iterable[ConfiguredPath], exposed: Collection[str]) -> Iterator[ConfigProblem]:
    directories = set(map(os.path.realpath, exposed))
    for each in paths:
        if each.root is None and (directory := _find_left(each.path, directories)):
            reason = f"a link leads out of {directory}, which root in a container can modify"
            advice = "remove the link, or specify its target"
            yield ConfigProblem(each.origin, reason, each.daemon, advice)


def _find_left(path: str, directories: Collection[str]) -> str:
    """Return one of the directories that a path enters but does not end in, or ""."""
    parent, target = os.path.abspath(path), f"{os.path.realpath(path)}/"
    while parent != (parent := os.path.dirname(parent)):
        reached = f"{os.path.realpath(parent)}/"
        for each in directories:
            if reached.startswith(f"{each}/") and not target.startswith(f"{each}/"):
                return each
    return ""
