"""Comparison of two configurations, for `diff`, `apply` and reload."""

from __future__ import annotations

from lowsuper.core.errors import ConfigError
from lowsuper.core.model import differs_in_health, is_timed
from lowsuper.core.record import Record
from lowsuper.core.values import Origin, Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.core.model import DaemonSpec, MasterSpec

_SHARED = (
    "env",
    "chdir",
    "umask",
    "user",
    "group",
    "add_groups",
    "master_as_root",
    "daemons_honour_stdin",
    "kill_domain",
    "jail",
)
"""Master settings that daemons inherit; changing one of them affects every daemon."""

_UNSEEN = ("name", "files", "empty", "daemons", "notices", "origins")


def require_text(before: MasterSpec, after: MasterSpec) -> MasterSpec:
    """Return the new configuration, unless one of its files has become empty.

    A file is briefly empty while cp(1) or an editor writes it, and stays empty on a full disk.
    Loading it would stop all daemons that it defined.

    Raises:
        ConfigError: The main file or a previously loaded file is newly empty.
    """
    known = {*before.files, *after.files[:1]} - {*before.empty}
    lost = [path for path in after.empty if path in known]
    if lost:
        reason = "empty file: loading it would stop the daemons it defined"
        advice = "restore the file, or add a comment line if this is intended"
        raise ConfigError(
            [Problem(Origin(path, 0, "", ""), reason, advice=advice) for path in lost]
        )
    return after


def find_new_warnings(before: MasterSpec, after: MasterSpec) -> list[Problem]:
    """Return the warnings that only the new configuration has, ignoring line numbers."""
    known = {each.replace(origin=each.origin.replace(line=0)) for each in before.notices}
    return [
        each
        for each in after.notices
        if each.replace(origin=each.origin.replace(line=0)) not in known
    ]


class Value(Record):
    """The old and new value of a changed field."""

    daemon: str  # "": a master setting
    field: str
    old: object
    new: object


class Changes(Record):
    """The differences between two configurations, by daemon name and field name."""

    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    changed: tuple[tuple[str, tuple[str, ...]], ...] = ()  # (daemon, changed fields)
    master: tuple[str, ...] = ()  # changed fields of the master
    shared: bool = False  # a master setting that all daemons inherit has changed
    values: tuple[Value, ...] = ()  # one entry per changed field
    spared: tuple[str, ...] = ()  # changed daemons that need no restart

    def __bool__(self) -> bool:
        """Whether anything differs."""
        return bool(self.added or self.removed or self.changed or self.master)

    @property
    def restarted(self) -> tuple[str, ...]:
        """The changed daemons that must be restarted."""
        return tuple(name for name, _ in self.changed if name not in self.spared)


def compare(before: MasterSpec, started: Mapping[str, DaemonSpec], after: MasterSpec) -> Changes:
    """Compare a new configuration with the one that is running.

    Args:
        before: The active configuration.
        started: The specification that each daemon was last started with, by name.
        after: The new configuration, with daemon names assigned by `keep_names`.
    """
    master = tuple(
        field
        for field in before.__match_args__
        if field not in _UNSEEN and _read(before, field) != _read(after, field)
    )
    shared = any(field in _SHARED for field in master)
    wanted = {daemon.name: daemon for daemon in after.daemons}
    known = {daemon.name for daemon in before.daemons}
    changed, spared = [], []
    values = [Value("", each, _read(before, each), _read(after, each)) for each in master]
    for name, daemon in wanted.items():
        if name not in known:
            continue
        old = started.get(name, daemon)
        fields = _differ(old, daemon)
        values += [Value(name, each, getattr(old, each), getattr(daemon, each)) for each in fields]
        if fields or shared:
            changed.append((name, fields))
            is_spared = is_timed(old) and is_timed(daemon)
            if is_spared or (not shared and differs_in_health(old, daemon)):
                spared.append(name)
    return Changes(
        tuple(name for name in wanted if name not in known),
        tuple(daemon.name for daemon in before.daemons if daemon.name not in wanted),
        tuple(changed),
        master,
        shared,
        tuple(values),
        tuple(spared),
    )


def _read(spec: MasterSpec, field: str) -> object:
    """Return a field's value for comparison, ignoring the line numbers of hooks."""
    if field != "hooks":
        return getattr(spec, field)
    return tuple(hook.replace(origin=hook.origin.replace(line=0)) for hook in spec.hooks)


def _differ(before: DaemonSpec, after: DaemonSpec) -> tuple[str, ...]:
    """Return the names of the fields that differ, ignoring `origin` and `stem`."""
    if before is after or before.replace(origin=after.origin, stem=after.stem) == after:
        return ()  # fast path: most daemons are unchanged
    return tuple(
        field
        for field in before.__match_args__
        if field not in ("origin", "stem") and getattr(before, field) != getattr(after, field)
    )
