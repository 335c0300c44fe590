"""Converter for the daemon, hook and jail options of a uWSGI configuration.

lowsuper uses the same ini syntax, so most lines are copied with their placeholders. Each daemon
gets its own section, and application server options are removed.

uWSGI keeps running during and after the migration, so the result must not use its files or
addresses.

A smart daemon gets `stop_group = false`, so that a worker can finish its task. Magic variables such
as `%n` are replaced by their values.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress

from lowsuper.config.advice.uwsgi_options import POST_APP_HOOKS, PRE_APP_HOOKS, SETUP, TRUE, is_lazy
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
from lowsuper.config.read.keyval import format_items, parse_items, unquote
from lowsuper.convert.model import (
    RELATIVE_MARK,
    UNDETERMINED_USER,
    ConvertedConfig,
    ConvertError,
    DaemonSection,
    Setting,
)
from lowsuper.convert.quoting import keep_shell
from lowsuper.convert.uwsgi_names import rename_wrapped
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.command import find_program_name
lazy from lowsuper.config.instance.options import OptionDefinition
lazy from lowsuper.config.read.keyval import KeyValueItem

_DEFAULTS = ("master", "die-on-term")
"""Options that are true by default in lowsuper."""
_SERVER_OPTIONS = frozenset(
    (
        *("pidfile", "pidfile2", "safe-pidfile", "master-fifo", "stats", "setns-socket"),
        *("daemonize", "daemonize2", "logto", "logto2", "logger", "log-backupname"),
        *("logfile-chmod", "logfile-chown", "chmod-socket"),
    )
)
"""Options that create, bind or modify a file or address that the running uWSGI owns."""
_OWNED = "omitted because uWSGI uses the file or address; choose another one for lowsuper"
_RUNS_TWICE = "uWSGI and lowsuper would both run this command; keep it in only one of the files"
_INCLUDED = "not converted; uWSGI and lowsuper would both run the daemons and hooks in this file"
_NOT_AWAITED = (
    "stays with uWSGI, so the daemons no longer wait for it; if they must, run uWSGI under "
    "lowsuper and give them requires = uwsgi; see lowsuper-uwsgi(7)"
)
_STOPS_MAIN_PROCESS = (
    "a stop signals the process in the pidfile, and kills all after this time; raise it if a "
    "worker's tasks take longer"
)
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
_SECTION_NAME = re.compile(r"^(\[|ini[ \t]*=[ \t]*:)([^]]+)")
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
_REASONS = {
    "master-as-root": "the daemons run as uid, whereas uWSGI runs them as root",
    **dict.fromkeys(("if-plugin", "if-not-plugin", "ifplugin"), "lowsuper has no plugins"),
    **dict.fromkeys(("legion", "legion-mcast"), "binds an address; remove it from uWSGI first"),
    **dict.fromkeys(SETUP, _NOT_AWAITED),
}
_LAZY_REASONS = {
    **{key: reason for key, reason in _REASONS.items() if key not in POST_APP_HOOKS},
    **dict.fromkeys(PRE_APP_HOOKS, "not run; it stays with uWSGI's workers"),
}
_KEEP_QUOTES = ("command", "touch", "mounts")


def parse(text: str, path: str, section: str = "") -> ConvertedConfig:
    """Convert a uWSGI file, or one of its sections. The absolute `path` defines magic variables.

    Raises:
        ConvertError: The file cannot be expressed as ini.
    """
    kind = find_format(path)
    if kind == INI and not _HEADER.search(text):
        kind = {"{": JSON, "<": XML}.get(text.lstrip()[:1], YAML)
    lines = list(enumerate(re.split(r"\r\n|[\r\n]", text), 1))
    if kind != INI:
        lines = _to_ini(text, kind, section)
    lines = [(number, _OWN_SECTION_INCLUDE.sub(r"\1:", line.strip())) for number, line in lines]
    return _UwsgiConverter(_select(lines, section) if section else lines, path, section).convert()


def _select(lines: list[tuple[int, str]], section: str) -> list[tuple[int, str]]:
    """Rename the sections so that the selected one is the main section."""
    names = {each: f"{each}-unselected" for each in _SECTIONS}
    names[section] = section if section in _SECTIONS else "uwsgi"
    if not any(line.startswith(f"[{section}]") for _, line in lines):
        raise ConvertError(f"missing section [{section}]")
    return [
        (number, _SECTION_NAME.sub(lambda found: found[1] + names.get(found[2], found[2]), line))
        for number, line in lines
    ]


def _to_ini(text: str, kind: str, selected: str) -> list[tuple[int, str]]:
    """Return a YAML, JSON or XML configuration as numbered ini lines, without expanding it."""
    try:
        parsed = formats.parse_text(text.replace("%", _PERCENT), {}, kind, selected)
    except formats.FormatError as error:
        location = f"line {error.line}: " if error.line else ""
        advice = f"; {error.advice}" if error.advice else ""
        raise ConvertError(f"{location}{error.reason}{advice}") from None
    except LimitError as error:
        raise ConvertError(str(error)) from None
    size = sum(len(line.section) + len(line.key) + len(line.value) for line in parsed.lines)
    if size > _MAX_EXPANDED_SIZE or len(parsed.lines) > _MAX_OPTIONS:
        raise ConvertError(
            f"file expands to more than {_MAX_EXPANDED_SIZE >> 20} MiB or {_MAX_OPTIONS} options"
        )
    if not parsed.lines:
        raise ConvertError("no uWSGI options found")
    lines = []
    section = None
    for line in parsed.lines:
        if line.section != section:
            section = line.section
            lines.append((line.number, f"[{section}]"))
        key = "ini" if line.key in FORMATS and line.value.startswith(":") else line.key
        lines.append((line.number, key if line.bare else f"{key} = {line.value}"))
        if len((section + lines[-1][1]).splitlines()) > 1 or line.value != line.value.strip():
            raise ConvertError(
                f"line {line.number}: {key!r}: an INI value cannot contain a line break or "
                "surrounding spaces"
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


def _warns_only_about_cron(text: str) -> bool:
    """Return whether the startup warning about uWSGI's options would list nothing but cron jobs."""
    rows = [(row, key) for key, _ in _OPTION.findall(text) if (row := options.find_row(key))]
    has_cron = any(row.target == options.CRON for row, _ in rows)
    return has_cron and not any(options.needs_compat_warning(row, key) for row, key in rows)


