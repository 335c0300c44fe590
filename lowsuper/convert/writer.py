"""Format a `ConvertedConfig` as a lowsuper ini file."""

from __future__ import annotations

import os

from lowsuper.config import secrets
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
    from collections.abc import Callable, Iterator, Mapping

    from lowsuper.convert.model import ConvertedConfig, DaemonSection
    from lowsuper.core.spec.values import ConfigProblem

_WHITESPACE = " \t\r"
_COMMAND_KEYS = ("command", "ready", "health", *LIFECYCLE_KEYS)  # may be run by a shell
_USER_KEYS = ("uid", "gid")


def write(
    config: ConvertedConfig,
    path: str,
    kind: str,
    find_refusals: Callable[[str], Mapping[int, ConfigProblem]] = lambda _: {},
) -> tuple[str, list[str]]:
    """Return the ini text and the losses of a configuration that was read from `path`.

    `find_refusals` receives the text, and returns its problems by line index.
    """
    writer = _Writer(path)
    writer.add(Comment(f"Generated from {os.path.basename(path)} ({kind}) by lowsuper convert."))
    writer.lines += ["", "[lowsuper]"]
    # A variable that the `env` option cannot express is set in each daemon instead.
    defaults: list[Setting | Comment] = []
    for line in config.master:
        if isinstance(line, Setting) and _needs_template(line):
            defaults.append(line.replace(key="env_default", value=template(line.value)))
        else:
            writer.add(line)
    for daemon in config.daemons:
        daemon.lines[:0] = defaults
        writer.add_daemon(daemon)
    writer.lines += config.verbatim_lines
    lines = writer.annotate(find_refusals("\n".join(writer.lines) + "\n"))
    return "\n".join(lines) + "\n", sorted(writer.losses, key=writer.losses.__getitem__)


class _Writer:
    """Formats lines and collects the losses among them."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.lines: list[str] = []
        self.losses: dict[str, int] = {}  # message -> rank
        self._locations: dict[int, str] = {}  # line index -> location in the input
        self._invalid: set[int] = set()  # the lines whose error has been reported

    def add_daemon(self, daemon: DaemonSection) -> None:
        self.lines.append("")
        if daemon.disabled_reason:
            self.add(Comment(daemon.disabled_reason, is_loss=True, location=daemon.location))
        start = len(self.lines)
        self._locations[start] = daemon.location
        self.lines.append(f"[daemon:{daemon.name}]")
        for line in daemon.lines:
            if isinstance(line, Comment) or line.raw:
                self.add(line)
            elif _needs_template(line):
                self.add(line.replace(key="env_expand", value=template(line.value)))
            elif line.key in _COMMAND_KEYS:
                self.add(line.replace(value=escape_placeholders(line.value)))
            else:
                # An invalid value stays in place, so that it cannot turn into the default.
                if reason := _find_error(line):
                    self.add(setting_comment(line.key, None, reason, line.location))
                    self._invalid.add(len(self.lines))
                self.add(line)
        if daemon.disabled_reason:
            self.lines[start:] = [f";{line}" for line in self.lines[start:]]

    def add(self, line: Setting | Comment) -> None:
        self._locations[len(self.lines)] = line.location
        if isinstance(line, Comment):
            self.lines += self._format_comment(line)
        elif line.raw:
            self.lines.append(f"{line.key} = {line.value}" if line.value else line.key)
        elif _is_representable(line):
            self.lines.append(f"{line.key} = {escape_value(line.value)}".rstrip(" "))
        else:
            reason = (
                "cannot convert a value with a newline, surrounding spaces or placeholder syntax"
            )
            self.add(setting_comment(line.key, line.value, reason, line.location))
            if line.key in _USER_KEYS:
                self.lines.append(f"{line.key} = {UNDETERMINED_USER}")

    def annotate(self, problems: Mapping[int, ConfigProblem]) -> list[str]:
        """Return the lines, with a loss before each one that has a problem."""
        lines: list[str] = []
        for index, line in enumerate(self.lines):
            if index in problems and index not in self._invalid:
                location = self._locations.get(index, "")
                lines += self._format_comment(_describe_refusal(problems[index], location))
            lines.append(line)
        return lines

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


def _describe_refusal(problem: ConfigProblem, location: str) -> Comment:
    origin = secrets.hide(problem.origin)
    reason = "; ".join(filter(None, (problem.reason, problem.advice)))
    reason = secrets.hide_passwords(reason, problem.origin.value)
    key = origin.key or problem.daemon
    return setting_comment(key, origin.value or None, f"refused at startup: {reason}", location)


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
