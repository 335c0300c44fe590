"""Converter for supervisord configuration files.

The file is parsed with configparser, as supervisord does. `%(name)s` expressions are expanded
during conversion, except `%(ENV_X)s`, which becomes a variable that lowsuper expands at startup. In
a command the shell expands the variable, so its value is never interpreted as shell syntax.
"""

from __future__ import annotations

import configparser
import os
import re
import shlex

from lowsuper.convert.form import REFERENCE, ConvertError, Form, refer, show
from lowsuper.convert.words import keep_or_join, split

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.convert.form import Daemon

    Texts = Callable[[str], list[tuple[str, str]]]  # glob pattern -> (path, content) pairs

_FORMAT = re.compile(r"%(?:%|\(([^()]*)\)([-0+ ]{0,3}\d{0,3})([sd]))")
_VARIABLE = re.compile("\0\\$([A-Za-z_][A-Za-z_0-9]*)\0")
_COMMAND_PART = re.compile(rf"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|{_VARIABLE.pattern}""", re.DOTALL)
_OF_THE_USER = ("HOME", "USER", "LOGNAME")
"""Variables that lowsuper sets for the daemon's user but supervisord leaves unchanged."""
_TAKES_SCRIPT = re.compile("-[a-z]*c")
_LONGEST_RETRY = 10
"""A `startretries` value above this limit is treated as unlimited."""
_QUICK = 3
"""Uptime in seconds after which lowsuper restarts a daemon without a delay."""
_PRIORITY = 999

_ELSEWHERE = {
    "unix_http_server": "not needed; lowsuper creates its own control socket",
    "inet_http_server": "not supported; lowsuper is controlled through a Unix socket",
    "rpcinterface": "plugins are not supported; see lowsuper-control(7) for the protocol",
    "supervisorctl": "not needed; lowsuper subcommands find the master automatically",
}
_LISTENER = (
    "event listeners are not supported; use lowsuper events to follow events, or control "
    "= true or on_give_up = exit to stop lowsuper when a daemon exits or fails"
)
_REASONS = {
    "startsecs": "a daemon is ready as soon as it starts; use ready = ... for a readiness check",
    "killasgroup": "stopping a daemon always stops all of its processes",
    "serverurl": "lowsuper has no XML-RPC server",
    "stdout_capture_maxbytes": "capture mode is not supported",
    "stderr_capture_maxbytes": "capture mode is not supported",
    "stdout_events_enabled": "output events are not supported",
    "stderr_events_enabled": "output events are not supported",
    "stdout_syslog": "not converted; append | logger to the command to log to syslog",
    "stderr_syslog": "not converted; append | logger to the command to log to syslog",
    "stderr_logfile": "stderr is logged with stdout; add 2>>FILE to the command to separate them",
    "stderr_logfile_maxbytes": "stderr is logged with stdout",
    "stderr_logfile_backups": "stderr is logged with stdout",
    "minfds": "not needed; the default open file limit is high enough",
    "minprocs": "set rlimit_nproc for each daemon instead",
    "loglevel": "log levels are not supported",
    "childlogdir": "output without a log file is kept in memory (log = ring)",
    "nocleanup": "lowsuper creates no temporary log files",
    "strip_ansi": "not supported; output is logged unchanged",
    "identifier": "use instance = NAME to name the master",
    "silent": "lowsuper logs to standard error",
    "dependent_startup": "use after = NAMES instead, and remove start = manual",
    "dependent_startup_wait_for": "use after = NAMES to wait for other daemons",
    "depends_on": "unknown supervisord key; use requires = NAMES for dependencies",
    "socket_owner": "the socket file is always owned by the daemon's user",
    "socket_mode": "use chmod-socket, which applies to all sockets in the configuration",
    "socket_backlog": "the backlog is always the system maximum",
}
_SAME = {"directory": "chdir", "umask": "umask", "stopsignal": "stopsignal", "pidfile": "pidfile"}
_NOT_KNOWN = "unknown supervisord key"


