"""Converter for systemd `.service` units and their `.timer` or `.socket` units."""

from __future__ import annotations

import os
import re

from lowsuper.convert.model import Comment, ConvertedConfig, ConvertError, variable_marker
from lowsuper.convert.quoting import join, quote

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_ESCAPES = dict(zip("abfnrtvs\\\"'", "\a\b\f\n\r\t\v \\\"'", strict=True))
_NUMERIC_ESCAPES = {"x": (2, 16), "u": (4, 16), "U": (8, 16)}  # (number of digits, base)
_BARE_VARIABLE = re.compile(r"\$[A-Za-z_]\w*", re.ASCII)
_VARIABLE = re.compile(r"\$(?:\$|\{([A-Za-z_]\w*)\})", re.ASCII)
_SPECIFIER = re.compile("%(.)")
_TIME = re.compile(r"(\d+(?:\.\d+)?)\s*([a-z]*)", re.IGNORECASE)
_UNITS = {
    **dict.fromkeys(("", "s", "sec", "second", "seconds"), "s"),
    **dict.fromkeys(("m", "min", "minute", "minutes"), "m"),
    **dict.fromkeys(("h", "hr", "hour", "hours"), "h"),
    **dict.fromkeys(("d", "day", "days"), "d"),
    **dict.fromkeys(("w", "week", "weeks"), "w"),
    **dict.fromkeys(("ms", "msec"), "ms"),
    **dict.fromkeys(("us", "usec"), "us"),
}

_SPECIFIERS = dict(
    pair.split("=")
    for pair in [
        "%=%",
        "t=/run",
        "S=/var/lib",
        "C=/var/cache",
        "L=/var/log",
        "E=/etc",
        "T=/tmp",
        "V=/var/tmp",
        "u=root",
        "U=0",
        "g=root",
        "G=0",
        "h=/root",
        "s=/bin/sh",
        f"d={variable_marker('{', 'CREDENTIALS_DIRECTORY')}",
    ]
)
"""The values of the `%` specifiers in a system unit; see systemd.unit(5)."""

_INSTANCE = "INSTANCE"

_EQUIVALENT_KEYS = {
    "Group": "gid",
    "UMask": "umask",
    "KillSignal": "stopsignal",
    "Nice": "nice",
    "OOMScoreAdjust": "oom_score",
    "NoNewPrivileges": "no_new_privs",
    "AmbientCapabilities": "caps",
    "RootDirectory": "root",
    "EnvironmentFile": "envfile",
    "MemoryMax": "cgroup_memory_max",
    "MemoryHigh": "cgroup_memory_high",
    "MemoryLow": "cgroup_memory_low",
    "TasksMax": "cgroup_pids_max",
    "CPUQuota": "cgroup_cpu_max",
    "CPUWeight": "cgroup_cpu_weight",
    "IOWeight": "cgroup_io_weight",
    "TTYPath": "tty",
}
_TIMEOUT_KEYS = {"TimeoutStopSec": "stop_timeout", "WatchdogSec": "watchdog"}
_MIN_RESTART_DELAY = "10ms"
_DIRECTORIES = {
    "RuntimeDirectory": "/run",
    "StateDirectory": "/var/lib",
    "CacheDirectory": "/var/cache",
    "LogsDirectory": "/var/log",
    "ConfigurationDirectory": "/etc",
}
_REASONS = {
    "ExecReload": "use lowsuper signal HUP NAME or lowsuper restart NAME instead",
    "ExecStop": "the daemon is stopped with its stop signal instead",
    "ExecStopPost": "commands that run after a daemon exits are not supported",
    "ExecStartPost": "run the command as a oneshot daemon with after = NAME instead",
    "SyslogIdentifier": "the daemon writes to lowsuper's output; use log = FILE to redirect it",
    "RemainAfterExit": "not needed; a successful oneshot stays completed",
    "Slice": "the daemon's cgroup is always below lowsuper's cgroup",
    "Delegate": "lowsuper manages the daemon's cgroup",
    "CapabilityBoundingSet": "use caps = ..., which also grants them to a non-root user",
}
_NO_EQUIVALENT = "no equivalent in lowsuper"
_SET_IN_MASTER_UNIT = "set this in the unit that starts lowsuper"

UnitSetting = tuple[str, str, str]  # section, key, value


