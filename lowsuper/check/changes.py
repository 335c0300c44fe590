"""Decide which problems of a new configuration stop a reload, and which are worth a warning.

A new error, or any missing program or file, is refused in a ready daemon that would stop, in a
dependency that must start first, and in its replacement. Replicas and `overlap` daemons are exempt,
because an old process keeps serving. `apply` also refuses a new error in the master's options or
startup hooks.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from errno import EACCES

from lowsuper.check.conditions import START_PHASES
from lowsuper.check.problems import check_options, check_settings
from lowsuper.check.start import check_start
from lowsuper.config.instance.options import SPEC, find_row, name_in_key
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.machine import MEMORY_LOG, NOT_FOR_DATA_DISKS
lazy from lowsuper.check.conditions import StartConditions
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem

_LOG_OPTIONS = ("logto", "logto2", "logger", "log-backupname")


def select_new(
    problems: Iterable[ConfigProblem], known: Iterable[ConfigProblem]
) -> list[ConfigProblem]:
    """Return the problems that are not known, whichever line they have moved to."""

    def identify(each: ConfigProblem) -> object:
        return each.daemon, each.origin.key, each.origin.value, each.reason, each.is_error

    identities = set(map(identify, known))
    return [each for each in problems if identify(each) not in identities]


def judge_change(
    old: StartConditions,
    new: StartConditions,
    *,
    vital: Collection[str],
    serving: Collection[str],
    restarts_master: bool,
) -> list[ConfigProblem]:
    """Return the problems that are new. Only those that would cause an outage remain errors.

    Args:
        vital: The daemons for whose start a serving daemon would be stopped.
        serving: Those of them that are known to have started. If the active configuration cannot
            start one again, its files have changed, so that error counts as new.
        restarts_master: The master's options and hooks take effect again.
    """
    problems = _judge_options(old, new, restarts_master=restarts_master, stops_daemons=bool(vital))
    previous = index_of(old.spec).by_name
    has_moved = (old.directory, old.spec.env) != (new.directory, new.spec.env)
    for daemon in new.spec.daemons:
        before = previous.get(daemon.name)
        is_vital = daemon.name in vital
        is_same = before is not None and before.replace(origin=daemon.origin) == daemon
        if is_same and not (is_vital or has_moved):
            continue
        start = check_start(new, daemon)
        found = [*check_settings(new, daemon), *start]
        if found and before is not None:
            found = select_new(found, [*check_settings(old, before), *check_start(old, before)])
        if is_vital and daemon.name in serving:
            found += [each for each in start if each.is_error]
        problems += _grade(found, is_vital=is_vital)
    return problems


def _judge_options(
    old: StartConditions, new: StartConditions, *, restarts_master: bool, stops_daemons: bool
) -> list[ConfigProblem]:
    """Return the new problems of the master's options.

    A reload that stops no daemon may try its hooks. `apply` runs none, so it must refuse those at
    which the next start would fail.
    """
    problems = check_options(new)
    problems = problems and select_new(problems, check_options(old))
    if old.spec.logto == MEMORY_LOG and _list_log_options(old) == _list_log_options(new):
        # The master already runs without this log file, and goes on logging to memory.
        problems = [each for each in problems if each.origin.key not in _LOG_OPTIONS]
    if not restarts_master:
        late = _list_late_hooks(new.spec)
        problems = [
            each.replace(is_error=False) if each.origin in late or _needs_root(each, new) else each
            for each in problems
        ]
    elif not stops_daemons:
        problems = [x if _is_opened(x) else x.replace(is_error=False) for x in problems]
    # These are repeated, because the master announces that [machine] changes at the next boot.
    problems += (each for each in new.spec.notices if each.reason == NOT_FOR_DATA_DISKS)
    return problems


def _list_late_hooks(spec: MasterSpec) -> set[ConfigOrigin]:
    """Return the lines of the hooks that a start does not run."""
    late = {each.origin for each in spec.hooks if each.phase not in START_PHASES}
    for legion in spec.legions:
        late.update(each.origin for each in legion.hooks)
    return late


def _needs_root(problem: ConfigProblem, conditions: StartConditions) -> bool:
    """Return whether this master has dropped root, with which a start would run a denied hook."""
    has_dropped = conditions.spec.user is not None and os.geteuid() != 0
    if not has_dropped or not problem.reason.endswith(os.strerror(EACCES)):
        return False
    hooks = conditions.spec.hooks
    return any(each.origin == problem.origin and each.phase != "as-user" for each in hooks)


def _is_opened(problem: ConfigProblem) -> bool:
    """Return whether a problem is that of a file which the master opens before it accepts."""
    row = find_row(name_in_key(problem.origin.key))
    if row is None or row.target != SPEC:
        return False
    return row.path in ("entry", "master-log") or row.field == "state_dir"


def _list_log_options(conditions: StartConditions) -> set[tuple[str, str]]:
    return {(x.key, x.value) for x in conditions.spec.origins if x.key in _LOG_OPTIONS}


def _grade(problems: list[ConfigProblem], *, is_vital: bool) -> list[ConfigProblem]:
    return problems if is_vital else [each.replace(is_error=False) for each in problems]
