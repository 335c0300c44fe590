"""Keeps the stop order of daemons that depend on each other only through a third daemon."""

from __future__ import annotations

lazy from lowsuper.convert.model import ConvertedConfig

_KEYS = ("after", "wants", "requires")


def add_indirect(config: ConvertedConfig) -> None:
    """Order each daemon `after` the dependencies of those dependencies that need not be running.

    A migration that has completed no longer keeps its database from stopping before its dependents.
    """
    _add_indirect(config, with_disabled=False)
    if any(each.disabled_by for each in config.daemons):
        _add_indirect(config, with_disabled=True)


def _add_indirect(config: ConvertedConfig, *, with_disabled: bool) -> None:
    """Add the missing lines. Those that follow from disabled lines are disabled too."""
    direct = {
        each.name: [
            name
            for line in each.find(*_KEYS, with_disabled=with_disabled)
            for name in line.value.split()
        ]
        for each in config.daemons
    }
    may_exit = {each.name for each in config.daemons if each.find("restart", "start")}
    for daemon in config.daemons:
        seen = {daemon.name, *direct[daemon.name]}
        pending = list(direct[daemon.name])
        added = []
        expanded: set[tuple[str, ...]] = set()  # replicas share their dependencies
        for name in pending:
            if name in may_exit and (others := tuple(direct[name])) not in expanded:
                expanded.add(others)
                new = [other for other in dict.fromkeys(others) if other not in seen]
                seen.update(new)
                pending += new
                added += new
        if added:
            config.count_size(len(text := " ".join(added)))
            add_line = daemon.set_disabled if with_disabled else daemon.set
            add_line("after", text)