def parse(text: str, path: str, find: Texts) -> Form:
    """Convert a supervisord configuration and the files that it includes.

    Args:
        text: The content of the file.
        path: Its absolute path.
        read_matching: Reads the files that match an [include] pattern.

    Raises:
        ConvertError: The configuration is invalid.
    """
    here = os.path.dirname(path)
    sections = _read(text, path)
    included = sections.get("include", {}).get("files", "")
    missing: list[str] = []
    for pattern in _expand(included, {"here": here}).split():
        place = os.path.join(here, pattern)
        found = find(place)
        if not found:
            missing.append(show(place))
        for name, more in found:
            for section, keys in _read(more, name).items():
                sections.setdefault(section, {}).update(keys)
    form = _Converter(sections, here).convert()
    if missing and not form.daemons:
        raise ConvertError(f"no daemons found; no file matches the [include] pattern {missing[0]}")
    for place in missing:
        form.note("[include] files", place, "no file matches this pattern")
    return form


def _read(text: str, path: str) -> dict[str, dict[str, str]]:
    parser = configparser.RawConfigParser(inline_comment_prefixes=(";", "#"), strict=False)
    try:
        parser.read_string(text, path)
    except configparser.Error as error:
        raise ConvertError(str(error).replace("\n", " ")) from None
    return {name: dict(parser.items(name)) for name in parser.sections()}


def _expand(text: str, names: Mapping[str, str | int]) -> str:
    """Expand `%(name)s` expressions; an unknown `ENV_*` name becomes a variable marker."""

    def replace(match: re.Match[str]) -> str:
        name, flags, kind = match.groups()
        if name is None:
            return "%"
        if name.startswith("ENV_") and name not in names:
            return refer("$", name[4:])
        if name not in names:
            raise ConvertError(f"unknown supervisord variable %({name}){kind}")
        try:
            return f"%{flags}{kind}" % names[name]
        except TypeError:
            raise ConvertError(f"%({name}){kind}: the value is not a number") from None

    return _FORMAT.sub(replace, text)


def parse_environment(text: str) -> dict[str, str]:
    """Parse an `environment` value of the form `KEY="value",KEY2=value`.

    Raises:
        ConvertError: The syntax is invalid.
    """
    lexer = shlex.shlex(text)
    lexer.wordchars += "/.+-():\0$%"
    try:
        tokens = list(lexer)
    except ValueError as error:
        raise ConvertError(f"environment: {error}") from None
    found: dict[str, str] = {}
    for place in range(0, len(tokens), 4):
        name, equals, value = (*tokens[place : place + 3], "", "")[:3]
        if equals != "=" or not value:
            raise ConvertError(f"environment: expected =VALUE after {name}")
        found[name] = value.strip("'\"")
    return found


def leave_to_shell(text: str, kept: Sequence[str] = ()) -> str:
    """Mark the variables in a command for expansion by the shell instead of by lowsuper.

    Unquoted variables undergo word splitting. lowsuper still expands the variables in `excluded`,
    because they have a different value in the daemon's environment.
    """

    def replace(match: re.Match[str]) -> str:
        if match[1]:
            return match[0] if match[1] in kept else refer("~", match[1])
        return _VARIABLE.sub(
            lambda found: found[0] if found[1] in kept else refer("{", found[1]), match[0]
        )

    return _COMMAND_PART.sub(replace, text)


def _split(text: str) -> list[str]:
    """Split a command into arguments, removing redundant newlines from `sh -c` scripts.

    Raises:
        ValueError: A quote is unterminated.
    """
    words = split(text)
    for place, word in enumerate(words):
        if "\n" in word and place and _TAKES_SCRIPT.fullmatch(words[place - 1]):
            whole = word if "'" in word else word.replace("\\\n", "")
            words[place] = whole.strip("\n")
    return words


def _is_true(text: str) -> bool:
    return text.strip().lower() in ("true", "yes", "on", "1", "t", "y")


def _parse_number(key: str, text: str) -> int:
    """Parse a non-negative integer, expanding variables from the current environment."""
    found = REFERENCE.sub(lambda match: os.environ.get(match[2], ""), text).strip()
    if not found.isdecimal() or len(found) > 9:
        names = " ".join(f"{match[2]}=NUMBER" for match in REFERENCE.finditer(text))
        advice = f"; run {names} lowsuper convert ..." if names else ""
        raise ConvertError(f"{key} = {show(text)}: expected a number{advice}")
    return int(found)


