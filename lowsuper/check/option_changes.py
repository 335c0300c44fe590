"""Decide whether a running master can take new values of its own options.

The column `change` in the table of options says what each one needs. An option that is changed in
place may still fail, as with a port that is in use: see `master.config_reloader`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from lowsuper.config.instance.options import (
    AT_START,
    BACKGROUND,
    IDENTITY,
    LOG_FILE,
    OPTIONS,
    REMOVAL,
)
from lowsuper.config.paths import find_origin
from lowsuper.core.base.errors import ConfigError, LowsuperError
from lowsuper.core.spec.model import keeps_root
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.process.user import resolve_gid, resolve_master, resolve_uid
lazy from lowsuper.config.instance.options import OptionDefinition
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import CgroupSetting

_RESTART = "restart the master"
# A restart is no remedy, because the cgroup may outlive the master.
_OVERWRITE = "first apply the line with the value max, or else keep it until the next start"


def require_changeable(active: MasterSpec, spec: MasterSpec) -> None:
    """Refuse a configuration that only a new master can have. Both include their overrides.

    Raises:
        LowsuperError: The running master cannot switch to this configuration.
    """
    if (active.jail is None) != (spec.jail is None):
        raise LowsuperError(f"cannot add or remove a jail during a reload; {_RESTART}")
    reasons = ((row, _explain_refusal(row, active, spec)) for row in OPTIONS)
    problems = [_describe(row, spec, reason) for row, reason in reasons if reason]
    if problems:
        raise ConfigError(problems)


def postpone_changes(
    active: MasterSpec, spec: MasterSpec
) -> tuple[MasterSpec, list[ConfigProblem]]:
    """Keep the active values of the options that a reload can leave to the next start.

    Nobody sees the answer to a signal or a touched file, so a refusal would leave the old daemons
    running unnoticed. A change of privileges is still refused: daemons would get the wrong ones.

    Returns:
        The configuration for the reload, and a warning for each value that is kept.
    """
    warnings = []
    # The order matters: a kept `daemonize` is also a log file.
    for change in (AT_START, BACKGROUND, LOG_FILE, REMOVAL):
        kept = {}
        for row in OPTIONS:
            if row.change == change and (reason := _explain_refusal(row, active, spec)):
                kept[row.field] = _find_kept_value(row, active, spec)
                warnings.append(_describe(row, spec, reason).replace(is_error=False))
        spec = spec.replace(**kept)
    return spec, warnings


def _find_kept_value(row: OptionDefinition, active: MasterSpec, spec: MasterSpec) -> object:
    if row.change == REMOVAL:  # the other settings can still change
        return (*_list_removed_settings(active, spec), *spec.cgroup_settings)
    return getattr(active, row.field)


def _list_removed_settings(active: MasterSpec, spec: MasterSpec) -> list[CgroupSetting]:
    """Return the settings of the master's cgroup that are in force and get no new value."""
    if active.cgroup is None or active.cgroup != spec.cgroup:
        return []  # they have no effect, or the change of the cgroup is refused
    targets = {each.target for each in spec.cgroup_settings}
    removed = (each for each in active.cgroup_settings if each.target not in targets)
    return [each for each in removed if not each.value.startswith("max")]  # max is no limit


def _describe(row: OptionDefinition, spec: MasterSpec, reason: str) -> ConfigProblem:
    origin = find_origin(spec, row.names, "")
    advice = _OVERWRITE if row.change == REMOVAL else _RESTART
    return ConfigProblem(origin, f"a running master {reason}", advice=advice)


def _explain_refusal(row: OptionDefinition, active: MasterSpec, spec: MasterSpec) -> str:
    if not row.change or getattr(active, row.field) == getattr(spec, row.field):
        return ""
    if row.change == AT_START:
        return "cannot change this option"
    if row.change == BACKGROUND and _has_any(active, BACKGROUND) != _has_any(spec, BACKGROUND):
        return "cannot move to or from the background"
    if row.change == LOG_FILE and not _has_any(spec, LOG_FILE, BACKGROUND):
        return "cannot return to its standard error, which the log file has replaced"
    if row.change == REMOVAL and (removed := _list_removed_settings(active, spec)):
        return "cannot undo " + ", ".join(f"{each.file}={each.value}" for each in removed)
    # Each reload replaces a jailed master.
    is_refused = row.change == IDENTITY and not spec.jail and _is_new_identity(row, active, spec)
    return "cannot change its privileges" if is_refused else ""


def _has_any(spec: MasterSpec, *changes: str) -> bool:
    return any(getattr(spec, row.field) for row in OPTIONS if row.change in changes)


def _is_new_identity(row: OptionDefinition, active: MasterSpec, spec: MasterSpec) -> bool:
    """Return whether a changed option would give the master itself other privileges."""
    if row.field in ("caps", "master_as_root") and _own_caps(active) != _own_caps(spec):
        return True
    if row.field == "caps":
        return False
    has_switched = not keeps_root(active) or (active.group and not active.master_as_root)
    if has_switched:
        return not _is_synonym(row.field, getattr(active, row.field), getattr(spec, row.field))
    return row.field in _list_switching_fields(spec)


def _own_caps(spec: MasterSpec) -> set[int] | None:
    return None if spec.master_as_root or spec.caps is None else set(spec.caps)


def _is_synonym(field: str, old: object, new: object) -> bool:
    """Return whether two values of an option differ only in their spelling."""
    if isinstance(old, tuple) and isinstance(new, tuple):
        return set(old) == set(new)
    if isinstance(old, str) and isinstance(new, str):
        resolve = resolve_uid if field == "user" else resolve_gid
        return resolve(old) == resolve(new)
    return False


def _list_switching_fields(spec: MasterSpec) -> Iterator[str]:
    """Yield the fields that would make a master that has kept its first identity switch."""
    identity = resolve_master(spec)
    if identity is None or os.geteuid() != 0:
        return
    if identity.uid or identity.gid != os.getegid():
        yield from ("user", "group", "master_as_root")
    yield "add_groups"
