"""Refuse a path in which ".." follows a symbolic link.

For the kernel, that leads to the parent of the link's target; as text, to the link's own directory.
A leading ".." is accepted even if it starts in a linked `chdir`; see `safepath.locate_file`. So is
"%(here)/..", in which no link is written either.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from lowsuper.config import paths
from lowsuper.config.read.requests import ResolvePath, join_path
from lowsuper.core.spec.values import ConfigProblem, normalize_path
lazy from lowsuper.config.read.ini import ParsedFile
lazy from lowsuper.config.read.requests import RequestGenerator
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import ConfigOrigin

REASON = "the path is ambiguous, because .. follows a symbolic link"


def list_left_directories(files: Collection[ParsedFile]) -> set[str]:
    """Return the directories that some line has left with "%(here)/.."."""
    left: set[str] = set()
    for file in files:
        left.update(line.left_directory for line in file.lines if line.left_directory)
    return left


def advise(path: str, written: Sequence[str], left: Collection[str]) -> RequestGenerator[str]:
    """Return the two spellings of an ambiguous path, or "".

    Only a link counts that one of the `written` values has in front of the "..". `left` is the
    result of `list_left_directories`.
    """
    for directory in left:
        written = [each.replace(f"{directory}/..", "..") for each in written]
    names = path.split("/")
    uncancelled: list[int] = []  # positions in `names`
    for position, name in enumerate(names):
        if name not in ("", ".", ".."):
            uncancelled.append(position)
        elif name == ".." and uncancelled:
            start = uncancelled.pop()
            part = "/".join(names[start : position + 1])
            if any(part in each for each in written) and (yield from _is_link(names[: start + 1])):
                return (yield from _spell(path))
    return ""


def _is_link(names: Sequence[str]) -> RequestGenerator[bool]:
    parent = yield ResolvePath("/".join([*names[:-1], "."]))
    target = yield ResolvePath("/".join(names))
    return target != join_path(str(parent), names[-1])


def _spell(path: str) -> RequestGenerator[str]:
    beside_link = normalize_path("", path) or "."
    beside_target = yield ResolvePath(path)
    if beside_target == (yield ResolvePath(beside_link)):
        return ""
    return f"write {beside_link} to stay beside the link, or {beside_target} to follow it"


def find_problems(spec: MasterSpec, left: Collection[str]) -> RequestGenerator[list[ConfigProblem]]:
    """Return an error for each ambiguous path. At a start, that of a daemon fails only it."""
    problems = []
    for configured, lines in _list_paths(spec):
        if ".." not in configured.path or configured.root is not None:
            continue
        directory = spec.chdir if configured.is_below_chdir else None
        path = join_path(directory or "", configured.path)
        if advice := (yield from advise(path, [each.value for each in lines], left)):
            problem = ConfigProblem(configured.origin, REASON, configured.daemon, advice)
            if configured.daemon:
                problem = problem.replace(is_error=False, spares_boot=True)
            problems.append(problem)
    return problems


def _list_paths(spec: MasterSpec) -> Iterator[tuple[paths.ConfiguredPath, Sequence[ConfigOrigin]]]:
    """Yield the paths on the host, each with the lines in which it can have been written."""
    has_root = spec.jail is not None and spec.jail.has_separate_root
    own = [*paths.list_master_paths(spec), *paths.list_watched_paths(spec)]
    if has_root:
        own = [each for each in own if paths.is_outside_jail(each)]
    for each in (*own, *paths.list_private_paths(spec), *paths.list_jail_paths(spec)):
        yield each, [x for x in spec.origins if x.place == each.origin.place] or [each.origin]
    for daemon in () if has_root else spec.daemons:
        found = paths.list_daemon_paths(daemon, is_root=True)
        for each in (*found, *paths.list_watched_paths(daemon)):
            lines = [x for x in daemon.origin.settings if x.key == each.origin.key]
            yield each, lines or [daemon.origin]