class _Converter:
    """Single-use converter for one supervisord configuration."""

    def __init__(self, sections: dict[str, dict[str, str]], here: str) -> None:
        self._sections = sections
        self._here = here
        self._form = Form()
        self._groups: dict[str, str] = {}  # program -> group
        self._priorities: dict[str, tuple[int, int]] = {}  # daemon -> (group, program) priority
        self._open_files = ""
        self._known: dict[str, str] = {}  # ENV_* variables set in [supervisord]
        self._has_log = False  # daemons without a log also write to the master's log

    def convert(self) -> Form:
        self._form.set("reload-mercy", "10")
        self._take_master(dict(self._sections.get("supervisord", {})))
        priorities: dict[str, int] = {}
        for section, keys in self._sections.items():
            kind, _, name = section.partition(":")
            if kind == "group":
                for program in keys.get("programs", "").replace(",", " ").split():
                    self._groups[program] = name.strip()
                priorities[name.strip()] = _parse_number("priority", keys.get("priority", "999"))
        for section, keys in self._sections.items():
            kind, _, name = section.partition(":")
            if kind in ("program", "fcgi-program"):
                try:
                    self._take_program(name.strip(), keys, priorities)
                except ConvertError as error:
                    raise ConvertError(f"[{section}]: {error}") from None
            elif kind == "eventlistener":
                self._form.note(f"[{section}] command", keys.get("command", ""), _LISTENER)
            elif kind in _ELSEWHERE:
                self._form.note(f"[{section}]", None, _ELSEWHERE[kind])
            elif kind not in ("supervisord", "include", "group"):
                self._form.note(f"[{section}]", None, "unknown supervisord section")
        self._order()
        return self._form

    # The [supervisord] section.

    def _take_master(self, keys: dict[str, str]) -> None:
        names = {"here": self._here}
        stays = _is_true(keys.pop("nodaemon", "false")) or any(
            _STREAMS.get(own.get("stdout_logfile", "").strip()) == "stdout"
            for own in self._sections.values()
        )
        if keys and not stays:
            reason = "lowsuper runs in the foreground; use daemonize = FILE to detach"
            self._form.note("nodaemon", "false", reason)
        for key, raw in keys.items():
            value = _expand(raw, names)
            if key == "environment":
                for name, text in parse_environment(value).items():
                    self._form.set("env", f"{name}={text}")
                    self._known[f"ENV_{name}"] = text
            elif key == "user":
                self._form.set("uid", value)
            elif key in _SAME:
                self._form.set(_SAME[key], value)
            elif key == "minfds" and _parse_number(key, value) > 1024:
                self._open_files = value
            elif key.startswith("logfile"):
                self._take_master_log(key, value, stays=stays)
            else:
                self._form.note(key, value, _REASONS.get(key, _NOT_KNOWN))

    def _take_master_log(self, key: str, value: str, *, stays: bool) -> None:
        option = {"logfile": "logto", "logfile_backups": "log-backups"}.get(key, "log-maxsize")
        if stays:
            # logto would also redirect daemons that write to the master's standard output.
            self._form.note(
                key, value, f"lowsuper logs to standard error; use {option} = ... for a log file"
            )
        elif key == "logfile_maxbytes":
            if (size := _convert_size(value)) != "0":
                self._form.set(option, size)
        else:
            self._has_log = True
            self._form.set(option, value)

    # The [program:NAME] sections.

    def _take_program(self, name: str, keys: dict[str, str], priorities: dict[str, int]) -> None:
        names: dict[str, str | int] = {
            "here": self._here,
            "program_name": name,
            "host_node_name": os.uname().nodename,
            "group_name": self._groups.get(name, name),
            **self._known,
        }
        count = _parse_number("numprocs", _expand(keys.get("numprocs", "1"), names))
        first = _parse_number("numprocs_start", _expand(keys.get("numprocs_start", "0"), names))
        if count > 1 and "%(process_num)" not in keys.get("process_name", ""):
            raise ConvertError("process_name must contain %(process_num) if numprocs is above 1")
        if "command" not in keys:
            raise ConvertError("missing command")
        size = sum(map(len, keys.values()))
        for number in range(first, first + count):
            names |= {"process_num": number, "numprocs": count}
            own = parse_environment(_expand(keys.get("environment", ""), names))
            every = {**names, **{f"ENV_{variable}": value for variable, value in own.items()}}
            daemon = self._form.add(
                _expand(keys.get("process_name", "%(program_name)s"), every), size
            )
            values = {key: _expand(raw, every) for key, raw in keys.items() if key != "environment"}
            group = self._groups.get(name, name if count > 1 else "")
            self._take_daemon(daemon, values, own, group)
            mine = _parse_number("priority", values.get("priority", str(_PRIORITY)))
            self._priorities[daemon.name] = (priorities.get(group, mine), mine)

    def _take_daemon(
        self, daemon: Daemon, values: dict[str, str], env: dict[str, str], group: str
    ) -> None:
        has_user = "user" in values or "user" in self._sections.get("supervisord", {})
        _take_command(daemon, values, has_user=has_user)
        for name, value in env.items():
            daemon.set("env", f"{name}={value}")
        if group:
            daemon.set("groups", group)
        if not _is_true(values.get("stopasgroup", "false")):
            daemon.set("stop_group", "false")
        _take_restart(daemon, values)
        is_parted = not self._has_log and _take_streams(values) == ("stdout", "stderr")
        if not is_parted:
            _take_log(daemon, values)
        for key, value in values.items():
            is_same = is_parted or value == values.get(key.replace("stderr", "stdout"))
            if not key.startswith("stderr_logfile") or not is_same:
                _take_key(daemon, key, value)
        if self._open_files:
            daemon.set("rlimit_nofile", self._open_files)

    def _order(self) -> None:
        """Order each daemon `after` the daemons with the next lower priority number."""
        names: dict[tuple[int, int], list[str]] = {}
        for name, priority in self._priorities.items():
            names.setdefault(priority, []).append(name)
        ranks = sorted(names)
        off = {daemon.name for daemon in self._form.daemons if not daemon.is_waited_for}
        before: dict[str, list[str]] = {}
        earlier: list[str] = []
        for rank in ranks:
            before |= dict.fromkeys(names[rank], earlier)
            earlier = [name for name in names[rank] if name not in off] or earlier
        for daemon in self._form.daemons:
            if before.get(daemon.name):
                daemon.set("after", " ".join(before[daemon.name]))


