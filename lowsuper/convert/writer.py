"""Format a `ConvertedConfig` as a lowsuper ini file."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping

from lowsuper.config import secrets
from lowsuper.convert import harm
from lowsuper.convert.defaults import list_redundant
from lowsuper.convert.model import (
    LIFECYCLE_KEYS,
    REFERENCE,
    RELATIVE_MARK,
    UNDETERMINED_USER,
    Comment,
    Setting,
    display_text,
    setting_comment,
)
from lowsuper.convert.quoting import escape_placeholders, has_placeholder, template
from lowsuper.core.base.errors import escape_unprintable
lazy from lowsuper.convert.model import ConvertedConfig, DaemonSection
lazy from lowsuper.core.spec.values import ConfigProblem

_WHITESPACE = " \t\r"
_COMMAND_KEYS = ("command", "ready", "health", *LIFECYCLE_KEYS)  # may be run by a shell


def write(
    config: ConvertedConfig,
    path: str,
    kind: str,
    find_refusals: Callable[[str], Mapping[int, ConfigProblem]] = lambda _: {},
    destination: str = "",
    *,
    on_note: Callable[[str], None] = lambda _: None,
    on_harm: Callable[[str], None] = lambda _: None,
) -> tuple[str, list[str]]:
    """Return the ini text and the losses of a configuration that was read from `path`.

    `find_refusals` receives the text, and returns its problems by line index. If the text will be
    saved in `destination`, and that directory contains `path`, relative paths stay relative.
    `on_note` receives the message of each announced note, and `on_harm` that of each loss that
    weakens protection or loses data.
    """
    writer = _Writer(path, config)
    writer.add_text("", "[lowsuper]")
    # A variable that the `env` option cannot express is set in each daemon instead.
    defaults: list[Setting | Comment] = []
    hooks: set[str] = set()
    for line in config.lines:
        if isinstance(line, Setting) and line.key == "hook-as-root":
            if line.value not in hooks:
                writer.add(line)
            hooks.add(line.value)
        elif isinstance(line, Setting) and _needs_template(line):
            defaults.append(line.replace(key="env_default", value=template(line.value)))
        else:
            writer.add(line)
    for daemon in config.daemons:
        daemon.lines[:0] = defaults
        writer.add_daemon(daemon)
    writer.add_text(*config.verbatim_lines)
    lines, losses = writer.finish(find_refusals(writer.format_settings()), on_note, on_harm)
    header = f"; Generated from {os.path.basename(path)} ({kind}) by lowsuper convert."
    text = "\n".join(lines) + "\n"
    directory = escape_value(config.directory)
    parent = escape_value(destination.rstrip("/")) + "/"
    if destination and f"{directory}/".startswith(parent) and RELATIVE_MARK in text:
        header += " Paths with %d are relative to this file."
        text = _resolve_marks(text, directory, "%d" + f"{directory.rstrip('/')}/"[len(parent) :])
    return f"{escape_unprintable(header)}\n{_resolve_marks(text, directory)}", losses


def _resolve_marks(text: str, directory: str, prefix: str | None = None) -> str:
    """Replace the directory of marked paths with a prefix, or only remove the marks."""
    marked = directory.rstrip("/") + RELATIVE_MARK
    if prefix is not None:
        text = text.replace(f"{marked}/", prefix)
        text = re.sub(
            re.escape(marked) + r"(?![\w.%$-])", lambda _: prefix.rstrip("/") or ".", text
        )
    return text.replace(f"{RELATIVE_MARK}/", "/").replace(marked, directory)


class _Writer:
    """Formats the settings, and merges the comments that have the same text."""

    def __init__(self, path: str, config: ConvertedConfig) -> None:
        self._path = path
        self._directory = config.directory
        self._is_for_tests = config.is_for_tests
        self._disabled = {each.name for each in config.daemons if each.disabled_by}
        self._lines: list[tuple[str, str, str]] = []  # text, location in the input, daemon
        self._comments: list[tuple[int, Comment, str]] = []  # index of the next line, daemon
        self._daemon = ""

    def add_text(self, *lines: str, location: str = "") -> None:
        self._lines += [(line, location, self._daemon) for line in lines]

    def add_daemon(self, daemon: DaemonSection) -> None:
        self.add_text("")
        self._daemon, start = daemon.name, len(self._lines)
        if daemon.disabled_by:
            self.add(daemon.disabled_by)
        self.add_text(f"[daemon:{daemon.name}]", location=daemon.location)
        redundant = list_redundant(daemon)
        for line in (each for each in daemon.lines if each not in redundant):
            if isinstance(line, Comment) or line.raw:
                self.add(line)
            elif line.is_disabled:
                self.add(line.replace(is_disabled=not daemon.disabled_by))
            elif _needs_template(line):
                self.add(line.replace(key="env_expand", value=template(line.value)))
            elif line.key in _COMMAND_KEYS:
                self.add(line.replace(value=escape_placeholders(line.value)))
            else:
                self.add(line)
        if daemon.disabled_by:
            self._lines[start:] = [(f";{text}", "", "") for text, _, _ in self._lines[start:]]
        self._daemon = ""

    def add(self, line: Setting | Comment) -> None:
        if isinstance(line, Comment):
            self._comments.append((len(self._lines), line, self._daemon))
        elif line.is_disabled and _is_representable(line):
            self.add_text(f";{line.key} = {escape_value(line.value)}")
        elif line.raw or _is_representable(line):
            text = f"{line.key} = {line.value if line.raw else escape_value(line.value)}"
            bare = line.key if line.raw else f"{line.key} ="
            self.add_text(text if line.value else bare, location=line.location)
        else:
            self.add(setting_comment(line.key, line.value, harm.UNREPRESENTABLE, line.location))
            if line.key in ("uid", "gid"):
                self.add_text(f"{line.key} = {UNDETERMINED_USER}")

    def format_settings(self) -> str:
        """Return the text without comments, and with absolute paths."""
        text = "".join(f"{line}\n" for line, _, _ in self._lines)
        return _resolve_marks(text, escape_value(self._directory))

    def _find_harm(self, comment: Comment, daemon: str) -> str:
        """Return how a loss makes the unedited result harmful, or ""."""
        if not comment.is_loss or daemon in self._disabled:
            return ""
        found = harm.classify(comment.subject, comment.text)
        return "" if found == harm.DATA and self._is_for_tests else found

    def finish(
        self,
        problems: Mapping[int, ConfigProblem],
        on_note: Callable[[str], None],
        on_harm: Callable[[str], None],
    ) -> tuple[list[str], list[str]]:
        """Return the lines, with each comment where it first applies, and the losses."""
        for index, problem in problems.items():
            _, location, daemon = self._lines[index]
            self._comments.append((index, _describe_refusal(problem, location), daemon))
        groups: dict[tuple[str, str, str], list[tuple[int, Comment, str]]] = {}
        for index, comment, daemon in sorted(self._comments, key=lambda entry: entry[0]):
            key = (comment.text, comment.owner, self._find_harm(comment, daemon))
            groups.setdefault(key, []).append((index, comment, daemon))
        lines: list[list[str]] = [[] for _ in range(len(self._lines) + 1)]
        losses = []
        for (_, _, warning), group in groups.items():
            index, first, _ = group[0]
            text = _resolve_marks(display_text(_merge(group)), self._directory, "")
            if warning:
                text += f"; {warning}"
            location = first.location
            if not location or location.startswith(":"):  # in the main file
                location = self._path + location
            if first.is_announced:
                on_note(f"{location}: note: {text}")
            if first.is_loss:
                losses.append(escape_unprintable(f"{location}: {text}"))
                if warning:
                    on_harm(losses[-1])
                text += f" ({location.removeprefix(os.path.dirname(self._path) + '/')})"
            lines[index].append(f"; {escape_unprintable(text)}")
        for index, (line, _, _) in enumerate(self._lines):
            lines[index].append(line)
        return [line for each in lines for line in each], losses


def _merge(group: list[tuple[int, Comment, str]]) -> str:
    """Return the common text of comments, with their settings and daemons."""
    first = group[0][1]
    values: dict[str, dict[str, None]] = {}
    for _, comment, _ in group:
        key, _, value = comment.subject.partition(" = ")
        values.setdefault(key, {})[value] = None
    settings = (f"{key} = {', '.join(filter(None, each))}" for key, each in values.items())
    subject = ", ".join(each.removesuffix(" = ") for each in settings)
    daemons = ", ".join(dict.fromkeys(name for _, _, name in group if name))
    if not subject:
        return first.text
    if not daemons:
        return f"{subject}: {first.text}"
    return f"{subject}: {first.text} [{daemons}]"


def _describe_refusal(problem: ConfigProblem, location: str) -> Comment:
    origin = secrets.hide(problem.origin)
    reason = "; ".join(filter(None, (problem.reason, problem.advice)))
    reason = secrets.hide_passwords(reason, problem.origin.value)
    key = origin.key or problem.daemon
    return setting_comment(key, origin.value or None, f"refused at startup: {reason}", location)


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
    return not has_placeholder(line.value, "@%" if line.key in _COMMAND_KEYS else "$@%")


def escape_value(text: str) -> str:
    """Escape an ini value: double each `%` and write variables as `$(NAME)`."""
    return REFERENCE.sub(r"$(\2)", text.replace("%", "%%"))
