"""Converter for the daemon, hook and jail options of a uWSGI configuration.

lowsuper uses the same ini syntax, so most lines are copied with their placeholders. Each daemon
gets its own section, and application server options become comments.

uWSGI keeps running during and after the migration, so the result must not use its files or
addresses.
"""

from __future__ import annotations

import os
import re

from lowsuper.config.daemon import keys
from lowsuper.config.daemon.pidfiles import SmartDaemonSyntaxError, parse_smart
from lowsuper.config.instance import options
from lowsuper.config.read import blocks, formats
from lowsuper.config.read.expand import LimitError
from lowsuper.config.read.ini import (
    FORMATS,
    INI,
    JSON,
    XML,
    YAML,
    build_magic,
    find_format,
    is_daemon_or_machine,
)
from lowsuper.config.read.keyval import parse_items, unquote
from lowsuper.convert.model import UNDETERMINED_USER, Comment, ConvertedConfig, ConvertError
from lowsuper.convert.programs import keep_shell
from lowsuper.core.base.errors import suppress
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.command import find_program_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.config.instance.options import OptionDefinition
    from lowsuper.config.read.keyval import KeyValueItem
    from lowsuper.convert.model import Setting

IGNORED_REASONS = {
    options.IGNORED_APPLICATION: "application server option, ignored by lowsuper",
    options.IGNORED_LOG: "ignored; output goes to logto or to the daemon's log",
    options.IGNORED_LOCK: "not needed; lowsuper allows only one master per configuration",
    options.IGNORED_CRON: "scheduled URL requests are not supported; use cron with curl",
}
"""The comment written for each category of ignored uWSGI option."""

_PRE_APP_REASON = (
    "lowsuper loads no application; use exec-as-user to run a command before the daemons start"
)
_PRE_APP = ("hook-pre-app", "exec-pre-app")

_SERVER_OPTIONS = frozenset(
    (
        *("pidfile", "pidfile2", "safe-pidfile", "master-fifo", "stats", "setns-socket"),
        *("daemonize", "daemonize2", "logto", "logto2", "logger", "log-backupname"),
        *("logfile-chmod", "logfile-chown"),
    )
)
"""Options that create, bind or modify a file or address that the running uWSGI owns."""
_OWNED = "in use by the running uWSGI; choose another path or address for lowsuper"
_LEGION_ADDRESS = "remove this legion from uWSGI before starting lowsuper, which binds its address"
_RUNS_TWICE = "uWSGI and lowsuper would both run this command; keep it in only one of the files"
_INCLUDED = "not converted; uWSGI and lowsuper would both run the daemons and hooks in this file"
_DEBIAN_DIRECTORIES = (
    "/etc/uwsgi/apps-available",
    "/etc/uwsgi/apps-enabled",
    "/etc/uwsgi-emperor/vassals",
)
_IMMEDIATE_ID = re.compile(r"^immediate-(?=[ug]id[ \t]*=)")

_MAX_EXPANDED_SIZE = 4 << 20  # lists repeat keys, and YAML aliases repeat values
_MAX_OPTIONS = 50_000
_SECTIONS = ("uwsgi", "lowsuper")
_UWSGI_SECTION_INCLUDE = re.compile(r"^(ini[ \t]*=[ \t]*:)uwsgi$")
"""Matches `ini = :uwsgi`, which must be updated because that section is renamed."""
_OWN_SECTION_INCLUDE = re.compile(r"^(ini[ \t]*=[ \t]*)%p:")
_MAGIC = re.compile("%(.)")
_REFERENCE = re.compile(r"[%$@]\(([^()]*)\)")
_CONDITION = re.compile(r"^[ \t]*if[-_](?:not[-_])?opt[ \t]*=[ \t]*([^=\s]+)", re.MULTILINE)
_OPTION = re.compile(r"^[ \t]*([\w-]+)[ \t]*=[ \t]*(.*)", re.MULTILINE)
_HEADER = re.compile(r"^\[[^]\n]+\]|^[ \t]*\[(uwsgi|lowsuper|daemon:.*)\]", re.MULTILINE)
_PERCENT = "\U000f0025"  # a private-use character that hides `%` from the parser
_DAEMON_NAME = re.compile(
    r"^[ \t]*attach-daemon2[ \t]*=(?:.*,)?[ \t]*name[ \t]*=([^,\n]*)", re.MULTILINE
)
_PATH_MAGIC = "dDcCpPeE0123456789"
_DIFFERENT_EFFECTS = {
    "master-as-root": "the daemons run as uid, whereas uWSGI runs them as root",
    **dict.fromkeys(
        ("if-plugin", "if-not-plugin", "ifplugin"), "lowsuper has no plugins; check this block"
    ),
    **dict.fromkeys(_PRE_APP, _PRE_APP_REASON),
}
"""Options that are copied, but that lowsuper does not apply as uWSGI does."""
_KEEP_QUOTES = ("command", "touch", "mounts")