_DONE = frozenset(
    (
        *("command", "process_name", "numprocs", "numprocs_start", "priority"),
        *("stopasgroup", "autorestart", "exitcodes", "startretries", "redirect_stderr", "socket"),
        *("stdout_logfile", "stdout_logfile_maxbytes", "stdout_logfile_backups"),
    )
)


def _take_command(daemon: Daemon, values: dict[str, str], *, has_user: bool) -> None:
    """Convert `command`; a FastCGI program receives its socket as standard input."""
    text = values["command"]
    text = leave_to_shell(text, _OF_THE_USER if has_user and "\n" not in text else ())
    try:
        words = _split(text)
    except ValueError as error:
        raise ConvertError(f"command = {show(text)}: {error}") from None
    command = keep_or_join(text, words)
    if any(word.endswith("\n") for word in words):
        daemon.note("command", None, "trailing newline removed from an argument")
    if socket := values.get("socket", ""):
        command += " <&3"  # `listen` passes its socket as descriptor 3
        daemon.set("listen", re.sub("^(unix|tcp)://", "", socket))
    daemon.set("command", command)


def _take_key(daemon: Daemon, key: str, value: str) -> None:
    """Convert a program key that does not depend on other keys."""
    if key == "user":
        daemon.set("uid", value)
    elif key in _SAME:
        daemon.set(_SAME[key], value)
    elif key == "stopwaitsecs":
        daemon.set("stop_timeout", f"{value}s")
    elif key == "autostart":
        if REFERENCE.search(value):
            daemon.note(key, value, "variables are not supported here; the daemon always starts")
        elif not _is_true(value):
            daemon.set("start", "manual")
    elif key not in _DONE:
        daemon.note(key, value, _REASONS.get(key, _NOT_KNOWN))


