"""The table of daemon keys, shared by `attach-daemon2` and `[daemon:NAME]` sections.

A new key needs a row here, a field in `core.model.DaemonSpec` and a manual entry; see
docs/generate.py.
"""

from __future__ import annotations

from lowsuper.config import values
from lowsuper.config.values import NAME_LENGTH, NAME_MARKS, parse_name
from lowsuper.core import units
from lowsuper.core.command import parse_command
from lowsuper.core.record import Record
from lowsuper.core.values import Credential, Endpoint, EnvChange, Listen

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable


SOCKET = "socket"
"""The `listen` value that refers to the addresses of the master's `socket` options."""


class Key(Record):
    """The declaration of a daemon key or machine key."""

    names: tuple[str, ...]  # the canonical name, then its aliases
    parse: Callable[[str], object]  # raises ValueError for an invalid value
    field: str  # the field of DaemonSpec or Machine that stores the value
    value_type: str  # see `config.values`
    adds: bool = False  # the field is a tuple, and each occurrence appends to it

    @property
    def is_flag(self) -> bool:
        """Whether the key can be written without a value."""
        return self.value_type == values.BOOLEAN


def _parse_text(text: str) -> str:
    if not text:
        raise ValueError("must not be empty")
    if "\0" in text:
        raise ValueError("must not contain a NUL byte")
    return text


def clean_name(text: str) -> str:
    """Convert text to a valid daemon name; return "" if no valid characters remain."""
    kept = (
        char if char.isascii() and (char.isalnum() or char in NAME_MARKS) else "-" for char in text
    )
    return "".join(kept).strip("-").lstrip(".-")[: NAME_LENGTH - 8]


def parse_touch(text: str) -> tuple[str, ...]:
    """Parse a path list such as `a;b;"c;d"`; quotes and backslashes escape semicolons."""
    files: list[str] = []
    current: list[str] = []
    quote = ""
    escaped = False
    for char in text:
        if escaped:
            current.append(char)
            escaped = False
        elif char == "\\":
            escaped = True
        elif quote:
            if char == quote:
                quote = ""
            else:
                current.append(char)
        elif char in "\"'":
            quote = char
        elif char == ";":
            files.append("".join(current).strip())
            current.clear()
        else:
            current.append(char)
    if quote:
        raise ValueError(f"missing closing {quote}")
    files.append("".join(current).strip())
    found = tuple(name for name in files if name)
    if not found:
        raise ValueError("must not be empty")
    return found


def parse_pidfile(text: str) -> str:
    """Validate a pidfile path and return it unchanged."""
    path = _parse_text(text)
    if path.rpartition("/")[2] in ("", ".", ".."):
        raise ValueError("must be a file, not a directory")
    return path


def parse_tty(text: str) -> str:
    """Parse a terminal path; a bare name such as ttyS0 is relative to /dev."""
    path = text if text.startswith("/") else f"/dev/{text}"
    if not text or path.endswith("/") or "\0" in text:
        raise ValueError("expected a terminal device such as /dev/ttyS0")
    return path


def parse_env(text: str) -> tuple[EnvChange, ...]:
    """Parse an environment assignment of the form `NAME=value`."""
    name, equals, value = text.partition("=")
    name = name.strip()
    if not equals or not is_variable(name) or "\0" in value:
        raise ValueError("expected NAME=value")
    return (EnvChange(name, value),)


def is_variable(name: str) -> bool:
    """Return whether a string is a valid environment variable name."""
    return bool(name) and not any(char in "=\0" or char.isspace() for char in name)


def parse_envfile(text: str) -> tuple[str, ...]:
    """Validate an environment file path, keeping the `-` prefix that makes it optional."""
    _parse_text(text.removeprefix("-"))
    return (text,)


def parse_credential(text: str) -> tuple[Credential, ...]:
    """Parse a credential of the form `NAME:FILE`."""
    name, colon, path = text.partition(":")
    name, path = name.strip(), path.strip()
    if not colon or not path or "\0" in path:
        raise ValueError("expected NAME:FILE")
    if name in ("", ".", "..") or "/" in name or not name.isprintable() or len(name) > 200:
        raise ValueError(f"invalid credential name {name!r}; must be a valid file name")
    return (Credential(name, path),)


def parse_listen(text: str) -> tuple[Listen, ...]:
    """Parse `ADDRESS [NAME]`; the address `socket` refers to the `socket` options."""
    from lowsuper.config.stats import parse_endpoint

    address, _, name = text.strip().partition(" ")
    name = name.strip()
    if name and (":" in name or not name.isascii() or not name.isprintable() or " " in name):
        raise ValueError(
            f"invalid socket name {name!r}; must be printable ASCII without spaces or colons"
        )
    if address == SOCKET:
        return (Listen(Endpoint(address, SOCKET, ""), name),)
    if address.endswith(":0") and address[0] not in "/@":
        raise ValueError(
            "port 0 (automatic allocation) is supported only in a [daemon:NAME] section"
        )
    return (Listen(parse_endpoint(address), name),)


