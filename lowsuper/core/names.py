"""Which daemon of a new configuration is which of those that are there. Pure.

A daemon whose name was written is that name. Any other got one from its program and its place in
the file, which changes with the lines around it: so a smart one is its pidfile, and a plain one its
text, the n-th among equals. It keeps the name that it was shown under.
"""

from __future__ import annotations

from collections import deque

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping, Sequence

    from lowsuper.core.model import DaemonSpec, MasterSpec


def keep_names(
    before: MasterSpec, started: Mapping[str, DaemonSpec], after: MasterSpec
) -> MasterSpec:
    """Return the new configuration, in which who is there already has its old name.

    Args:
        before: the configuration in force.
        started: each daemon that is there as it was last started, by name.
        after: the new configuration.
    """
    unnamed = [each for each in after.daemons if each.stem]
    if not unnamed or not started:
        return after
    named = {each.name for each in after.daemons if not each.stem}
    there = {name: each for name, each in started.items() if name not in named}
    found: dict[str, str] = {}  # the name that it has in the file, and the one that it keeps
    for identify in (_by_pidfile, _by_all, _by_text):
        known: dict[Hashable, deque[str]] = {}
        for name, daemon in there.items():
            if (key := identify(daemon, before.chdir or "")) is not None:
                known.setdefault(key, deque()).append(name)
        for daemon in unnamed:
            if daemon.name not in found:
                same = known.get(identify(daemon, after.chdir or ""))
                if same:
                    found[daemon.name] = same.popleft()
                    del there[found[daemon.name]]
    fresh = [each for each in unnamed if each.name not in found]
    # A smart one that is in the file no more lives on, and is not ended for another's sake.
    taken = {*named, *found.values(), *(name for name, each in there.items() if each.pidfile)}
    found |= _choose_names(fresh, taken)
    if all(name == kept for name, kept in found.items()):
        return after
    return after.replace(daemons=tuple(_rename(each, found) for each in after.daemons))


def _by_pidfile(daemon: DaemonSpec, directory: str) -> Hashable:
    path = daemon.pidfile
    return path if path is None or path.startswith("/") else f"{directory}/{path}"


def _by_all(daemon: DaemonSpec, _: str) -> Hashable:
    return daemon.replace(name="", stem="", origin=None)


def _by_text(daemon: DaemonSpec, _: str) -> Hashable:
    """Return what it runs, or the relative pidfile of one whose directory is another now."""
    return (daemon.pidfile, "" if daemon.pidfile else daemon.command.text)


def _choose_names(fresh: Sequence[DaemonSpec], taken: set[str]) -> dict[str, str]:
    """Return names that nobody has, by those in the file: PROGRAM, PROGRAM-2, PROGRAM-3, ..."""
    names = {}
    counts: dict[str, int] = {}
    for daemon in fresh:
        name = stem = daemon.stem
        while name in taken:
            counts[stem] = counts.get(stem, 1) + 1
            name = f"{stem}-{counts[stem]}"
        taken.add(name)
        names[daemon.name] = name
    return names


def _rename(daemon: DaemonSpec, names: Mapping[str, str]) -> DaemonSpec:
    """Return a daemon by its new name, which comes after others by theirs."""

    def follow(others: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(names.get(other, other) for other in others)

    return daemon.replace(
        name=names.get(daemon.name, daemon.name),
        requires=follow(daemon.requires),
        wants=follow(daemon.wants),
        after=follow(daemon.after),
    )