def _take_restart(daemon: Daemon, values: dict[str, str]) -> None:
    wanted = values.get("autorestart", "unexpected").strip().lower()
    if wanted == "unexpected":
        daemon.set("restart", "on-failure")
        codes = values.get("exitcodes", "0")
        if codes.strip() != "0":
            daemon.set("success_codes", codes)
        if "0" not in codes.replace(",", " ").split():
            daemon.note(
                "exitcodes",
                codes,
                "exit code 0 always counts as success; use restart = always to restart after "
                "every exit",
            )
    elif "exitcodes" in values:
        daemon.note("exitcodes", values["exitcodes"], f"ignored with autorestart = {wanted}")
    startsecs = _parse_number("startsecs", values.get("startsecs", "1"))
    if wanted != "unexpected" and not _is_true(wanted):
        daemon.set("restart", "never")
        if startsecs:
            daemon.note("autorestart", wanted, "no restart, even after an exit within startsecs")
    else:
        _take_retries(daemon, values, startsecs)


def _take_retries(daemon: Daemon, values: dict[str, str], startsecs: int) -> None:
    """Convert `startretries` to a restart limit that only repeated early exits can reach.

    supervisord waits 1, 2, 3, ... seconds after an exit within `startsecs`, and otherwise restarts
    immediately. The converted daemon has a delay of at most one second, and one retry for each
    second that supervisord would wait.
    """
    text = values.get("startretries", "3")
    retries = _parse_number("startretries", text)
    if startsecs and retries > _LONGEST_RETRY:
        reason = "treated as unlimited, with backoff; use max_restarts = N/TIME to set a limit"
        daemon.note("startretries", text, reason)
        return
    daemon.set("max_throttle", "1s")
    if startsecs:
        count = max(1, retries * (retries + 1) // 2)
        longest = startsecs if startsecs >= _QUICK else startsecs + 1
        daemon.set("max_restarts", f"{count}/{count * longest}s")
    elif "startretries" in values:
        daemon.note("startretries", text, "retries are unlimited with startsecs = 0")


_STREAMS = {
    **dict.fromkeys(("/dev/stdout", "/dev/fd/1", "/proc/self/fd/1", "/proc/1/fd/1"), "stdout"),
    **dict.fromkeys(("/dev/stderr", "/dev/fd/2", "/proc/self/fd/2", "/proc/1/fd/2"), "stderr"),
    "/dev/null": "null",
    "none": "null",
    "auto": "ring",
    "syslog": "stdout",
}


def _take_streams(values: dict[str, str]) -> tuple[str, str]:
    """Return the destinations of standard output and standard error as `log` values."""
    files = [values.get(f"{name}_logfile", "auto").strip() for name in ("stdout", "stderr")]
    first, second = (_STREAMS.get(file.lower(), file) for file in files)
    return first, first if _is_true(values.get("redirect_stderr", "false")) else second


def _take_log(daemon: Daemon, values: dict[str, str]) -> None:
    """Convert the `stdout_logfile` settings; `AUTO` becomes an in-memory ring buffer."""
    file = values.get("stdout_logfile", "auto").strip()
    place = _STREAMS.get(file.lower(), file)
    if file.lower() == "syslog":
        daemon.note("stdout_logfile", file, _REASONS["stdout_syslog"])
    daemon.set("log", place if place in _STREAMS.values() or "/" in place else f"./{place}")
    if place in _STREAMS.values():
        for key in ("stdout_logfile_maxbytes", "stdout_logfile_backups"):
            if place == "ring" and key in values:
                daemon.note(key, values[key], "use log = ring:SIZE to set the buffer size")
        return
    size = _convert_size(values.get("stdout_logfile_maxbytes", "50MB"))
    if size != "0":
        daemon.set("log_maxsize", size)
        daemon.set("log_backups", values.get("stdout_logfile_backups", "10"))


def _convert_size(text: str) -> str:
    """Convert a size to lowsuper's syntax, such as `50MB` to `50M`."""
    size = text.strip().upper()
    return size[:-1] if size[-2:] in ("KB", "MB", "GB") else size