def parse_patience(text: str) -> units.Ns:
    """Parse a duration that must be greater than 0."""
    patience = units.parse_duration(text)
    if not patience:
        raise ValueError("must be greater than 0")
    return patience


def parse_maxsize(text: str) -> int:
    """Parse the size at which a log file is rotated."""
    from lowsuper.config import logs

    return logs.parse_maxsize(text)


def parse_backups(text: str) -> int:
    """Parse the number of rotated log files to keep."""
    from lowsuper.config import logs

    return logs.parse_backups(text)


def parse_umask(text: str) -> int:
    """Parse an octal umask."""
    mask = units.parse_mode(text)
    if mask > 0o777:
        raise ValueError("must be at most 777")
    return mask


def parse_nice(text: str) -> int:
    """Parse a nice value from -20 to 19."""
    return units.parse_int(text, -20, 19)


def parse_oom_score(text: str) -> int:
    """Parse an oom_score_adj value from -1000 to 1000."""
    return units.parse_int(text, -1000, 1000)


def parse_caps(text: str) -> tuple[int, ...]:
    """Parse a list of capability names."""
    from lowsuper.config import isolation

    return isolation.parse_caps(text)


def parse_seccomp(text: str) -> tuple[str, ...]:
    """Parse a seccomp policy name: `off`, `default` or a file that is read later."""
    return (_parse_text(text),)


def parse_namespaces(text: str) -> tuple[str, ...]:
    """Parse a list of namespace types."""
    from lowsuper.config import isolation

    return isolation.parse_namespaces(text)


def parse_hostname(text: str) -> str:
    """Validate and return a hostname."""
    from lowsuper.config import isolation

    return isolation.parse_hostname(text)


def parse_legion(text: str) -> str:
    """Validate and return a legion name."""
    if not text or " " in text:
        raise ValueError("invalid legion name")
    return text


def parse_netns(text: str) -> str:
    """Parse a network namespace name or path."""
    from lowsuper.config import isolation

    return isolation.parse_netns(text)


def parse_root(text: str) -> str:
    """Parse the absolute path of a daemon's root directory."""
    from lowsuper.config import isolation

    return isolation.parse_place(text)


def parse_mounts(text: str) -> object:
    """Parse a semicolon-separated list of bind mounts."""
    from lowsuper.config import isolation

    return isolation.parse_mounts(parse_touch(text))


def parse_ready(text: str) -> object:
    """Parse a readiness probe."""
    from lowsuper.config import readiness

    return readiness.parse_ready(text)


def parse_health(text: str) -> object:
    """Parse a health check probe."""
    from lowsuper.config import readiness

    return readiness.parse_health(text)


def parse_count(text: str) -> int:
    """Parse a positive count."""
    return units.parse_int(text, 1, 1_000_000)


def parse_policy(name: str) -> Callable[[str], object]:
    """Return a lazily importing wrapper for `config.daemon.restart.parse_<name>`."""

    def parse(text: str) -> object:
        from lowsuper.config import policy

        return getattr(policy, f"parse_{name}")(text)

    return parse


def parse_type(text: str) -> str:
    """Parse the daemon type: simple or oneshot."""
    from lowsuper.config import readiness

    return readiness.parse_type(text)


def parse_start(text: str) -> str:
    """Parse the start mode: auto, early, on-demand or manual."""
    from lowsuper.config import activation

    return activation.parse_start(text)


def parse_access(text: str) -> str:
    """Parse `notify_access`: main or all."""
    from lowsuper.config import readiness

    return readiness.parse_access(text)


def parse_time(name: str) -> Callable[[str], object]:
    """Return a lazily importing wrapper for `config.daemon.cron.parse_<name>`."""

    def parse(text: str) -> object:
        from lowsuper.config import cron

        return getattr(cron, f"parse_{name}")(text)

    return parse


def parse_names(text: str) -> tuple[str, ...]:
    """Parse a list of daemon or group names."""
    from lowsuper.config import readiness

    return readiness.parse_names(text)


def parse_output(text: str) -> object:
    """Parse a daemon's log destination."""
    from lowsuper.config import logs

    return logs.parse_output(text)


