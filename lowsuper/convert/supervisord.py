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

from lowsuper.convert.model import (
    REFERENCE,
    ConvertedConfig,
    ConvertError,
    display_text,
    variable_marker,
)
from lowsuper.convert.quoting import keep_or_join, split

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.convert.model import DaemonSection

    GlobReader = Callable[[str], list[tuple[str, str]]]  # glob pattern -> (path, content) pairs

_FORMAT = re.compile(r"%(?:%|\(([^()]*)\)([-0+ ]{0,3}\d{0,3})([sd]))")
_VARIABLE = re.compile("\0\\$([A-Za-z_][A-Za-z_0-9]*)\0")
_COMMAND_PART = re.compile(rf"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|{_VARIABLE.pattern}""", re.DOTALL)
_USER_VARIABLES = ("HOME", "USER", "LOGNAME")
"""Variables that lowsuper sets for the daemon's user but supervisord leaves unchanged."""
_SCRIPT_OPTION = re.compile("-[a-z]*c")
_MAX_RETRIES = 10
"""A `startretries` value above this limit is treated as unlimited."""
_STABLE_UPTIME = 3
"""Uptime in seconds after which lowsuper restarts a daemon without a delay."""
_DEFAULT_PRIORITY = 999

_SECTION_REASONS = {
    "unix_http_server": "not needed; lowsuper creates its own control socket",
    "inet_http_server": "not supported; lowsuper is controlled through a Unix socket",
    "rpcinterface": "plugins are not supported; see lowsuper-control(7) for the protocol",
    "supervisorctl": "not needed; lowsuper subcommands find the master automatically",
}
_LISTENER_REASON = (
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
_EQUIVALENT_KEYS = {
    "directory": "chdir",
    "umask": "umask",
    "stopsignal": "stopsignal",
    "pidfile": "pidfile",
}
_UNKNOWN_KEY = "unknown supervisord key"


def parse(text: str, path: str, read_matching: GlobReader) -> ConvertedConfig:
    """Convert a supervisord configuration and the files that it includes.

    Args:
        text: The content of the file.
        path: Its absolute path.
        read_matching: Reads the files that match an [include] pattern.

    Raises:
        ConvertError: The configuration is invalid.
    """
    base_dir = os.path.dirname(path)
    sections = _read(text, path)
    included = sections.get("include", {}).get("files", "")
    missing: list[str] = []
    for pattern in _expand(included, {"here": base_dir}).split():
        full_pattern = os.path.join(base_dir, pattern)
        files = read_matching(full_pattern)
        if not files:
            missing.append(display_text(full_pattern))
        for name, content in files:
            for section, keys in _read(content, name).items():
                sections.setdefault(section, {}).update(keys)
    config = _SupervisordConverter(sections, base_dir).convert()
    if missing and not config.daemons:
        raise ConvertError(f"no daemons found; no file matches the [include] pattern {missing[0]}")
    for full_pattern in missing:
        config.comment_on("[include] files", full_pattern, "no file matches this pattern")
    return config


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
            return variable_marker("$", name[4:])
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
    variables: dict[str, str] = {}
    for index in range(0, len(tokens), 4):
        name, equals, value = (*tokens[index : index + 3], "", "")[:3]
        if equals != "=" or not value:
            raise ConvertError(f"environment: expected =VALUE after {name}")
        variables[name] = value.strip("'\"")
    return variables


def defer_variables_to_shell(text: str, excluded: Sequence[str] = ()) -> str:
    """Mark the variables in a command for expansion by the shell instead of by lowsuper.

    Unquoted variables undergo word splitting. lowsuper still expands the variables in `excluded`,
    because they have a different value in the daemon's environment.
    """

    def replace(match: re.Match[str]) -> str:
        if match[1]:
            return match[0] if match[1] in excluded else variable_marker("~", match[1])
        return _VARIABLE.sub(
            lambda found: found[0] if found[1] in excluded else variable_marker("{", found[1]),
            match[0],
        )

    return _COMMAND_PART.sub(replace, text)


def _split(text: str) -> list[str]:
    """Split a command into arguments, removing redundant newlines from `sh -c` scripts.

    Raises:
        ValueError: A quote is unterminated.
    """
    words = split(text)
    for index, word in enumerate(words):
        if "\n" in word and index and _SCRIPT_OPTION.fullmatch(words[index - 1]):
            script = word if "'" in word else word.replace("\\\n", "")
            words[index] = script.strip("\n")
    return words


def _is_true(text: str) -> bool:
    return text.strip().lower() in ("true", "yes", "on", "1", "t", "y")


def _parse_number(key: str, text: str) -> int:
    """Parse a non-negative integer, expanding variables from the current environment."""
    digits = REFERENCE.sub(lambda match: os.environ.get(match[2], ""), text).strip()
    if not digits.isdecimal() or len(digits) > 9:
        names = " ".join(f"{match[2]}=NUMBER" for match in REFERENCE.finditer(text))
        advice = f"; run {names} lowsuper convert ..." if names else ""
        raise ConvertError(f"{key} = {display_text(text)}: expected a number{advice}")
    return int(digits)


class _SupervisordConverter:
    """Single-use converter for one supervisord configuration."""

    def __init__(self, sections: dict[str, dict[str, str]], base_dir: str) -> None:
        self._sections = sections
        self._base_dir = base_dir
        self._config = ConvertedConfig()
        self._groups: dict[str, str] = {}  # program -> group
        self._priorities: dict[str, tuple[int, int]] = {}  # daemon -> (group, program) priority
        self._nofile_limit = ""
        self._global_variables: dict[str, str] = {}  # ENV_* variables set in [supervisord]
        self._has_log = False  # daemons without a log also write to the master's log

    def convert(self) -> ConvertedConfig:
        self._config.set("reload-mercy", "10")
        self._convert_master(dict(self._sections.get("supervisord", {})))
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
                    self._convert_program(name.strip(), keys, priorities)
                except ConvertError as error:
                    raise ConvertError(f"[{section}]: {error}") from None
            elif kind == "eventlistener":
                self._config.comment_on(
                    f"[{section}] command", keys.get("command", ""), _LISTENER_REASON
                )
            elif kind in _SECTION_REASONS:
                self._config.comment_on(f"[{section}]", None, _SECTION_REASONS[kind])
            elif kind not in ("supervisord", "include", "group"):
                self._config.comment_on(f"[{section}]", None, "unknown supervisord section")
        self._convert_priorities()
        return self._config

    # The [supervisord] section.

    def _convert_master(self, keys: dict[str, str]) -> None:
        names = {"here": self._base_dir}
        foreground = _is_true(keys.pop("nodaemon", "false")) or any(
            _STREAMS.get(section.get("stdout_logfile", "").strip()) == "stdout"
            for section in self._sections.values()
        )
        if keys and not foreground:
            reason = "lowsuper runs in the foreground; use daemonize = FILE to detach"
            self._config.comment_on("nodaemon", "false", reason)
        for key, raw in keys.items():
            value = _expand(raw, names)
            if key == "environment":
                for name, text in parse_environment(value).items():
                    self._config.set("env", f"{name}={text}")
                    self._global_variables[f"ENV_{name}"] = text
            elif key == "user":
                self._config.set("uid", value)
            elif key in _EQUIVALENT_KEYS:
                self._config.set(_EQUIVALENT_KEYS[key], value)
            elif key == "minfds" and _parse_number(key, value) > 1024:
                self._nofile_limit = value
            elif key.startswith("logfile"):
                self._convert_master_log(key, value, foreground=foreground)
            else:
                self._config.comment_on(key, value, _REASONS.get(key, _UNKNOWN_KEY))

    def _convert_master_log(self, key: str, value: str, *, foreground: bool) -> None:
        option = {"logfile": "logto", "logfile_backups": "log-backups"}.get(key, "log-maxsize")
        if foreground:
            # logto would also redirect daemons that write to the master's standard output.
            self._config.comment_on(
                key, value, f"lowsuper logs to standard error; use {option} = ... for a log file"
            )
        elif key == "logfile_maxbytes":
            if (size := _convert_size(value)) != "0":
                self._config.set(option, size)
        else:
            self._has_log = True
            self._config.set(option, value)

    # The [program:NAME] sections.

    def _convert_program(self, name: str, keys: dict[str, str], priorities: dict[str, int]) -> None:
        names: dict[str, str | int] = {
            "here": self._base_dir,
            "program_name": name,
            "host_node_name": os.uname().nodename,
            "group_name": self._groups.get(name, name),
            **self._global_variables,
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
            env = parse_environment(_expand(keys.get("environment", ""), names))
            all_names = {**names, **{f"ENV_{variable}": value for variable, value in env.items()}}
            daemon = self._config.add_daemon(
                _expand(keys.get("process_name", "%(program_name)s"), all_names), size
            )
            values = {
                key: _expand(raw, all_names) for key, raw in keys.items() if key != "environment"
            }
            group = self._groups.get(name, name if count > 1 else "")
            self._convert_process(daemon, values, env, group)
            priority = _parse_number("priority", values.get("priority", str(_DEFAULT_PRIORITY)))
            self._priorities[daemon.name] = (priorities.get(group, priority), priority)

    def _convert_process(
        self, daemon: DaemonSection, values: dict[str, str], env: dict[str, str], group: str
    ) -> None:
        has_user = "user" in values or "user" in self._sections.get("supervisord", {})
        _convert_command(daemon, values, has_user=has_user)
        for name, value in env.items():
            daemon.set("env", f"{name}={value}")
        if group:
            daemon.set("groups", group)
        if not _is_true(values.get("stopasgroup", "false")):
            daemon.set("stop_group", "false")
        _convert_restart(daemon, values)
        inherits_streams = not self._has_log and _log_destinations(values) == ("stdout", "stderr")
        if not inherits_streams:
            _convert_log(daemon, values)
        for key, value in values.items():
            is_same = inherits_streams or value == values.get(key.replace("stderr", "stdout"))
            if not key.startswith("stderr_logfile") or not is_same:
                _convert_key(daemon, key, value)
        if self._nofile_limit:
            daemon.set("rlimit_nofile", self._nofile_limit)

    def _convert_priorities(self) -> None:
        """Order each daemon `after` the daemons with the next lower priority number."""
        names: dict[tuple[int, int], list[str]] = {}
        for name, priority in self._priorities.items():
            names.setdefault(priority, []).append(name)
        ranks = sorted(names)
        not_started = {
            daemon.name for daemon in self._config.daemons if not daemon.starts_automatically
        }
        before: dict[str, list[str]] = {}
        earlier: list[str] = []
        for rank in ranks:
            before |= dict.fromkeys(names[rank], earlier)
            earlier = [name for name in names[rank] if name not in not_started] or earlier
        for daemon in self._config.daemons:
            if before.get(daemon.name):
                daemon.set("after", " ".join(before[daemon.name]))


_HANDLED_KEYS = frozenset(
    (
        *("command", "process_name", "numprocs", "numprocs_start", "priority"),
        *("stopasgroup", "autorestart", "exitcodes", "startretries", "redirect_stderr", "socket"),
        *("stdout_logfile", "stdout_logfile_maxbytes", "stdout_logfile_backups"),
    )
)


def _convert_command(daemon: DaemonSection, values: dict[str, str], *, has_user: bool) -> None:
    """Convert `command`; a FastCGI program receives its socket as standard input."""
    text = values["command"]
    text = defer_variables_to_shell(text, _USER_VARIABLES if has_user and "\n" not in text else ())
    try:
        words = _split(text)
    except ValueError as error:
        raise ConvertError(f"command = {display_text(text)}: {error}") from None
    command = keep_or_join(text, words)
    if any(word.endswith("\n") for word in words):
        daemon.comment_on("command", None, "trailing newline removed from an argument")
    if socket := values.get("socket", ""):
        command += " <&3"  # `listen` passes its socket as descriptor 3
        daemon.set("listen", re.sub("^(unix|tcp)://", "", socket))
    daemon.set("command", command)


def _convert_key(daemon: DaemonSection, key: str, value: str) -> None:
    """Convert a program key that does not depend on other keys."""
    if key == "user":
        daemon.set("uid", value)
    elif key in _EQUIVALENT_KEYS:
        daemon.set(_EQUIVALENT_KEYS[key], value)
    elif key == "stopwaitsecs":
        daemon.set("stop_timeout", f"{value}s")
    elif key == "autostart":
        if REFERENCE.search(value):
            daemon.comment_on(
                key, value, "variables are not supported here; the daemon always starts"
            )
        elif not _is_true(value):
            daemon.set("start", "manual")
    elif key not in _HANDLED_KEYS:
        daemon.comment_on(key, value, _REASONS.get(key, _UNKNOWN_KEY))


def _convert_restart(daemon: DaemonSection, values: dict[str, str]) -> None:
    policy = values.get("autorestart", "unexpected").strip().lower()
    if policy == "unexpected":
        daemon.set("restart", "on-failure")
        codes = values.get("exitcodes", "0")
        if codes.strip() != "0":
            daemon.set("success_codes", codes)
        if "0" not in codes.replace(",", " ").split():
            daemon.comment_on(
                "exitcodes",
                codes,
                "exit code 0 always counts as success; use restart = always to restart after "
                "every exit",
            )
    elif "exitcodes" in values:
        daemon.comment_on("exitcodes", values["exitcodes"], f"ignored with autorestart = {policy}")
    startsecs = _parse_number("startsecs", values.get("startsecs", "1"))
    if policy != "unexpected" and not _is_true(policy):
        daemon.set("restart", "never")
        if startsecs:
            daemon.comment_on(
                "autorestart", policy, "no restart, even after an exit within startsecs"
            )
    else:
        _convert_retries(daemon, values, startsecs)


def _convert_retries(daemon: DaemonSection, values: dict[str, str], startsecs: int) -> None:
    """Convert `startretries` to a restart limit that only repeated early exits can reach.

    supervisord waits 1, 2, 3, ... seconds after an exit within `startsecs`, and otherwise restarts
    immediately. The converted daemon has a delay of at most one second, and one retry for each
    second that supervisord would wait.
    """
    text = values.get("startretries", "3")
    retries = _parse_number("startretries", text)
    if startsecs and retries > _MAX_RETRIES:
        reason = "treated as unlimited, with backoff; use max_restarts = N/TIME to set a limit"
        daemon.comment_on("startretries", text, reason)
        return
    daemon.set("max_throttle", "1s")
    if startsecs:
        count = max(1, retries * (retries + 1) // 2)
        max_cycle_seconds = startsecs if startsecs >= _STABLE_UPTIME else startsecs + 1
        daemon.set("max_restarts", f"{count}/{count * max_cycle_seconds}s")
    elif "startretries" in values:
        daemon.comment_on("startretries", text, "retries are unlimited with startsecs = 0")


_STREAMS = {
    **dict.fromkeys(("/dev/stdout", "/dev/fd/1", "/proc/self/fd/1", "/proc/1/fd/1"), "stdout"),
    **dict.fromkeys(("/dev/stderr", "/dev/fd/2", "/proc/self/fd/2", "/proc/1/fd/2"), "stderr"),
    "/dev/null": "null",
    "none": "null",
    "auto": "ring",
    "syslog": "stdout",
}


def _log_destinations(values: dict[str, str]) -> tuple[str, str]:
    """Return the destinations of standard output and standard error as `log` values."""
    files = [values.get(f"{name}_logfile", "auto").strip() for name in ("stdout", "stderr")]
    first, second = (_STREAMS.get(file.lower(), file) for file in files)
    return first, first if _is_true(values.get("redirect_stderr", "false")) else second


def _convert_log(daemon: DaemonSection, values: dict[str, str]) -> None:
    """Convert the `stdout_logfile` settings; `AUTO` becomes an in-memory ring buffer."""
    file = values.get("stdout_logfile", "auto").strip()
    destination = _STREAMS.get(file.lower(), file)
    if file.lower() == "syslog":
        daemon.comment_on("stdout_logfile", file, _REASONS["stdout_syslog"])
    daemon.set(
        "log",
        destination
        if destination in _STREAMS.values() or "/" in destination
        else f"./{destination}",
    )
    if destination in _STREAMS.values():
        for key in ("stdout_logfile_maxbytes", "stdout_logfile_backups"):
            if destination == "ring" and key in values:
                daemon.comment_on(key, values[key], "use log = ring:SIZE to set the buffer size")
        return
    size = _convert_size(values.get("stdout_logfile_maxbytes", "50MB"))
    if size != "0":
        daemon.set("log_maxsize", size)
        daemon.set("log_backups", values.get("stdout_logfile_backups", "10"))


def _convert_size(text: str) -> str:
    """Convert a size to lowsuper's syntax, such as `50MB` to `50M`."""
    size = text.strip().upper()
    return size[:-1] if size[-2:] in ("KB", "MB", "GB") else size