def parse(text: str, path: str) -> ConvertedConfig:
    """Convert a uWSGI configuration. The absolute `path` defines its magic variables.

    Raises:
        ConvertError: The file cannot be expressed as ini.
    """
    kind = find_format(path)
    if kind == INI and not _HEADER.search(text):
        kind = {"{": JSON, "<": XML}.get(text.lstrip()[:1], YAML)
    lines = (
        list(enumerate(re.split(r"\r\n|[\r\n]", text), 1)) if kind == INI else _to_ini(text, kind)
    )
    return _UwsgiConverter(lines, path).convert()


def _to_ini(text: str, kind: str) -> list[tuple[int, str]]:
    """Return a YAML, JSON or XML configuration as numbered ini lines, without expanding it."""
    try:
        parsed = formats.parse_text(text.replace("%", _PERCENT), {}, kind)
    except formats.FormatError as error:
        raise ConvertError(f"invalid {kind}: {error}") from None
    except LimitError as error:
        raise ConvertError(str(error)) from None
    size = sum(len(line.section) + len(line.key) + len(line.value) for line in parsed.lines)
    if size > _MAX_EXPANDED_SIZE or len(parsed.lines) > _MAX_OPTIONS:
        raise ConvertError(
            f"file expands to more than {_MAX_EXPANDED_SIZE >> 20} MiB or {_MAX_OPTIONS} options"
        )
    if not parsed.lines:
        raise ConvertError("no uWSGI options found")
    lines, section = [], None
    for line in parsed.lines:
        if line.section != section:
            section = line.section
            lines.append((line.number, f"[{section}]"))
        key = "ini" if line.key in FORMATS and line.value.startswith(":") else line.key
        lines.append((line.number, key if line.bare else f"{key} = {line.value}"))
        if len((section + lines[-1][1]).splitlines()) > 1 or line.value != line.value.strip():
            raise ConvertError(
                f"{key!r}: an INI value cannot contain a line break or surrounding spaces"
            )
    return [(number, line.replace(_PERCENT, "%")) for number, line in lines]


def _find_used(text: str) -> set[str]:
    """Return the names that placeholders, calculations and conditions refer to."""
    references = _REFERENCE.findall(text)
    return {*references, *" ".join(references).split(), *_CONDITION.findall(text)}


def _has_unseen_options(text: str) -> bool:
    """Return whether included files or custom options can set and use further options."""
    return any(
        (reader in FORMATS and not value.startswith(":")) or reader.startswith("declare-option")
        for key, value in _OPTION.findall(text)
        if (reader := options.find_reader_option(key))
    )


def _server_option(line: str) -> str:
    """Return which of `_SERVER_OPTIONS` a line sets, or ""."""
    key, _, value = (part.strip() for part in line.partition("="))
    row = options.find_row(value.partition("=")[0] if key == "set" else key)
    return row.names[0] if row is not None and row.names[0] in _SERVER_OPTIONS else ""


