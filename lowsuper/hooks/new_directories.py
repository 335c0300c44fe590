"""The `mkdirs` hooks that `apply` runs, and how to undo them if it then refuses the change."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from stat import S_IMODE

from lowsuper.core.base.record import Record
from lowsuper.core.spec.hook import ChangeDirectory, MakeDirectories
from lowsuper.core.spec.model import find_hooks
from lowsuper.hooks.file_actions import perform_action
from lowsuper.linux.paths.pathpolicy import ResolvedPath
from lowsuper.process.user import reload_phases
lazy from lowsuper.core.spec.hook import Hook
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.process.env.environment import ExecContext


class FormerDirectory(Record):
    """The state of a path before a hook ran."""

    path: str
    status: os.stat_result | None  # None: it did not exist


def list_new_hooks(active: MasterSpec, spec: MasterSpec) -> list[Hook]:
    """Return the hooks that the active configuration lacks, or whose directory `chdir` moves."""
    known = {hook.action for hook in active.hooks}
    found = []
    for hook in spec.hooks:
        action = hook.action
        is_relative = isinstance(action, MakeDirectories) and not os.path.isabs(action.path)
        if action not in known or (is_relative and active.chdir != spec.chdir):
            found.append(hook)
    return found


def list_new_directories(active: MasterSpec, spec: MasterSpec) -> list[Hook]:
    """Return the new `mkdirs` hooks that a reload would run."""
    new = {hook.action for hook in list_new_hooks(active, spec)}
    hooks = find_hooks(spec, *reload_phases(spec))
    return [x for x in hooks if isinstance(x.action, MakeDirectories) and x.action in new]


def make_new_directories(
    active: MasterSpec, spec: MasterSpec, exec_context: ExecContext, former: list[FormerDirectory]
) -> None:
    """Run the hooks of `list_new_directories` as a start would, and add to `former` for `undo`.

    Raises:
        LowsuperError: A directory cannot be created.
    """
    new = list_new_directories(active, spec)
    hooks = find_hooks(spec, *reload_phases(spec))
    # `apply` refuses a change of the `chdir` hooks, so those that have run still hold.
    changes = exec_context.directory.changes
    passed = len(changes) - sum(isinstance(hook.action, ChangeDirectory) for hook in hooks)
    for hook in hooks:
        if isinstance(hook.action, ChangeDirectory):
            passed += 1
        elif isinstance(hook.action, MakeDirectories) and hook in new:
            with exec_context.visit(spec, changes[:passed]):
                former += _describe(hook.action)
                perform_action(hook.action)


def _describe(action: MakeDirectories) -> list[FormerDirectory]:
    """Return the directories that an action may create or modify, parents first."""
    path = os.path.abspath(action.path)
    if os.path.isdir(path):
        return [FormerDirectory(path, os.stat(path))] if action.user else []
    missing = []
    while not os.path.lexists(path):
        missing.append(FormerDirectory(path, None))
        path = os.path.dirname(path)
    return missing[::-1]


def undo(former: Sequence[FormerDirectory]) -> None:
    """Remove the new directories that are still empty, and restore the others' owners and modes."""
    for each in reversed(former):
        with suppress(OSError):
            if each.status is None:
                with ResolvedPath(each.path, "entry") as entry:
                    os.rmdir(entry.name, dir_fd=entry.dir_fd)
            else:
                _restore_access(each.path, each.status)


def _restore_access(path: str, status: os.stat_result) -> None:
    with ResolvedPath(path, "own") as file:
        if os.path.samestat(os.stat(file.path), status):
            os.chown(file.path, status.st_uid, status.st_gid)
            os.chmod(file.path, S_IMODE(status.st_mode))
