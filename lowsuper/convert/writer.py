"""Format a `ConvertedConfig` as a lowsuper ini file."""

from __future__ import annotations

from lowsuper.config.expand import find_references
from lowsuper.convert.form import REFERENCE, Note, Setting, describe, show
from lowsuper.convert.words import quote, shield

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.convert.form import Daemon, Form

_BLANKS = " \t\r"
_COMMANDS = ("command", "ready", "health")  # keys whose value may be run by a shell


def write(form: Form, source: str) -> str:
    """Return the configuration as ini text, naming `source` in its header comment."""
    lines = [*_comment(f"Generated from {source} by lowsuper convert."), "", "[lowsuper]"]
    # A variable that `env` cannot express is assigned in each daemon's shell command instead.
    hard = [line for line in form.master if _is_hard(line)]
    for line in form.master:
        lines += [] if line in hard else _write_line(line)
    for daemon in form.daemons:
        daemon.lines[:0] = hard
        lines += ["", *_write_daemon(daemon)]
    return "\n".join([*lines, *form.rest]) + "\n"


def _write_daemon(daemon: Daemon) -> list[str]:
    lines = [f"[daemon:{daemon.name}]"]
    prefix = ""
    for line in daemon.lines:
        if _is_hard(line) and isinstance(line, Setting):
            name, _, value = line.value.partition("=")
            prefix += f"{name}={quote(value)} "
            if value.endswith("\n"):
                lines += _write_line(Note(f"{name}: trailing newline removed"))
    for line in daemon.lines:
        if isinstance(line, Setting) and line.key in _COMMANDS and not line.raw:
            text = prefix + line.value if line.key == "command" else line.value
            lines += _write_line(Setting(line.key, shield(text)))
        elif not _is_hard(line):
            lines += _write_line(line)
    if daemon.off:
        lines = [*_comment(daemon.off), *(f";{line}" for line in lines)]
    return lines


def _is_hard(line: Setting | Note) -> bool:
    """Return whether a line sets an environment variable that `env` cannot express."""
    return isinstance(line, Setting) and line.key == "env" and not _is_plain(line)


def _write_line(line: Setting | Note) -> Iterator[str]:
    if isinstance(line, Note):
        yield from _comment(line.text)
    elif line.raw:
        yield f"{line.key} = {line.value}" if line.value else line.key
    elif _is_plain(line):
        yield f"{line.key} = {protect(line.value)}".rstrip(" ")
    else:
        reason = "cannot convert a value with a newline, surrounding spaces or placeholder syntax"
        yield from _comment(describe(line.key, line.value, reason).text)


def _comment(text: str) -> Iterator[str]:
    for line in show(text).splitlines():
        yield f"; {line}".rstrip()


def _is_plain(line: Setting) -> bool:
    """Return whether a value can be written on one ini line and read back unchanged."""
    value = REFERENCE.sub("x", line.value)
    if value != value.strip(_BLANKS) or "\n" in value or "\0{" in line.value:
        return False
    symbols = "@%" if line.key in _COMMANDS else "$@%"
    return not any(find_references(value, symbol) for symbol in symbols)


def protect(text: str) -> str:
    """Escape an ini value: double each `%` and write variables as `$(NAME)`."""
    return REFERENCE.sub(r"$(\2)", text.replace("%", "%%"))