class _UwsgiConverter:
    """Single-use converter for one uWSGI configuration."""

    def __init__(self, lines: list[tuple[int, str]], path: str) -> None:
        self._lines = lines
        self._text = text = "\n".join(line for _, line in lines)
        self._unconditional: set[str] = set()  # options that the main section always sets
        self._base_dir = os.path.dirname(path)
        # The result has another path. Standard input has none, so only its name is replaced.
        magic = build_magic(os.path.basename(path), path, 0, "")
        self._magic = {
            letter: magic[letter.lower()].replace("%", "%%")
            for letter in "nNsSoO" + (_PATH_MAGIC if os.path.isfile(path) else "")
        }
        self._config = ConvertedConfig()
        self._used = _find_used(text)
        self._keeps_all = _has_unseen_options(text)
        self._ignored: set[str] = set()  # server options that remain in the result
        self._comments: list[Comment | Setting] = []
        self._in_block = False
        self._directory = ""  # the value of chdir, if it is certain

    def convert(self) -> ConvertedConfig:
        found = re.findall(r"^[ \t]*\[daemon:([^]\n]*)\]", self._text, re.MULTILINE)
        found += _DAEMON_NAME.findall(self._text)
        self._config.used_names = {name.strip() for name in found}
        section = ""
        for number, raw in self._lines:
            self._config.at(number)
            line = _OWN_SECTION_INCLUDE.sub(r"\1:", raw.strip())
            line = _MAGIC.sub(lambda found: self._magic.get(found[1], found[0]), line)
            if line[:1] not in ";#" and {*_MAGIC.findall(line)} & {*_PATH_MAGIC, *"iIjJ"}:
                reason = "a magic variable now describes the new file; replace it with its value"
                self._config.comment_on(line.partition("=")[0].strip(), None, reason)
            line = _IMMEDIATE_ID.sub("", line)
            self._report_shared_effect(section, line)
            if line.startswith("["):
                section = line[1:].partition("]")[0].strip()
                if section == "uwsgi" and self._keeps_all:
                    self._ignored |= _SERVER_OPTIONS
                self._config.verbatim_lines += [] if section in _SECTIONS else ["", line]
            elif section not in _SECTIONS:
                self._report_different_effect(section, line)
                if not is_daemon_or_machine(section) and (name := _server_option(line)):
                    self._ignored.add(name)
                self._config.verbatim_lines += (
                    [_UWSGI_SECTION_INCLUDE.sub(r"\1lowsuper", line)] if section and line else []
                )
            elif line[:1] in (";", "#"):
                self._comments.append(Comment(line[1:].strip()))
            elif line:
                self._convert_option(line, is_server=section == "uwsgi")
        self._config.master += self._comments
        self._add_inherited_settings()
        self._replace_shell()
        if self._ignored:
            self._config.add_comment(
                "These options name files or addresses that the running uWSGI uses."
            )
            self._config.add_comment(
                "To enable an option, change its value and remove it from ignore-options."
            )
            self._config.set(options.IGNORE, " ".join(sorted(self._ignored)))
        return self._config

    def _report_shared_effect(self, section: str, line: str) -> None:
        """Report a copied line that also stays in effect in the running uWSGI."""
        if section in ("", "lowsuper") or is_daemon_or_machine(section):
            return
        key, _, value = (part.strip() for part in line.partition("="))
        row = options.find_row(value.partition("=")[0] if key == "set" else key)
        if key in ("legion", "legion-mcast"):
            self._config.comment_on(key, None, _LEGION_ADDRESS)
        elif row is not None and row.target in (options.HOOK, options.CRON):
            if row.names[0] not in ("print", "chdir2", "cron-harakiri"):
                self._config.comment_on(key, None, _RUNS_TWICE)
        elif options.find_reader_option(key) in FORMATS and not value.startswith(":"):
            self._config.comment_on(key, value, _INCLUDED)

    def _report_different_effect(self, section: str, line: str) -> None:
        key, _, value = (part.strip() for part in line.partition("="))
        if section not in ("", "lowsuper") and key in _DIFFERENT_EFFECTS:
            self._config.comment_on(key, value, _DIFFERENT_EFFECTS[key])

    def _replace_shell(self) -> None:
        """Keep the effects of the shell that uWSGI uses for every daemon."""
        for daemon in self._config.daemons:
            directory = daemon.get("chdir") or self._directory
            if directory.startswith(("/", "%(", "$(")) and not daemon.find("root", "image"):
                daemon.set("env_default", f"PWD={directory}", raw=True)
            [line] = daemon.find("command")
            with suppress(ValueError):  # lowsuper check reports an invalid command
                text = keep_shell(line.value, directory or self._base_dir)
                daemon.lines[daemon.lines.index(line)] = line.replace(value=text)

    def _add_inherited_settings(self) -> None:
        """Prepend what Debian or an Emperor provides, so that the file can still override it."""
        config = self._config
        converted, config.master = config.master, []
        config.at(1)
        is_vassal = os.path.basename(self._base_dir) == "vassals"
        missing = [key for key in ("uid", "gid") if key not in self._unconditional]
        if is_vassal:
            config.add_comment("Save this file outside the Emperor's directory.")
            if "chdir" not in self._unconditional:
                config.set("chdir", self._base_dir)
        if self._base_dir.endswith(_DEBIAN_DIRECTORIES):
            for key in missing:
                config.comment_on(key, "www-data", "added because it is Debian's default for uWSGI")
                config.set(key, "www-data")
        elif is_vassal and "uid" in missing:
            reason = f"the Emperor selects the user; replace {UNDETERMINED_USER} with its name"
            config.comment_on("uid", None, reason)
            config.set("uid", UNDETERMINED_USER)
        config.master += converted

    def _convert_option(self, line: str, *, is_server: bool) -> None:
        """Convert one option line and emit the comments that precede it."""
        key, _, value = (part.strip() for part in line.partition("="))
        reader = options.find_reader_option(key)
        row = options.find_row(key)
        is_daemon = row is not None and row.target == options.DAEMON
        if is_daemon and not self._in_block and row is not None and self._add_daemon(row, value):
            return
        self._config.master += self._comments
        self._comments = []
        if reader in blocks.END_MARKERS:
            self._in_block = False
        elif blocks.is_opener(reader):
            self._in_block = True
        elif not self._in_block:
            self._unconditional.add(key)
        if key == "chdir":
            self._directory = "" if self._in_block else value
        is_used = key in self._used or self._keeps_all
        if is_server and self._replace_server_option(line, is_used=is_used or bool(reader)):
            return
        # A refused option would make the result invalid, so keep it only for a known use.
        is_placeholder = key in self._used or (is_used and options.explain_unsupported(key) is None)
        if reader or row is not None or self._in_block or is_placeholder:
            self._report_different_effect("uwsgi" if is_server else "lowsuper", line)
            self._config.set(line, "", raw=True)
        elif (refusal := options.explain_unsupported(key)) is not None:
            self._config.comment_on(key, value, "; ".join(filter(None, refusal)))
        elif category := options.ignored_category(key):
            self._config.comment_on(
                key, value, _PRE_APP_REASON if key in _PRE_APP else IGNORED_REASONS[category]
            )
        else:
            self._config.set(line, "", raw=True)

    def _replace_server_option(self, line: str, *, is_used: bool) -> bool:
        """Disable a line that would harm uWSGI or gain a meaning; return True if replaced."""
        key, _, value = (part.strip() for part in line.partition("="))
        if key == "chdir2" and key not in self._used:
            self._config.comment_on(key, value, "uWSGI applies this only to its workers")
            return True
        if key in self._used and options.find_row(key) is not None and options.is_extension(key):
            # The lines that use this placeholder may become comments, which makes it an option.
            self._config.set(f"set-ph = {key}={value}", "", raw=True)
            return True
        name = _server_option(line)
        if name and not is_used:
            self._config.comment_on(key, value, _OWNED)
            return True
        if name:
            self._config.comment_on(key, value, _OWNED)
            self._ignored.add(name)
        return False

    def _add_daemon(self, row: OptionDefinition, value: str) -> bool:
        """Convert a daemon option to a section; return False if it cannot be parsed."""
        legion = ""
        if row.names_legion:
            legion, _, value = value.partition(" ")
            value = value.strip()
        try:
            if row.field == "items":
                lines = _read_items(parse_items(value))
            elif row.field in ("pidfile", "daemonize"):
                lines = _read_smart(value, daemonize=row.field == "daemonize")
            else:
                lines = {
                    "command": value,
                    **({"control": "true"} if row.field == "control" else {}),
                }
            name = lines.pop("name", "")
            program = find_program_name(_REFERENCE.sub(r"\1", lines["command"]))
        except (ValueError, KeyError, SmartDaemonSyntaxError):
            return False  # the line is copied, so `lowsuper check` reports any error
        self._config.used_names.discard(name)
        daemon = self._config.add_daemon(name or program)
        daemon.lines += self._comments
        self._comments = []
        for key, text in lines.items():
            daemon.set(key, text, raw=True)
        if legion:
            daemon.set("legion", legion, raw=True)
        return True


def _read_items(items: list[KeyValueItem]) -> dict[str, str]:
    """Convert the items of an `attach-daemon2` option to daemon settings.

    Raises:
        KeyError: A key is repeated or unknown. A placeholder may still expand to valid keys.
    """
    lines: dict[str, str] = {}
    for item in items:
        row = keys.NAMES[keys.normalize(item.key)]
        value = "true" if item.value is None else item.value
        if row.names[0] in lines:
            raise KeyError(item.key)
        lines[row.names[0]] = value if row.field in _KEEP_QUOTES else unquote(value)
    return lines


def _read_smart(value: str, *, daemonize: bool) -> dict[str, str]:
    line = parse_smart(value)
    if line.pidfile.count("(") != line.pidfile.count(")"):
        raise ValueError("placeholder contains a space")
    lines = {"command": line.command, "pidfile": line.pidfile}
    if line.freq is not None:
        lines["freq"] = f"{line.freq / SECOND:.12g}s"
    return lines | ({"daemonize": "true"} if daemonize else {})
