"""Stable names for unnamed daemons across configuration changes.

A daemon without an explicit name is named after its program and its position in the file, which can
change when other lines are edited. To preserve the name, a smart daemon is matched by its pidfile
and a plain daemon by its command. Identical daemons are matched in file order.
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
    """Return the new configuration, with existing daemons keeping their current names.

    Args:
        before: The active configuration.
        started: The specification that each daemon was last started with, by name.
        after: The new configuration.
    """
    unnamed = [each for each in after.daemons if each.stem]
    if not unnamed or not started:
        return after
    named = {each.name for each in after.daemons if not each.stem}
    there = {name: each for name, each in started.items() if name not in named}
    found: dict[str, str] = {}  # generated name -> preserved name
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
    # A removed smart daemon keeps running. Reusing its name would stop it.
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
    """Identify a daemon by its command, or by its pidfile path regardless of `chdir`."""
    return (daemon.pidfile, "" if daemon.pidfile else daemon.command.text)


def _choose_names(fresh: Sequence[DaemonSpec], taken: set[str]) -> dict[str, str]:
    """Map each new daemon to the first unused name of PROGRAM, PROGRAM-2, PROGRAM-3, ..."""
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
    """Apply a name mapping to a daemon and to its dependencies."""

    def follow(others: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(names.get(other, other) for other in others)

    return daemon.replace(
        name=names.get(daemon.name, daemon.name),
        requires=follow(daemon.requires),
        wants=follow(daemon.wants),
        after=follow(daemon.after),
    )