def read_lines(text: str) -> Iterator[UnitSetting]:
    """Yield (section, key, value) for each setting of a unit, joining continuation lines.

    Raises:
        ConvertError: A line is malformed.
    """
    section, pending = "", ""
    for number, raw in enumerate(text.splitlines(), 1):
        line = raw.strip()
        if line[:1] in ("#", ";") or (not line and not pending):
            continue
        if line.endswith("\\"):
            pending += line[:-1].rstrip() + " "
            continue
        line, pending = pending + line, ""
        if line.startswith("[") and line.endswith("]"):
            section = line[1:-1]
            continue
        key, equals, value = line.partition("=")
        if not equals:
            raise ConvertError(f"line {number}: expected KEY=VALUE or [SECTION]: {line}")
        yield section, key.strip(), value.strip()


def split_words(text: str) -> list[str]:
    """Split a unit file value into words, handling quotes and C-style escapes.

    Raises:
        ConvertError: A quote is unterminated or an escape sequence is invalid.
    """
    words: list[str] = []
    current: list[str] | None = None
    quote = ""
    position = 0
    while position < len(text):
        char = text[position]
        position += 1
        if not quote and char in " \t":
            if current is not None:
                words.append("".join(current))
            current = None
            continue
        current = [] if current is None else current
        if char == "\\":
            decoded, position = _unescape(text, position)
            current.append(decoded)
        elif char in "\"'" and quote in ("", char):
            quote = "" if quote else char
        else:
            current.append(char)
    if quote:
        raise ConvertError(f"missing closing {quote}: {text}")
    return words if current is None else [*words, "".join(current)]


def _unescape(text: str, position: int) -> tuple[str, int]:
    """Decode the escape sequence after a backslash; return the character and end offset."""
    char = text[position : position + 1]
    if char in _ESCAPES:
        return _ESCAPES[char], position + 1
    if char == ";":
        return "\\;", position + 1
    length, base = _NUMERIC_ESCAPES.get(char, (3, 8))
    start = position + (char in _NUMERIC_ESCAPES)
    digits = text[start : start + length]
    try:
        return chr(int(digits, base)), start + length
    except (ValueError, OverflowError):
        raise ConvertError(f"invalid escape sequence \\{char}{digits}: {text}") from None


def convert_time(text: str) -> str:
    """Convert a systemd time span to a lowsuper duration; return "" for `infinity`.

    Raises:
        ConvertError: The time span is invalid or has an unsupported unit.
    """
    if text.strip() == "infinity":
        return ""
    parts = _TIME.findall(text)
    if not parts or any(unit.lower() not in _UNITS for _, unit in parts):
        raise ConvertError(f"invalid or unsupported time span: {text}")
    units = [(number, _UNITS[unit.lower()]) for number, unit in parts]
    return "".join(f"{float(item) * 7:g}d" if unit == "w" else item + unit for item, unit in units)


def _convert_timeout(text: str) -> str:
    """Convert a systemd timeout; return "" if it is disabled (`infinity` or 0)."""
    time = convert_time(text)
    return time if time.strip("0.mushd") else ""


def parse(text: str, path: str, read: Callable[[str], str] = lambda _: "") -> ConvertedConfig:
    """Convert a service or timer unit together with its companion units.

    Args:
        text: The content of the unit file.
        path: Its path. The daemon is named after the file.
        read: Returns the content of a companion unit, or "" if the file does not exist.

    Raises:
        ConvertError: The unit is invalid or does not define a service.
    """
    directory, file = os.path.split(path)
    lines = list(read_lines(text))
    if file.endswith(".timer"):
        timer = lines
        file = dict(item[1:] for item in timer).get(
            "Unit", f"{file.removesuffix('.timer')}.service"
        )
        template = re.sub("@.*(?=[.])", "@", file)
        text = read(os.path.join(directory, file)) or read(os.path.join(directory, template))
        if not text:
            raise ConvertError(f"cannot find {file} in the timer's directory")
        lines = list(read_lines(text))
    else:
        timer = list(read_lines(read(path.removesuffix(".service") + ".timer")))
    converter = _ServiceConverter(file, lines)
    config = converter.convert()
    if timer:
        from lowsuper.convert import systemd_timer

        systemd_timer.apply(config.daemons[0], converter.expand(timer), convert_time)
    elif socket := list(read_lines(read(os.path.join(directory, file[:-8] + ".socket")))):
        from lowsuper.convert import systemd_socket

        is_enabled = any(key in ("WantedBy", "RequiredBy") for _, key, _ in lines)
        systemd_socket.apply(config.daemons[0], converter.expand(socket), is_enabled=is_enabled)
    return config