def _limit(resource: str, value_type: str) -> Key:
    """Declare the `rlimit_*` key for a resource."""

    def parse_limit(text: str) -> object:
        from lowsuper.config import isolation

        return isolation.parse_limit(resource, text)

    return Key((f"rlimit_{resource}",), parse_limit, "limits", value_type, adds=True)


def _cgroup(file: str, value_type: str) -> Key:
    """Declare the `cgroup_*` key for a cgroup interface file."""

    def parse_setting(text: str) -> object:
        from lowsuper.config import cgroups

        return cgroups.parse_setting(file, text)

    name = f"cgroup_{file.replace('.', '_')}"
    return Key((name,), parse_setting, "cgroup", value_type, adds=True)


KEYS = (
    Key(("command", "cmd", "exec"), parse_command, "command", values.COMMAND),
    Key(("name",), parse_name, "name", values.NAME),
    Key(("control",), units.parse_bool, "control", values.BOOLEAN),
    Key(("touch",), parse_touch, "touch", "PATH[;PATH...]"),
    Key(("stopsignal", "stop_signal"), units.parse_signal, "stop_signal", values.SIGNAL),
    Key(("reloadsignal", "reload_signal"), units.parse_signal, "reload_signal", values.SIGNAL),
    Key(("stop_group",), units.parse_bool, "stop_group", values.BOOLEAN),
    Key(("stdin",), units.parse_bool, "stdin", values.BOOLEAN),
    Key(("tty",), parse_tty, "tty", "DEVICE"),
    Key(("uid", "user"), _parse_text, "user", values.USER),
    Key(("gid", "group"), _parse_text, "group", values.GROUP),
    Key(("ns_pid",), units.parse_bool, "ns_pid", values.BOOLEAN),
    Key(("ns_init",), units.parse_bool, "ns_init", values.BOOLEAN),
    Key(("chdir",), _parse_text, "chdir", values.DIRECTORY),
    Key(("max_throttle",), units.parse_duration, "max_throttle", values.TIME),
    Key(("stop_timeout",), units.parse_duration, "stop_timeout", values.TIME),
    Key(("pidfile",), parse_pidfile, "pidfile", values.PATH),
    Key(("freq",), parse_patience, "freq", values.TIME),
    Key(("daemonize", "daemon"), units.parse_bool, "daemonize", values.BOOLEAN),
    Key(("notifypid", "notify_pid"), units.parse_bool, "notify_pid", values.BOOLEAN),
    Key(("env",), parse_env, "env", "NAME=VALUE", adds=True),
    Key(("envfile",), parse_envfile, "envfile", "[-]PATH", adds=True),
    Key(("credential",), parse_credential, "credentials", "NAME:PATH", adds=True),
    Key(("clean_env",), units.parse_bool, "clean_env", values.BOOLEAN),
    Key(("listen",), parse_listen, "listen", "ADDRESS [NAME]", adds=True),
    Key(("type",), parse_type, "kind", "simple|oneshot"),
    Key(("groups",), parse_names, "groups", values.NAMES, adds=True),
    Key(("ready",), parse_ready, "ready", "PROBE"),
    Key(("health",), parse_health, "health", "PROBE"),
    Key(("health_every",), parse_patience, "health_every", values.TIME),
    Key(("health_fails",), parse_count, "health_fails", values.INTEGER),
    Key(("health_grace",), units.parse_duration, "health_grace", values.TIME),
    Key(("restart",), parse_policy("restart"), "restart", "always|on-failure|never"),
    Key(("backoff",), parse_policy("backoff"), "backoff", values.TIME_RANGE),
    Key(("max_restarts",), parse_policy("max_restarts"), "max_restarts", "COUNT[/TIME]"),
    Key(("on_give_up",), parse_policy("give_up"), "on_give_up", "stop|exit"),
    Key(("success_codes",), parse_policy("codes"), "success_codes", "CODE,..."),
    Key(("quick_restart",), units.parse_bool, "quick_restart", values.BOOLEAN),
    Key(("start_timeout",), parse_patience, "start_timeout", values.TIME),
    Key(("min_uptime",), units.parse_duration, "min_uptime", values.TIME),
    Key(("watchdog",), parse_patience, "watchdog", values.TIME),
    Key(("notify_access",), parse_access, "notify_access", "main|all"),
    Key(("requires",), parse_names, "requires", values.NAMES, adds=True),
    Key(("wants",), parse_names, "wants", values.NAMES, adds=True),
    Key(("after",), parse_names, "after", values.NAMES, adds=True),
    Key(("at",), parse_time("at"), "at", "MINUTE HOUR DAY MONTH WEEKDAY", adds=True),
    Key(("every",), parse_time("every"), "every", values.TIME),
    Key(("timezone",), _parse_text, "timezone", "ZONE"),
    Key(("jitter",), parse_patience, "jitter", values.TIME),
    Key(("start",), parse_start, "start", "auto|early|on-demand|manual"),
    Key(("overlap",), units.parse_bool, "overlap", values.BOOLEAN),
    Key(("idle_stop",), parse_patience, "idle_stop", values.TIME),
    Key(("legion",), parse_legion, "legion", "LEGION"),
    Key(("namespaces",), parse_namespaces, "namespaces", "NAMESPACE,...", adds=True),
    Key(("hostname",), parse_hostname, "hostname", "HOSTNAME"),
    Key(("netns",), parse_netns, "netns", "NAME|PATH"),
    Key(("root",), parse_root, "root", values.DIRECTORY),
    Key(("mounts",), parse_mounts, "mounts", "SOURCE:TARGET[:ro][;...]", adds=True),
    Key(("log",), parse_output, "log", "PATH|stdout|stderr|null|ring[:SIZE]"),
    Key(("log_maxsize",), parse_maxsize, "log_maxsize", values.SIZE),
    Key(("log_max_age",), parse_patience, "log_max_age", values.TIME),
    Key(("log_backups",), parse_backups, "log_backups", values.INTEGER),
    Key(("umask",), parse_umask, "umask", values.MODE),
    Key(("nice",), parse_nice, "nice", values.INTEGER),
    Key(("oom_score", "oom_score_adj"), parse_oom_score, "oom_score", values.INTEGER),
    Key(("no_new_privs",), units.parse_bool, "no_new_privs", values.BOOLEAN),
    Key(("caps",), parse_caps, "caps", "CAPABILITY,...|none", adds=True),
    Key(("seccomp",), parse_seccomp, "seccomp", "off|default|PATH"),
    _limit("as", "SIZE[:SIZE]"),
    _limit("core", "SIZE[:SIZE]"),
    _limit("cpu", "TIME[:TIME]"),
    _limit("data", "SIZE[:SIZE]"),
    _limit("fsize", "SIZE[:SIZE]"),
    _limit("memlock", "SIZE[:SIZE]"),
    _limit("msgqueue", "SIZE[:SIZE]"),
    _limit("nice", "NICE[:NICE]"),
    _limit("nofile", "COUNT[:COUNT]"),
    _limit("nproc", "COUNT[:COUNT]"),
    _limit("rtprio", "PRIORITY[:PRIORITY]"),
    _limit("rttime", "TIME[:TIME]"),
    _limit("sigpending", "COUNT[:COUNT]"),
    _limit("stack", "SIZE[:SIZE]"),
    _cgroup("memory.max", "SIZE|max"),
    _cgroup("memory.high", "SIZE|max"),
    _cgroup("memory.low", "SIZE|max"),
    _cgroup("memory.min", "SIZE|max"),
    _cgroup("memory.swap.max", "SIZE|max"),
    _cgroup("memory.oom.group", values.BOOLEAN),
    _cgroup("pids.max", "COUNT|max"),
    _cgroup("cpu.max", "PERCENT%%|QUOTA PERIOD|max"),
    _cgroup("cpu.weight", values.INTEGER),
    _cgroup("cpu.idle", values.BOOLEAN),
    _cgroup("io.weight", values.INTEGER),
    _cgroup("io.max", "MAJOR:MINOR LIMIT=N..."),
    _cgroup("cpuset.cpus", "RANGE,..."),
    _cgroup("cpuset.mems", "RANGE,..."),
)
"""Every daemon key."""

_TEXT_PARSERS = (_parse_text, parse_pidfile, parse_env, parse_envfile, parse_output)

NAMES = {name: key for key in KEYS for name in key.names}
"""Daemon keys by name, including aliases."""


def normalize(name: str) -> str:
    """Normalize a key name by replacing hyphens with underscores."""
    return name.strip().replace("-", "_")


def find_key(name: str) -> Key | None:
    """Look up a daemon key, treating hyphens and underscores as equivalent."""
    return NAMES.get(normalize(name))


def takes_text(key: Key) -> bool:
    """Return whether a key accepts free-form text, such as a path or a user name."""
    return key.parse in _TEXT_PARSERS


def can_read(text: str) -> bool:
    """Return whether text is a valid `attach-daemon2` item other than the command."""
    name, equals, value = text.partition("=")
    key = find_key(name)
    if key is None or key.field == "command" or not (equals or key.is_flag):
        return False
    try:
        key.parse(value.strip())
    except ValueError:
        return False
    return True


def list_names() -> list[str]:
    """Return all daemon key names, for spelling suggestions."""
    return list(NAMES)
