"""Advice for a command line of `lowsuper run` whose operands were taken for files."""

from __future__ import annotations

import os
from shlex import join

from lowsuper.config.read.files import load_config
from lowsuper.control.default_file import add_default_file
from lowsuper.core.base.errors import ConfigError, LowsuperError, escape_controls
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.values import COMMAND_LINE

_COMMAND_OPTIONS = frozenset(
    ("--timeout", "--keep-logs", "--quiet", "-q", "--private-localhost", "--allow-socket")
)
_MISSING_DASHES = (
    "missing -- before the command; usage: lowsuper run FILE -- COMMAND; "
    "for a daemon of a running master, use lowsuper exec NAME COMMAND"
)


def advise(args: list[str], error: ConfigError) -> str:
    """Return advice on the arguments after `run` that have caused an error, or ""."""
    if corrected := _rewrite_with_only(args, error):
        command = escape_controls(join(["lowsuper", "run", *corrected]))
        return f"to start only some daemons, use: {command}"
    return _MISSING_DASHES if _lacks_dashes(args, error) else ""


def _rewrite_with_only(args: list[str], error: ConfigError) -> list[str]:
    """Return the arguments with `--only` if every unreadable operand names daemons, or else []."""
    origins = (each.origin for each in error.problems if each.is_error)
    operands = [each.value for each in origins if each.file == COMMAND_LINE and not each.key]
    if not operands:
        return []
    others = [each for each in args if each not in operands]
    try:
        spec = load_config(
            add_default_file(others), os.environ, runs_commands=False, reads_streams=False
        )
    except LowsuperError:
        return []
    names = ",".join(operands)
    if not all(map(index_of(spec).find_matching, names.split(","))):
        return []
    return [*others, "--only", names]


def _lacks_dashes(args: list[str], error: ConfigError) -> bool:
    """Return whether the error suggests a missing `--` in `run FILE -- COMMAND`."""
    invalid_keys = {each.origin.key for each in error.problems if each.origin.file == COMMAND_LINE}
    if invalid_keys & _COMMAND_OPTIONS:
        return True
    # A second operand that is not an existing file is probably the command.
    files = [arg for arg in args[:2] if not arg.startswith("-")]
    return bool(invalid_keys) and len(files) == 2 and not os.path.exists(files[1])
