"""Format a `ConvertedConfig` as a lowsuper ini file."""

from __future__ import annotations

import os

from lowsuper.config.daemon.keys import find_key
from lowsuper.config.read.expand import find_references
from lowsuper.convert.model import (
    LIFECYCLE_KEYS,
    REFERENCE,
    UNDETERMINED_USER,
    Comment,
    Setting,
    display_text,
    setting_comment,
)
from lowsuper.convert.quoting import escape_placeholders, template
from lowsuper.convert.severity import rank
from lowsuper.core.base.errors import escape_unprintable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.convert.model import ConvertedConfig, DaemonSection

_WHITESPACE = " \t\r"
_COMMAND_KEYS = ("command", "ready", "health", *LIFECYCLE_KEYS)  # may be run by a shell
_USER_KEYS = ("uid", "gid")


def write(config: ConvertedConfig, path: str, kind: str) -> tuple[str, list[str]]:
    """Return the ini text and the losses of a configuration that was read from `path`."""
    writer = _Writer(path)
    header = f"Generated from {os.path.basename(path)} ({kind}) by lowsuper convert."
    lines = [*writer.format(Comment(header)), "", "[lowsuper]"]
    # A variable that the `env` option cannot express is set in each daemon instead.
    defaults: list[Setting | Comment] = []
    for line in config.master:
        if isinstance(line, Setting) and _needs_template(line):
            defaults.append(line.replace(key="env_default", value=template(line.value)))
        else:
            lines += writer.format(line)
    for daemon in config.daemons:
        daemon.lines[:0] = defaults
        lines += ["", *writer.format_daemon(daemon)]
    losses = sorted(writer.losses, key=writer.losses.__getitem__)
    return "\n".join([*lines, *config.verbatim_lines]) + "\n", losses


class _Writer:
    """Formats lines and collects the losses among them."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.losses: dict[str, int] = {}  # message -> rank

    def format_daemon(self, daemon: DaemonSection) -> list[str]:
        lines = [f"[daemon:{daemon.name}]"]
        for line in daemon.lines:
            if isinstance(line, Comment) or line.raw:
                lines += self.format(line)
            elif _needs_template(line):
                lines += self.format(line.replace(key="env_expand", value=template(line.value)))
            elif line.key in _COMMAND_KEYS:
                lines += self.format(line.replace(value=escape_placeholders(line.value)))
            else:
                # An invalid value stays in place, so that it cannot turn into the default.
                if reason := _find_error(line):
                    lines += self.format(setting_comment(line.key, None, reason, line.location))
                lines += self.format(line)
        if daemon.disabled_reason:
            comment = Comment(daemon.disabled_reason, is_loss=True, location=daemon.location)
            lines = [*self.format(comment), *(f";{line}" for line in lines)]
        return lines

    def format(self, line: Setting | Comment) -> Iterator[str]:
        if isinstance(line, Comment):
            yield from self._format_comment(line)
        elif line.raw:
            yield f"{line.key} = {line.value}" if line.value else line.key
        elif _is_representable(line):
            yield f"{line.key} = {escape_value(line.value)}".rstrip(" ")
        else:
            reason = (
                "cannot convert a value with a newline, surrounding spaces or placeholder syntax"
            )
            yield from self.format(setting_comment(line.key, line.value, reason, line.location))
            if line.key in _USER_KEYS:
                yield f"{line.key} = {UNDETERMINED_USER}"

    def _format_comment(self, comment: Comment) -> Iterator[str]:
        text = display_text(comment.text)
        if comment.is_loss:
            location = comment.location
            if location[:1] in ("", ":"):
                location = self._path + location
            self.losses[escape_unprintable(f"{location}: {text}")] = rank(comment)
            text += f" ({location.removeprefix(os.path.dirname(self._path) + '/')})"
        for line in text.split("\n"):
            yield f"; {escape_unprintable(line)}".rstrip()


def _find_error(line: Setting) -> str:
    """Return the reason why lowsuper rejects a daemon setting, or ""."""
    key = find_key(line.key)
    if key is None:
        return "unknown key; remove it"
    try:
        if not REFERENCE.search(line.value):
            key.parse(line.value)
    except ValueError as error:
        return f"{error}; edit the value"
    return ""


def _needs_template(line: Setting) -> bool:
    """Return whether a line sets an environment variable that `env` cannot express."""
    if line.key != "env" or line.raw:
        return False
    return not (_is_representable(line) and display_text(line.value).isprintable())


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
