"""Format a `ConvertedConfig` as a lowsuper ini file."""

from __future__ import annotations

from lowsuper.config.read.expand import find_references
from lowsuper.convert.model import REFERENCE, Comment, Setting, display_text, setting_comment
from lowsuper.convert.quoting import escape_placeholders, quote

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.convert.model import ConvertedConfig, DaemonSection

_WHITESPACE = " \t\r"
_COMMAND_KEYS = ("command", "ready", "health")  # keys whose value may be run by a shell


def write(config: ConvertedConfig, source: str) -> str:
    """Return the configuration as ini text, naming `source` in its header comment."""
    lines = [*_comment(f"Generated from {source} by lowsuper convert."), "", "[lowsuper]"]
    # A variable that `env` cannot express is assigned in each daemon's shell command instead.
    shell_assignments = [line for line in config.master if _needs_shell_assignment(line)]
    for line in config.master:
        lines += [] if line in shell_assignments else _write_line(line)
    for daemon in config.daemons:
        daemon.lines[:0] = shell_assignments
        lines += ["", *_write_daemon(daemon)]
    return "\n".join([*lines, *config.verbatim_lines]) + "\n"


def _write_daemon(daemon: DaemonSection) -> list[str]:
    lines = [f"[daemon:{daemon.name}]"]
    prefix = ""
    for line in daemon.lines:
        if _needs_shell_assignment(line) and isinstance(line, Setting):
            name, _, value = line.value.partition("=")
            prefix += f"{name}={quote(value)} "
            if value.endswith("\n"):
                lines += _write_line(Comment(f"{name}: trailing newline removed"))
    for line in daemon.lines:
        if isinstance(line, Setting) and line.key in _COMMAND_KEYS and not line.raw:
            text = prefix + line.value if line.key == "command" else line.value
            lines += _write_line(Setting(line.key, escape_placeholders(text)))
        elif not _needs_shell_assignment(line):
            lines += _write_line(line)
    if daemon.disabled_reason:
        lines = [*_comment(daemon.disabled_reason), *(f";{line}" for line in lines)]
    return lines


def _needs_shell_assignment(line: Setting | Comment) -> bool:
    """Return whether a line sets an environment variable that `env` cannot express."""
    return isinstance(line, Setting) and line.key == "env" and not _is_representable(line)


def _write_line(line: Setting | Comment) -> Iterator[str]:
    if isinstance(line, Comment):
        yield from _comment(line.text)
    elif line.raw:
        yield f"{line.key} = {line.value}" if line.value else line.key
    elif _is_representable(line):
        yield f"{line.key} = {escape_value(line.value)}".rstrip(" ")
    else:
        reason = "cannot convert a value with a newline, surrounding spaces or placeholder syntax"
        yield from _comment(setting_comment(line.key, line.value, reason).text)


def _comment(text: str) -> Iterator[str]:
    for line in display_text(text).splitlines():
        yield f"; {line}".rstrip()


def _is_representable(line: Setting) -> bool:
    """Return whether a value can be written on one ini line and read back unchanged."""
    value = REFERENCE.sub("x", line.value)
    if value != value.strip(_WHITESPACE) or "\n" in value or "\0{" in line.value:
        return False
    symbols = "@%" if line.key in _COMMAND_KEYS else "$@%"
    return not any(find_references(value, symbol) for symbol in symbols)


def escape_value(text: str) -> str:
    """Escape an ini value: double each `%` and write variables as `$(NAME)`."""
    return REFERENCE.sub(r"$(\2)", text.replace("%", "%%"))
