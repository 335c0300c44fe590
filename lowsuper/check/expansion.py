"""Warn about variables that would vanish or stay literal. No message shows a value."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from lowsuper.check.ineffective import SettingWarning
from lowsuper.config.daemon.images import IMAGE_ROOT
from lowsuper.core.base.text import decode_file
from lowsuper.core.spec.lifecycle import POST_STOP, PRE_START, RELOAD_COMMAND, STOP_COMMAND
from lowsuper.process.plan import MASTER_PREFIX, MASTER_VARIABLES
lazy from lowsuper.core.spec import template
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.spec.values import ConfigProblem

_ASSIGNMENT = re.compile(r"\s*(?:export\s+)?([\w.-]+)\s*[=:]\s*(.*)")
_MAX_SHOWN = 10
_SET = "set"  # stands for a value that does not matter


def variable_warnings(
    daemon: DaemonSpec,
    files: Sequence[tuple[str, str, bytes]],
    inherited: Mapping[str, str],
    own: Mapping[str, str],
) -> Iterator[ConfigProblem]:
    """Yield the warnings about a daemon's environment files and templates.

    Args:
        files: The key, the path and the contents of each environment file.
        inherited: The master's environment.
        own: The daemon's environment.
    """
    visible = dict(inherited)
    warnings = list[SettingWarning]()
    for file in (each for each in files if each[0] == "expand_file"):
        warnings += _check_file(*file, visible, expands=True)
    warnings += _check_commands(daemon, visible, own)
    if daemon.credentials:
        visible["CREDENTIALS_DIRECTORY"] = _SET
    for key in ("env_default", "env_expand"):
        for each in getattr(daemon, key):
            if template.list_unset(each.value or "", visible):
                reason = "a variable is not set in the master's environment, so it becomes empty"
                advice = "write ${NAME:-DEFAULT}; in edition 2, env expands the daemon's variables"
                warnings.append(SettingWarning(key, f"{each.name}=", reason, advice))
    visible |= {each.name: _SET for each in daemon.env}
    for file in (each for each in files if each[0] == "envfile"):
        warnings += _check_file(*file, visible, expands=daemon.envfile_syntax == "compose")
    for warning in warnings:
        yield warning.locate(daemon)


def _check_file(
    key: str, path: str, data: bytes, visible: dict[str, str], *, expands: bool
) -> Iterator[SettingWarning]:
    """Check the references in an environment file, and add its variables to `visible`."""
    numbers = []
    for number, line in enumerate(decode_file(data).split("\n"), 1):
        if not (assignment := _ASSIGNMENT.match(line)):
            continue
        name, value = assignment.groups()
        value = "" if value.startswith("'") else value.partition(" #")[0].replace("\\$", "")
        # Without braces, an unknown name is probably part of a password.
        has_reference = "${" in value or any(x in visible for x in template.list_variables(value))
        if template.list_unset(value, visible) if expands else has_reference:
            numbers.append(str(number))
        visible[name] = _SET
    lines = ", ".join(numbers[:_MAX_SHOWN])
    literal = "put the value in single quotes to keep its dollar signs"
    if lines and expands:
        reason = f"a variable on line {lines} is not set, so it becomes empty"
        yield SettingWarning(key, path, reason, advice=f"set it on an earlier line, or {literal}")
    elif lines:
        reason = f"a variable on line {lines} is not expanded"
        yield SettingWarning(
            key, path, reason, advice=f"add envfile_syntax = compose, or {literal}"
        )


def _check_commands(
    daemon: DaemonSpec, visible: Mapping[str, str], own: Mapping[str, str]
) -> Iterator[SettingWarning]:
    mode = daemon.expand_command
    commands = [("command", daemon.command.text)]
    uses_own = mode == "systemd"
    if not mode or (uses_own and daemon.root == IMAGE_ROOT):  # the image's variables are unknown
        return
    for key in (PRE_START, RELOAD_COMMAND, STOP_COMMAND, POST_STOP) if uses_own else ():
        commands += ((key, text) for text in getattr(daemon, key))
    for key, text in commands:
        for name in template.list_unset(text, own if uses_own else visible)[:_MAX_SHOWN]:
            if name in own or name in MASTER_VARIABLES or name.startswith(MASTER_PREFIX):
                if uses_own:
                    continue  # the master sets it at the start
                advice = "for the daemon's own variables, set expand_command = systemd"
            elif name in visible:
                advice = f"to copy the master's variable, add env_expand = {name}"
            elif uses_own:
                advice = f"set it with env or envfile, or add env_default = {name}= to allow this"
            else:
                advice = f"set it in the master's environment, or write ${{{name}:-DEFAULT}}"
            yield SettingWarning(
                key, text, f"the {mode} mode does not find ${name}, so it becomes empty", advice
            )
