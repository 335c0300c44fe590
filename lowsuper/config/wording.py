"""Format configuration errors and warnings as text or JSON."""

from __future__ import annotations

from lowsuper.core.errors import ConfigError, PlanError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.values import Origin, Problem

SCHEMA = 1
"""Version of the JSON output; incremented when a field is removed or changes meaning."""

_LONGEST_VALUE = 160


def clean_text(text: str) -> str:
    """Escape unprintable characters and truncate long text for display."""
    shown = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
    return shown if len(shown) <= _LONGEST_VALUE else shown[:_LONGEST_VALUE] + "..."


def format_place(origin: Origin) -> str:
    """Format a source location as `file:line`, or `file` if there is no line number."""
    return f"{origin.file}:{origin.line}" if origin.line else origin.file


def show_value(origin: Origin) -> str:
    """Return an option's value for display, with any legion secret redacted."""
    # The key may come from a file, the command line or the environment.
    name = origin.key.lstrip("-").lower().replace("_", "-").removeprefix("uwsgi-")
    if not name.startswith("legion"):
        return origin.value
    from lowsuper.config.legion import redact
    from lowsuper.config.options import find_row

    row = find_row(name)
    # An unknown name may be a misspelled option that contains a secret.
    return redact("legion" if row is None else row.names[0], origin.value)


def explain(error: Exception) -> list[str]:
    """Return one line per configuration problem in an exception, or else its message."""
    problems = error.problems if isinstance(error, ConfigError | PlanError) else ()
    return [format_problem(problem) for problem in problems] or [str(error)]


def format_problem(problem: Problem) -> str:
    """Format a problem as `file:line: error: daemon: key=value: reason; advice`."""
    origin = problem.origin
    parts = [clean_reason(format_place(origin)), "error" if problem.is_error else "warning"]
    if problem.daemon:
        parts.append(clean_text(problem.daemon))
    if origin.key or origin.value:
        equals = "=" if origin.key and origin.value else ""
        parts.append(clean_text(origin.key + equals + show_value(origin)))
    reason = f"{problem.reason}; {problem.advice}" if problem.advice else problem.reason
    return ": ".join([*parts, clean_reason(reason)])


def clean_reason(text: str) -> str:
    """Escape newlines and other unprintable characters."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def describe_problem(problem: Problem) -> dict[str, object]:
    """Return a problem as a JSON object."""
    origin = problem.origin
    return {
        "severity": "error" if problem.is_error else "warning",
        "file": clean_reason(origin.file),
        "line": origin.line,
        "daemon": clean_reason(problem.daemon),
        "key": clean_reason(origin.key),
        "value": clean_reason(show_value(origin)),
        "reason": clean_reason(problem.reason),
        "advice": clean_reason(problem.advice),
    }


def describe_daemon(daemon: DaemonSpec) -> dict[str, object]:
    """Return a daemon as a JSON object."""
    return {
        "name": daemon.name,
        "file": clean_reason(daemon.origin.file),
        "line": daemon.origin.line,
        "command": clean_reason(daemon.command.text),
        "argv": [clean_reason(word) for word in daemon.command.argv],
        "shell": daemon.command.shell,
        "compound": daemon.command.compound,
        "user": daemon.user,
        "group": daemon.group,
        "control": daemon.control,
        "pidfile": None if daemon.pidfile is None else clean_reason(daemon.pidfile),
        "daemonize": daemon.daemonize,
    }


def format_json(problems: Iterable[Problem], spec: MasterSpec | None) -> str:
    """Format the result of `lowsuper check` as JSON; `spec` is None if loading failed."""
    import json  # lazy for fast startup

    daemons = () if spec is None else spec.daemons
    report = {
        "schema": SCHEMA,
        "problems": [describe_problem(problem) for problem in problems],
        "daemons": [describe_daemon(daemon) for daemon in daemons],
    }
    return json.dumps(report)
