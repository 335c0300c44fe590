"""Find host paths that a container may have redirected with a link in one of its mounts.

The path policy trusts root's links, and cannot tell a container's root from the host's. A path that
enters a directory to which such a root can write must therefore stay in that directory.
"""

from __future__ import annotations

import os
from errno import EPERM

from lowsuper.config.paths import list_daemon_paths, list_jail_paths, list_master_paths
from lowsuper.core.base.errors import KernelError, suppress
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.linux import pathpolicy

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from lowsuper.config.paths import ConfiguredPath
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

_MAX_LINKS = 40  # as in path_resolution(7)
_REASON = "a link leads out of {}, which root in a container can modify"
_ADVICE = "remove the link, or specify its target"


def list_exposed(spec: MasterSpec) -> set[str]:
    """Return the host directories in which a confined root can create links that belong to root."""
    if (jail := spec.jail) is None:
        mounts = [x for each in spec.daemons if each.image_ids[:1] == (0,) for x in each.mounts]
    elif jail.users is None:
        mounts = list(jail.keeps) if jail.image else []
    else:
        mounts = [each for each in jail.keeps if each.mapped]
    exposed = {each.source for each in mounts if not each.read_only}
    if jail and jail.root and jail.users is not None and not (jail.image or jail.overlay):
        exposed.add(jail.root)  # it is mapped too
    return exposed


def check_master(spec: MasterSpec) -> list[ConfigProblem]:
    """Return an error for each path of the master or its jail that leaves an exposed directory."""
    if not (exposed := list_exposed(spec)):
        return []
    return list(_check((*list_master_paths(spec), *list_jail_paths(spec)), exposed))


def check_daemons(spec: MasterSpec, daemons: Iterable[DaemonSpec]) -> list[ConfigProblem]:
    """Return an error for each path that `require_daemon` would refuse for one of `daemons`."""
    if spec.jail is not None or not (exposed := list_exposed(spec)):
        return []
    paths = (x for each in daemons if each.image for x in list_daemon_paths(each, is_root=True))
    return list(_check((each for each in paths if each.path.startswith("/")), exposed))


def check_inputs(spec: MasterSpec, inputs: Iterable[tuple[str, str]]) -> list[ConfigProblem]:
    """Return an error for each redirected file whose contents are in the configuration.

    `inputs` has the path of each file, and its resolved path at the time when it was read.
    """
    exposed = list_exposed(spec)
    origin = ConfigOrigin(spec.files[0] if spec.files else "command line", 0, "", "")
    return [
        ConfigProblem(origin, f"{path}: {_REASON.format(directory)}", advice=_ADVICE)
        for path, target in inputs
        if (directory := find_left(path, exposed, target))
    ]


def guard(spec: MasterSpec) -> None:
    """Check the files of the master and of the daemons in images whenever this process opens one.

    The helper opens the sources of mounts; see `require_daemon` and `require_jail`.
    """
    exposed = list_exposed(spec)
    if not exposed:
        pathpolicy.guard(None)
        return
    daemons = (each.replace(mounts=()) for each in spec.daemons if each.image is not None)
    paths = [x for each in daemons for x in list_daemon_paths(each, is_root=True)]
    guarded = {each.path for each in (*list_master_paths(spec), *paths) if each.root is None}

    def find_redirection(path: str) -> str:
        if "\0" in path or not (directory := find_left(path, exposed)):
            return ""
        path = os.path.abspath(path)
        names = {path, path.rstrip("0123456789").removesuffix(".")}  # a log and its backups
        if names.isdisjoint(map(os.path.abspath, guarded)):
            return ""
        return f"{_REASON.format(directory)}; {_ADVICE}"

    pathpolicy.guard(find_redirection)


def require_daemon(daemon: DaemonSpec, exposed: Collection[str]) -> None:
    """Raise KernelError if one of a daemon's host paths leaves an exposed directory."""
    _require(list_daemon_paths(daemon, is_root=True), exposed)


def require_jail(spec: MasterSpec) -> None:
    """Raise KernelError if a path from which a jail is built leaves an exposed directory."""
    _require(list_jail_paths(spec), list_exposed(spec))


def _require(paths: Iterable[ConfiguredPath], exposed: Collection[str]) -> None:
    if exposed and (problem := next(_check(paths, exposed), None)):
        origin, advice = problem.origin, f"{problem.reason}; {problem.advice}"
        raise KernelError(origin.key, EPERM, origin.value, advice)


def _check(paths: Iterable[ConfiguredPath], exposed: Collection[str]) -> Iterator[ConfigProblem]:
    for each in paths:
        if each.root is None and (directory := find_left(each.path, exposed)):
            yield ConfigProblem(each.origin, _REASON.format(directory), each.daemon, _ADVICE)


def find_left(path: str, exposed: Collection[str], resolved: str = "") -> str:
    """Return an exposed directory that a path enters but does not end in, or ""."""
    target = f"{resolved or os.path.realpath(path)}/"
    if target == f"{os.path.abspath(path)}/":
        return ""  # the path has no link
    directories = set(map(os.path.realpath, exposed))
    for searched in _list_searched(path):
        for each in directories:
            if f"{searched}/".startswith(f"{each}/") and not target.startswith(f"{each}/"):
                return each
    return ""


def _list_searched(path: str) -> Iterator[str]:
    """Yield the resolved directories that lead to a path, and to the targets of its links."""
    paths = [os.path.abspath(path)]
    for start in paths:
        entry = start
        while entry != (parent := os.path.dirname(entry)):
            yield (directory := os.path.realpath(parent))
            with suppress(OSError):  # the entry is not a link
                target = os.path.normpath(os.path.join(directory, os.readlink(entry)))
                if target not in paths and len(paths) <= _MAX_LINKS:
                    paths.append(target)
            entry = parent