class _ServiceConverter:
    """Single-use converter for one service unit."""

    def __init__(self, file: str, lines: list[UnitSetting]) -> None:
        self._lines = lines
        self._last_values = {key: value for _, key, value in lines}
        self._config = ConvertedConfig()
        name = file.removesuffix(".service")
        prefix, _, instance = name.partition("@")
        self._specifiers = _SPECIFIERS | {"n": file, "N": name, "p": prefix, "i": instance}
        self._specifiers |= {"I": instance, "H": os.uname().nodename}
        self._daemon = self._config.add_daemon(name)
        if name.endswith("@"):
            self._specifiers |= {"i": _INSTANCE, "I": _INSTANCE}
            self._daemon.comment_on(
                file, None, f"template unit; replace {_INSTANCE} with the instance name"
            )
        self._service_type = self._get("Type") or "simple"
        handlers: dict[str, Callable[[str, str], None]] = {
            "Type": self._convert_type,
            "PIDFile": self._convert_pidfile,
            "User": self._convert_user,
            "WorkingDirectory": self._convert_working_directory,
            "Environment": self._convert_environment,
            "KillMode": self._convert_kill_mode,
            "TimeoutStartSec": self._convert_start_timeout,
            "NotifyAccess": self._convert_notify_access,
            "SuccessExitStatus": self._convert_success_status,
            "StandardOutput": self._convert_output,
            "PrivateNetwork": self._convert_private_network,
            "LoadCredential": self._convert_credential,
            "ExecStart": self._skip,
            "ExecStartPre": self._skip,
            "Restart": self._skip,
            "RestartSec": self._skip,
            **dict.fromkeys(_DIRECTORIES, self._convert_managed_directory),
            **dict.fromkeys((f"{key}Mode" for key in _DIRECTORIES), self._skip),
        }
        self._handlers = handlers

    def convert(self) -> ConvertedConfig:
        if not any(section == "Service" for section, _, _ in self._lines):
            raise ConvertError("missing [Service] section; only services can be converted")
        if description := self._get("Description"):
            self._daemon.lines.append(Comment(self._expand(description)))
        self._set_command()
        self._set_restart()
        if not self._get("WorkingDirectory"):
            self._daemon.set("chdir", "/")
        if not self._get("TimeoutStopSec") and not self._get("TimeoutSec"):
            self._daemon.set("stop_timeout", "90s")
        for section, key, value in self._lines:
            if section == "Service":
                self._convert_key(key, value)
            elif not key.startswith(("StartLimit", "Description")):
                self._config.comment_on(key, value, _SET_IN_MASTER_UNIT)
        return self._config

    def expand(self, lines: list[UnitSetting]) -> list[UnitSetting]:
        """Expand this service's `%` specifiers in the settings of its timer or socket unit."""
        return [(section, key, self._expand(value)) for section, key, value in lines]

    def _get(self, key: str) -> str:
        """Return the last value assigned to a key, or "" if the key is not set."""
        return self._last_values.get(key, "")

    def _expand(self, text: str) -> str:
        return _SPECIFIER.sub(lambda found: self._specifiers.get(found[1], found[0]), text)

    # Commands and restart policy.

    def _list_commands(self, exec_key: str) -> list[tuple[str, str]]:
        """Return (prefix, command) pairs for an Exec* key; an empty value resets the list."""
        commands: list[tuple[str, str]] = []
        for _, key, value in self._lines:
            if key != exec_key:
                continue
            if not value:
                commands.clear()
            words: list[str] = []
            for word in [*split_words(value), ";"]:
                if word != ";":
                    words.append(word.replace("\\;", ";"))
                elif words:
                    commands.append(self._read_command(words))
                    words = []
        return commands

    def _read_command(self, words: list[str]) -> tuple[str, str]:
        program = words[0].lstrip("@-:+!|")
        prefix = words[0][: len(words[0]) - len(program)]
        rest = words[2:] if "@" in prefix else words[1:]
        expanded = [self._expand(word) for word in (program, *rest)]
        if ":" not in prefix:
            expanded = [_mark_variables(word) for word in expanded]
        return prefix, join(expanded)

    def _set_command(self) -> None:
        main = self._list_commands("ExecStart")
        pre_commands = self._list_commands("ExecStartPre")
        if not main:
            raise ConvertError("missing ExecStart setting")
        for prefix, text in (*pre_commands, *main):
            for char, reason in (
                ("+", "the command runs as the daemon's user, not as root"),
                ("!", "the command runs as the daemon's user, not as root"),
                ("@", "overriding argv[0] is not supported"),
            ):
                if char in prefix:
                    self._daemon.comment_on(f"{char}{text}", None, reason)
        steps = [f"{{ {text} || :; }}" if "-" in prefix else text for prefix, text in pre_commands]
        steps += [text for _, text in main[:-1]]
        last = main[-1][1]
        # Use exec so that the program, not the shell, is the daemon's main process.
        script = " && ".join([*steps, 'exec "$0" "$@"'])
        self._daemon.set("command", f"/bin/sh -c {quote(script)} {last}" if steps else last)
        if "-" in main[-1][0]:
            reason = "failures are not ignored; list the accepted exit codes in success_codes"
            self._daemon.comment_on(f"-{last}", None, reason)

    def _set_restart(self) -> None:
        policy = self._get("Restart") or "no"
        if self._service_type == "oneshot" and policy == "no":
            return
        converted = {"no": "never", "always": ""}.get(policy, "on-failure")
        if policy not in ("no", "always", "on-failure"):
            self._daemon.comment_on("Restart", policy, "using on-failure, the closest equivalent")
        if converted:
            self._daemon.set("restart", converted)
        if policy == "no":
            return
        delay = convert_time(self._get("RestartSec") or "100ms") or "1d"
        self._daemon.set("backoff", delay if delay.strip("0.mushd") else _MIN_RESTART_DELAY)
        count = self._get("StartLimitBurst") or "5"
        window = self._get("StartLimitIntervalSec") or self._get("StartLimitInterval") or "10s"
        if (time := convert_time(window)) and time.strip("0.mushd"):
            self._daemon.set("max_restarts", f"{count}/{time}")

    # Handlers for individual keys.

    def _convert_key(self, key: str, value: str) -> None:
        expanded = self._expand(value)
        if key in self._handlers:
            self._handlers[key](key, expanded)
        elif not value:
            self._daemon.comment_on(key, value, "empty value ignored")
        elif key in _TIMEOUT_KEYS:
            self._set_timeout(key, expanded)
        elif key == "TimeoutSec":
            self._set_timeout("TimeoutStopSec", expanded)
            self._convert_start_timeout(key, expanded)
        elif key in _EQUIVALENT_KEYS:
            self._daemon.set(_EQUIVALENT_KEYS[key], expanded)
        elif key.startswith("Limit"):
            limit = expanded.replace("infinity", "unlimited")
            self._daemon.set(f"rlimit_{key.removeprefix('Limit').lower()}", limit)
        elif not key.startswith("StartLimit"):
            self._daemon.comment_on(key, value, _REASONS.get(key, _NO_EQUIVALENT))

    def _skip(self, key: str, value: str) -> None:
        """Skip a key that another method converts."""

    def _set_timeout(self, key: str, value: str) -> None:
        if time := _convert_timeout(value):
            self._daemon.set(_TIMEOUT_KEYS[key], time)
        elif key != "WatchdogSec":
            self._daemon.set(_TIMEOUT_KEYS[key], "365d")

    def _convert_type(self, key: str, value: str) -> None:
        if value in ("notify", "notify-reload"):
            self._daemon.set("ready", "notify")
        elif value == "oneshot":
            self._daemon.set("type", "oneshot")
        elif value == "forking" and not self._get("PIDFile"):
            reason = "run the daemon in the foreground, or set pidfile to the file it writes"
            self._daemon.comment_on(key, value, reason)
        elif value == "dbus":
            self._daemon.comment_on(
                key,
                value,
                "D-Bus readiness is not supported; the daemon is ready as soon as it starts",
            )

    def _convert_pidfile(self, key: str, value: str) -> None:
        """Convert `PIDFile` only for `Type=forking`: a daemon with a pidfile outlives lowsuper."""
        if self._service_type == "forking":
            self._daemon.set("pidfile", value)
        else:
            self._daemon.comment_on(
                key, value, "not needed; with pidfile set, the daemon would outlive lowsuper"
            )

    def _convert_user(self, _key: str, value: str) -> None:
        if value not in ("root", "0"):
            self._daemon.set("uid", value)

    def _convert_working_directory(self, key: str, value: str) -> None:
        if value.startswith("-"):
            self._daemon.comment_on(key, value, "the directory must exist")
        directory = value.removeprefix("-")
        if directory == "~":
            directory = os.path.expanduser(f"~{self._get('User')}")
        self._daemon.set("chdir", directory)

    def _convert_environment(self, _key: str, value: str) -> None:
        for word in split_words(value):
            self._daemon.set("env", word)

    def _convert_kill_mode(self, key: str, value: str) -> None:
        if value in ("mixed", "process"):
            self._daemon.set("stop_group", "false")
        if value in ("process", "none"):
            self._daemon.comment_on(
                key, value, "stopping a daemon always stops all of its processes"
            )

    def _convert_start_timeout(self, key: str, value: str) -> None:
        time = _convert_timeout(value)
        if self._service_type in ("notify", "notify-reload", "oneshot") and time:
            self._daemon.set("start_timeout", time)
        elif time:
            self._daemon.comment_on(
                key, value, "not needed; the daemon is ready as soon as it starts"
            )

    def _convert_notify_access(self, key: str, value: str) -> None:
        if value in ("main", "all", "exec"):
            self._daemon.set("notify_access", "main" if value == "main" else "all")
        else:
            self._daemon.comment_on(
                key, value, "notifications are accepted only with ready = notify"
            )

    def _convert_success_status(self, key: str, value: str) -> None:
        numbers = [str(getattr(os, f"EX_{word}", word)) for word in value.split()]
        codes = [item for item in numbers if item.isdecimal()]
        if codes:
            self._daemon.set("success_codes", " ".join(codes))
        if len(codes) < len(value.split()):
            self._daemon.comment_on(key, value, "only exit codes are supported, not signals")

    def _convert_output(self, key: str, value: str) -> None:
        kind, colon, file = value.partition(":")
        if kind in ("file", "append", "truncate") and colon:
            self._daemon.set("log", file)
        elif kind == "null":
            self._daemon.set("log", "null")
        elif kind not in ("journal", "inherit", "syslog"):
            self._daemon.comment_on(key, value, _REASONS["SyslogIdentifier"])

    def _convert_private_network(self, _key: str, value: str) -> None:
        if value.lower() in ("yes", "true", "on", "1"):
            self._daemon.set("namespaces", "net")

    def _convert_credential(self, key: str, value: str) -> None:
        name, _, path = value.partition(":")
        if path.startswith("/"):
            self._daemon.set("credential", f"{name}:{path}")
        elif value:
            self._daemon.comment_on(
                key, value, "inherited credentials are not supported; use an absolute path"
            )

    def _convert_managed_directory(self, key: str, value: str) -> None:
        """Convert a key such as `StateDirectory` to an `install -d` hook and a variable."""
        user, mode = self._get("User") or "root", self._get(f"{key}Mode") or "0755"
        owner = ["-o", user, *(["-g", group] if (group := self._get("Group")) else [])]
        directories = [
            f"{_DIRECTORIES[key]}/{word.partition(':')[0]}" for word in split_words(value)
        ]
        if directories:
            self._config.set(
                "exec-as-root", join(["install", "-d", *owner, "-m", mode, *directories])
            )
            name = key.replace("Directory", "_DIRECTORY").upper()
            self._daemon.set("env", f"{name}={':'.join(directories)}")


def _mark_variables(word: str) -> str:
    """Mark the variables in a command argument for expansion by the shell.

    As in systemd, `$NAME` is recognized only as a whole argument and undergoes word splitting,
    whereas `${NAME}` is recognized anywhere.
    """
    if _BARE_VARIABLE.fullmatch(word):
        return variable_marker("~", word[1:])
    return _VARIABLE.sub(lambda found: variable_marker("{", found[1]) if found[1] else "$", word)