def _is_always_lazy(lines: list[tuple[int, str]]) -> bool:
    """Return whether the main section, or one that it includes, always sets `lazy-apps`."""
    by_section: dict[str, list[tuple[str, str]]] = {}
    section = ""
    in_block = False
    for _, line in lines:
        key, _, value = (part.strip() for part in line.partition("="))
        reader = options.find_reader_option(key)
        if line.startswith("["):
            section = line[1:].partition("]")[0].strip()
        elif reader in blocks.END_MARKERS or blocks.is_opener(reader):
            in_block = blocks.is_opener(reader)
        elif not in_block:
            by_section.setdefault(section, []).append((key, value))
    main = by_section.get("uwsgi", [])
    included = {value[1:] for key, value in main if key == "ini" and value.startswith(":")}
    return is_lazy(each for name in {"uwsgi", *included} for each in by_section.get(name, ()))


def _server_option(line: str) -> str:
    """Return which of `_SERVER_OPTIONS` a line sets, or ""."""
    key, _, value = (part.strip() for part in line.partition("="))
    row = options.find_row(value.partition("=")[0] if key == "set" else key)
    return row.names[0] if row is not None and row.names[0] in _SERVER_OPTIONS else ""


class _UwsgiConverter:
    """Single-use converter for one uWSGI configuration."""

    def __init__(self, lines: list[tuple[int, str]], path: str, section: str) -> None:
        self._lines = lines
        self._text = text = "\n".join(line for _, line in lines)
        self._unconditional: set[str] = set()  # options that the main section always sets
        self._base_dir = os.path.dirname(path)
        # The result has another path. Standard input has none, so only its name is replaced.
        magic = build_magic(os.path.basename(path), path, 0, section)
        self._magic = {
            letter: magic[letter.lower()].replace("%", "%%")
            for letter in "nNsSoO" + (_PATH_MAGIC if os.path.isfile(path) else "")
        }
        if "d" in self._magic:
            self._magic |= dict.fromkeys("dD", f"{self._magic['d'][:-1]}{RELATIVE_MARK}/")
        self._magic |= dict.fromkeys("xX", section) if section else {}
        self._config = ConvertedConfig(self._base_dir)
        self._used = _find_used(text)
        self._reasons = _LAZY_REASONS if _is_always_lazy(lines) else _REASONS
        self._keeps_all = _has_unseen_options(text)
        self._ignored: set[str] = set()  # server options that remain in the result
        self._comments: list[Setting] = []  # precede the next option, and are removed with it
        self._unnamed: list[DaemonSection] = []  # the daemons without a name in the file
        self._in_block = False
        self._opener: object = None  # the first line of the last block
        self._directory = self._base_dir  # or the value of chdir

    def convert(self) -> ConvertedConfig:
        found = re.findall(r"^[ \t]*\[daemon:([^]\n]*)\]", self._text, re.MULTILINE)
        found += _DAEMON_NAME.findall(self._text)
        self._config.used_names = {name.strip() for name in found}
        section = ""
        for number, raw in self._lines:
            self._config.at(number)
            line = self._rewrite(section, raw)
            if section not in ("", "lowsuper") and not is_daemon_or_machine(section):
                self._report(line)
            if line.startswith("["):
                section = line[1:].partition("]")[0].strip()
                if section == "uwsgi" and self._keeps_all:
                    self._ignored |= _SERVER_OPTIONS
                self._config.verbatim_lines += [] if section in _SECTIONS else ["", line]
            elif section not in _SECTIONS:
                self._copy_line(section, line)
            elif line[:1] in (";", "#"):
                self._comments.append(Setting(f"; {line[1:].strip()}".strip(), "", raw=True))
            elif line:
                self._convert_option(line, is_server=section == "uwsgi")
        self._add_inherited_settings()
        rename_wrapped(self._config, self._unnamed, self._text)
        self._replace_shell()
        self._add_ignore_list()
        return self._config

    def _copy_line(self, section: str, line: str) -> None:
        """Copy a line of another section than the main one, unless only uWSGI's server uses it."""
        if not is_daemon_or_machine(section):
            key = line.partition("=")[0].strip()
            if name := _server_option(line):
                self._ignored.add(name)
            elif self._is_unused_application_option(key):
                return
        if section and line:
            self._config.verbatim_lines.append(_UWSGI_SECTION_INCLUDE.sub(r"\1lowsuper", line))

    def _is_unused_application_option(self, key: str) -> bool:
        if self._keeps_all or key in self._used:
            return False
        if options.find_row(key) or options.find_reader_option(key):
            return False
        return options.ignored_category(key) == options.IGNORED_APPLICATION

    def _add_ignore_list(self) -> None:
        if self._ignored:
            self._config.note("uWSGI uses these files and addresses; choose others to enable them.")
            self._config.set(options.IGNORE, " ".join(sorted(self._ignored)))
        elif not self._keeps_all and _warns_only_about_cron(self._text):
            self._config.note("The empty list confirms that lowsuper is to run the cron jobs.")
            self._config.set(f"{options.IGNORE} =", "", raw=True)

    def _rewrite(self, section: str, line: str) -> str:
        """Return a line that means to lowsuper, in the new file, what it means to uWSGI."""
        line = _MAGIC.sub(lambda found: self._magic.get(found[1], found[0]), line)
        key, _, value = (part.strip() for part in line.partition("="))
        if line[:1] not in ";#" and {*_MAGIC.findall(line)} & {*_PATH_MAGIC, *"iIjJ"}:
            reason = "a magic variable now describes the new file; replace it with its value"
            self._config.comment_on(key, None, reason)
        if section != "lowsuper" and (row := options.find_row(key)) and row.field == "items":
            with suppress(ValueError):  # lowsuper check reports an invalid list
                items = parse_items(value)
                kept = [item for item in items if not item.blank]
                if kept != items and {item.key for item in kept} & {*keys.NAMES["command"].names}:
                    for item in (each for each in items if each.blank):
                        reason = "omitted, as uWSGI ignores a key after a space; add it if needed"
                        self._config.comment_on(item.key, None, reason)
                    return f"{key} = {format_items(kept)}"
        return _IMMEDIATE_ID.sub("", line)

    def _report(self, line: str) -> None:
        """Report a line that also stays in effect in the running uWSGI, or has another effect."""
        key, _, value = (part.strip() for part in line.partition("="))
        row = options.find_row(value.partition("=")[0] if key == "set" else key)
        if key in self._reasons:
            self._config.comment_on(key, None, self._reasons[key])
        elif row is not None and row.target in (options.HOOK, options.CRON):
            if row.names[0] not in ("print", "chdir2", "cron-harakiri"):
                self._config.comment_on(key, None, _RUNS_TWICE)
        elif options.find_reader_option(key) in FORMATS and not value.startswith(":"):
            self._config.comment_on(key, value, _INCLUDED)

    def _replace_shell(self) -> None:
        """Keep the shell that uWSGI uses for every daemon, where the program needs it."""
        for daemon in self._config.daemons:
            [line] = daemon.find("command")
            with suppress(ValueError):  # lowsuper check reports an invalid command
                text = keep_shell(line.value, daemon.get("chdir") or self._directory)
                daemon.lines[daemon.lines.index(line)] = line.replace(value=text)

    def _add_inherited_settings(self) -> None:
        """Prepend what Debian or an Emperor provides, so that the file can still override it."""
        config = self._config
        converted = config.lines
        config.lines = []
        config.at(1)
        is_vassal = os.path.basename(self._base_dir) == "vassals"
        missing = [key for key in ("uid", "gid") if key not in self._unconditional]
        if is_vassal:
            config.note("Save this file outside the Emperor's directory.")
            if "chdir" not in self._unconditional:
                config.set("chdir", self._base_dir)
        if self._base_dir.endswith(_DEBIAN_DIRECTORIES):
            for key in missing:
                config.note("Debian's default for uWSGI", key)
                config.set(key, "www-data")
        elif is_vassal and "uid" in missing:
            reason = f"the Emperor selects the user; replace {UNDETERMINED_USER} with its name"
            config.comment_on("uid", None, reason)
            config.set("uid", UNDETERMINED_USER)
        config.lines += converted

    def _convert_option(self, line: str, *, is_server: bool) -> None:
        """Convert one option line and emit the comments that precede it."""
        key, _, value = (part.strip() for part in line.partition("="))
        reader = options.find_reader_option(key)
        row = options.find_row(key)
        config = self._config
        is_daemon = row is not None and row.target == options.DAEMON and not self._in_block
        if row and is_daemon and self._add_daemon(row, value):
            return
        comments = self._comments
        self._comments = []
        if reader in blocks.END_MARKERS:
            self._in_block = False
            if config.lines and config.lines[-1] is self._opener:  # the block has become empty
                config.lines.pop()
                return
        elif not self._in_block:
            self._unconditional.add(key)
            self._directory = value if key == "chdir" else self._directory
        if is_server and self._replace_server_option(line, is_directive=bool(reader)):
            return
        if reader or row or not self._remove_ignored_option(key, value):
            config.lines += comments
            config.set(line, "", raw=True)
            if blocks.is_opener(reader):
                self._in_block, self._opener = True, config.lines[-1]

    def _remove_ignored_option(self, key: str, value: str) -> bool:
        """Return whether an option that lowsuper lacks is removed, and report it if it matters."""
        refusal = options.explain_unsupported(key)
        category = options.ignored_category(key)
        # A refused option would make the result invalid, so keep it only for a known use.
        if key in self._used or (self._keeps_all and refusal is None):
            return False
        if refusal is not None:
            self._config.comment_on(key, value, "; ".join(filter(None, refusal)))
        elif category == options.IGNORED_CRON:
            self._config.comment_on(key, value, "not supported; use cron with curl")
        return bool(refusal or category)

    def _replace_server_option(self, line: str, *, is_directive: bool) -> bool:
        """Remove a line that is needless, would harm uWSGI or gain a meaning; return True if so."""
        key, _, value = (part.strip() for part in line.partition("="))
        if key in self._used:
            if options.find_row(key) is not None and options.is_extension(key):
                # The lines that use this placeholder may be removed, which makes it an option.
                self._config.set(f"set-ph = {key}={value}", "", raw=True)
                return True
        elif key == "chdir2":
            self._config.comment_on(key, value, "uWSGI applies this only to its workers")
            return True
        is_kept = key in self._used or self._keeps_all or is_directive
        name = _server_option(line)
        if name and is_kept:
            self._ignored.add(name)
        elif name:
            self._config.note(_OWNED, key)
        is_default = key in _DEFAULTS and value.lower() in TRUE
        is_request_log = key == "log-format" and value not in ("text", "json")
        return not is_kept and (bool(name) or is_default or is_request_log)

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
                lines = {"command": value, "control": str(row.field == "control").lower()}
            name = lines.pop("name", "")
            program = find_program_name(_REFERENCE.sub(r"\1", lines["command"]))
        except ValueError, KeyError, SmartDaemonSyntaxError:
            return False  # the line is copied, so `lowsuper check` reports any error
        self._config.used_names.discard(name)
        daemon = self._config.add_daemon(name or program)
        if not name:
            self._unnamed.append(daemon)
        daemon.lines += self._comments
        self._comments = []
        for key, text in lines.items():
            daemon.set(key, text, raw=True)
        if legion:
            daemon.set("legion", legion, raw=True)
        elif "pidfile" in lines and "stop_group" not in lines:
            # uWSGI never stops a smart daemon, and its users signal the process in the pidfile.
            daemon.announce(_STOPS_MAIN_PROCESS, "stop_timeout")
            daemon.set("stop_group", "false")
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
