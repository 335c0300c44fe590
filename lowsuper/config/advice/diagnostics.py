"""Format configuration errors and warnings as text or JSON, without secrets."""

from __future__ import annotations

from collections.abc import Iterable
lazy import json

from lowsuper.config import secrets
from lowsuper.core.base.errors import ConfigError, SpawnPlanError, escape_unprintable
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem

SCHEMA = 1
"""Version of the JSON output; incremented when a field is removed or changes meaning."""

_MAX_VALUE_LENGTH = 160


def escape_and_truncate(text: str) -> str:
    """Escape unprintable characters and truncate long text for display."""
    shown = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
    return shown if len(shown) <= _MAX_VALUE_LENGTH else shown[:_MAX_VALUE_LENGTH] + "..."


def format_location(origin: ConfigOrigin) -> str:
    """Format a source location as `file:line`, or `file` if there is no line number."""
    return f"{origin.file}:{origin.line}" if origin.line else origin.file


def _hide_secrets(problem: ConfigProblem) -> ConfigProblem:
    origin = problem.origin

    def hide(text: str) -> str:
        text = secrets.hide_private(text, origin.list_private())
        return secrets.hide_passwords(text, origin.value)

    return problem.replace(
        origin=secrets.hide(origin), reason=hide(problem.reason), advice=hide(problem.advice)
    )


def merge_shared(
    problems: Iterable[ConfigProblem], daemons: Iterable[DaemonSpec]
) -> list[ConfigProblem]:
    """Report a problem with a line of a shared section once, for all the daemons that have it."""
    # A loop repeats the line of an option, which defines another daemon each time.
    loops = {(x.origin.file, x.origin.line) for x in daemons if not x.origin.key.startswith("[")}
    names: dict[ConfigProblem, dict[str, None]] = {}
    for each in problems:
        is_separate = (each.origin.file, each.origin.line) in loops
        names.setdefault(each if is_separate else each.replace(daemon=""), {})[each.daemon] = None
    return [each.replace(daemon=", ".join(filter(None, names[each]))) for each in names]


def format_error_lines(error: Exception) -> list[str]:
    """Return one line per configuration problem in an exception, or else its message."""
    problems = error.problems if isinstance(error, ConfigError | SpawnPlanError) else ()
    return [format_problem(problem) for problem in problems] or [str(error)]


def format_problem(problem: ConfigProblem) -> str:
    """Format a problem as `file:line: error: daemon: key=value: reason; advice`."""
    problem = _hide_secrets(problem)
    origin = problem.origin
    if origin.key and origin.value == secrets.HIDDEN:  # which would look like the user's text
        origin = origin.replace(value="")
    parts = [
        escape_unprintable(format_location(origin)),
        "error" if problem.is_error else "warning",
    ]
    if problem.daemon:
        parts.append(escape_and_truncate(problem.daemon))
    if origin.key or origin.value:
        equals = "=" if origin.key and origin.value else ""
        # Released clients look for an unset "$(NAME)" in this value; see `commands.variables`.
        parts.append(escape_and_truncate(origin.key + equals + origin.value))
    reason = f"{problem.reason}; {problem.advice}" if problem.advice else problem.reason
    return ": ".join([*parts, escape_unprintable(reason)])


def describe_problem(problem: ConfigProblem) -> dict[str, object]:
    """Return a problem as a JSON object."""
    problem = _hide_secrets(problem)
    origin = problem.origin
    return {
        "severity": "error" if problem.is_error else "warning",
        "file": escape_unprintable(origin.file),
        "line": origin.line,
        "daemon": escape_unprintable(problem.daemon),
        "key": escape_unprintable(origin.key),
        "value": escape_unprintable(origin.value),
        "reason": escape_unprintable(problem.reason),
        "advice": escape_unprintable(problem.advice),
    }


def describe_daemon(daemon: DaemonSpec) -> dict[str, object]:
    """Return a daemon as a JSON object."""
    return {
        "name": daemon.name,
        "file": escape_unprintable(daemon.origin.file),
        "line": daemon.origin.line,
        "command": escape_unprintable(daemon.command.text),
        "argv": [escape_unprintable(word) for word in daemon.command.argv],
        "shell": daemon.command.shell,
        "compound": daemon.command.compound,
        "user": daemon.user,
        "group": daemon.group,
        "control": daemon.control,
        "pidfile": None if daemon.pidfile is None else escape_unprintable(daemon.pidfile),
        "daemonize": daemon.daemonize,
    }


def format_json(problems: Iterable[ConfigProblem], spec: MasterSpec | None) -> str:
    """Format the result of `lowsuper check` as JSON; `spec` is None if loading failed."""
    daemons = () if spec is None else spec.daemons
    report = {
        "schema": SCHEMA,
        "problems": [describe_problem(problem) for problem in problems],
        "daemons": [describe_daemon(daemon) for daemon in daemons],
    }
    return json.dumps(report)
