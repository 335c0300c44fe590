"""Converter for Docker Compose files whose commands can run without their images."""

from __future__ import annotations

import os
import re

from lowsuper.convert.model import (
    REFERENCE,
    ConvertedConfig,
    ConvertError,
    Setting,
    display_text,
    variable_marker,
)
from lowsuper.convert.quoting import join, keep_or_join, quote, split
from lowsuper.convert.yaml_loader import load

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.convert.model import DaemonSection
    from lowsuper.convert.yaml_loader import Value

    Service = dict[str, Value]

_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_OPERATOR = re.compile(r":?[-?+]")
_MAX_DISPLAY_LENGTH = 200
_EQUIVALENT_KEYS = {
    "stop_signal": "stopsignal",
    "stop_grace_period": "stop_timeout",
    "mem_limit": "cgroup_memory_max",
    "pids_limit": "cgroup_pids_max",
    "oom_score_adj": "oom_score",
    "hostname": "hostname",
}
_REASONS = {
    "extends": "cannot extend another file; merge the files with docker compose config",
    "image": "images are not used; install the programs on the host",
    "build": "images are not used; install the programs on the host",
    "ports": "ports are not mapped; the daemon listens directly on the host",
    "expose": "ports are not mapped; the daemon listens directly on the host",
    "volumes": "the daemon sees the host's files; use mounts = SOURCE:TARGET for bind mounts",
    "networks": "the daemon uses the host network",
    "links": "the daemon uses the host network",
    "container_name": "no container is created",
    "version": "obsolete setting, ignored",
    "tty": "use tty = /dev/... to attach a terminal",
    "stdin_open": "use stdin = true to keep standard input open",
}
_HEALTH_KEYS = {
    "interval": "health_every",
    "retries": "health_fails",
    "start_period": "health_grace",
}
_DEFAULT_HEALTH_INTERVAL = "30s"
_HEALTH_REASONS = {
    "timeout": "a health check times out after health_every or 10 s, whichever is shorter",
    "start_interval": "readiness is checked at increasing intervals",
}
_NO_EQUIVALENT = "no equivalent in lowsuper"
_COMMAND_IN_OTHER_FILE = (
    "the command is in another file; merge the files with docker compose config"
)
_REPLACED_LISTS = ("command", "entrypoint", "test")
"""Keys whose list replaces the inherited list instead of extending it."""
_HANDLED_KEYS = frozenset(
    (
        *("command", "entrypoint", "environment", "env_file", "depends_on"),
        *("restart", "profiles", "scale"),
    )
)


def parse(text: str, path: str) -> ConvertedConfig:
    """Convert a Compose file. Relative paths are resolved in the directory of `path`.

    Raises:
        ConvertError: The file is not a valid Compose file, or PyYAML is not installed.
    """
    document = load(text)
    services = document.get("services") if isinstance(document, dict) else None
    if not isinstance(document, dict) or not isinstance(services, dict):
        raise ConvertError("invalid Compose file: no services section")
    return _ComposeConverter(services, os.path.dirname(path)).convert(document)


def interpolate(text: str, *, in_shell: bool) -> str:
    """Replace `$NAME` and `${NAME:-default}` with variable markers, and `$$` with `$`.

    Args:
        text: A value from the Compose file.
        in_shell: Whether a shell will expand the result. If not, a variable that has a default is
            replaced by that default now.

    Raises:
        ConvertError: A variable reference is invalid.
    """
    parts: list[str] = []
    start = 0
    while (dollar := text.find("$", start)) >= 0:
        parts.append(text[start:dollar])
        result, start = _read_variable(text, dollar + 1, in_shell=in_shell)
        parts.append(result)
    return "".join([*parts, text[start:]])


def _read_variable(text: str, start: int, *, in_shell: bool) -> tuple[str, int]:
    """Parse the variable after a `$`; return its replacement and its end offset."""
    if text[start : start + 1] == "$":
        return "$", start + 1
    braced = text[start : start + 1] == "{"
    name = _NAME.match(text, start + braced)
    if name is None:
        raise ConvertError(f"{text}: invalid variable reference; write $$ for a literal $")
    if not braced:
        return variable_marker("{" if in_shell else "$", name[0]), name.end()
    end = _find_closing_brace(text, start)
    operator = _OPERATOR.match(text, name.end(), end)
    if operator is None:
        if name.end() != end:
            raise ConvertError(f"invalid variable reference {text[start - 1 : end + 1]}")
        return variable_marker("{" if in_shell else "$", name[0]), end + 1
    other = interpolate(text[operator.end() : end], in_shell=in_shell)
    if in_shell:
        return variable_marker("{", f"{name[0]}{operator[0]}{_escape_default(other)}"), end + 1
    return other if "-" in operator[0] else variable_marker("$", name[0]), end + 1


def _find_closing_brace(text: str, start: int) -> int:
    """Return the index of the brace that matches the opening brace at `start`."""
    depth = 0
    for index in range(start, len(text)):
        depth += (text[index] == "{") - (text[index] == "}")
        if not depth:
            return index
    raise ConvertError(f"{text}: missing closing brace")


def _escape_default(text: str) -> str:
    """Escape the default value in `"${NAME:-default}"`, keeping nested variables."""
    pieces = re.split("\0\\{([^\0]*)\0", text)
    for index in range(0, len(pieces), 2):
        pieces[index] = re.sub(r'([\\"`$}])', r"\\\1", pieces[index])
    return "".join(
        piece if index % 2 == 0 else f"${{{piece}}}" for index, piece in enumerate(pieces)
    )


def _as_strings(value: Value) -> list[str]:
    """Return a YAML list or single value as a list of strings."""
    if isinstance(value, list):
        return [item if isinstance(item, str) else _format_value(item) for item in value]
    return [] if value is None else [_format_value(value)]


def _format_value(value: Value) -> str:
    """Format a YAML value on one line, truncating long lists and mappings."""
    if isinstance(value, dict):
        pairs = ((key, _format_value(item)) for key, item in value.items())
        text = ", ".join(f"{key}: {item}" if item else key for key, item in pairs)
    elif isinstance(value, list):
        text = ", ".join(map(_format_value, value))
    else:
        return value or ""
    return text if len(text) <= _MAX_DISPLAY_LENGTH else text[:_MAX_DISPLAY_LENGTH] + "..."


def _resolve_extends(services: dict[str, Service]) -> dict[str, Service]:
    """Merge each service with the service in the same file that it `extends`.

    Raises:
        ConvertError: A base service is unknown, or the services form a cycle.
    """
    resolved: dict[str, Service | None] = {}  # None while in progress, to detect cycles

    def find(name: str) -> Service:
        result = resolved.setdefault(name, None)
        if result is not None:
            return result
        override = services[name]
        extends = override.get("extends")
        base = extends.get("service") if isinstance(extends, dict) else extends
        if isinstance(base, str) and not (isinstance(extends, dict) and extends.get("file")):
            if base not in services or resolved.get(base, override) is None:
                raise ConvertError(
                    f"service {name}: cannot extend {base}: unknown service or circular reference"
                )
            merged = _merge(find(base), override)
            assert isinstance(merged, dict)
            override = {key: value for key, value in merged.items() if key != "extends"}
        resolved[name] = override
        return override

    return {name: find(name) for name in services}


def _merge(base: Value, override: Value, key: str = "") -> Value:
    """Merge an overriding value into an inherited value by the rules of Compose."""
    if override is None and isinstance(base, dict | list):
        return base
    if key in ("environment", "depends_on") and isinstance(base, list) != isinstance(
        override, list
    ):
        base, override = _as_mapping(base), _as_mapping(override)
    if isinstance(base, dict) and isinstance(override, dict):
        changed = {item: _merge(base.get(item), value, item) for item, value in override.items()}
        return base | changed
    if isinstance(base, list) and isinstance(override, list) and key not in _REPLACED_LISTS:
        return [*base, *(item for item in override if item not in base)]
    return override


def _as_mapping(value: Value) -> Value:
    """Convert a list of `NAME=value` and `NAME` entries to a mapping."""
    if not isinstance(value, list):
        return value
    parts = (text.partition("=") for text in _as_strings(value))
    return {name: text if equals else None for name, equals, text in parts}


def _parse_argv(value: Value) -> list[str]:
    """Return the argument list of a `command` or `entrypoint` value."""
    if isinstance(value, list):
        return [interpolate(word, in_shell=True) for word in _as_strings(value)]
    return split(interpolate(_format_value(value), in_shell=True)) if value else []


class _ComposeConverter:
    """Single-use converter for one Compose file."""

    def __init__(self, services: dict[str, Value], base_dir: str) -> None:
        definitions = {
            name: service if isinstance(service, dict) else {} for name, service in services.items()
        }
        self._services = _resolve_extends(definitions)
        self._base_dir = base_dir
        self._config = ConvertedConfig()
        self._daemon_names: dict[
            str, list[str]
        ] = {}  # service -> its automatically started daemons
        self._oneshots = {
            other
            for service in self._services.values()
            for other, condition in _list_conditions(service)
            if condition == "service_completed_successfully"
        }

    def convert(self, document: dict[str, Value]) -> ConvertedConfig:
        self._config.set("reload-mercy", "10")
        for key, value in document.items():
            if key != "services" and not key.startswith("x-"):
                self._config.comment_on(
                    key, _format_value(value), _REASONS.get(key, "applies only to containers")
                )
        if len(self._services) > 1:
            names = " ".join(self._services)
            self._config.add_comment(
                f"To resolve the service names, add this to /etc/hosts: 127.0.0.1 {names}"
            )
        converted: list[tuple[DaemonSection, Service]] = []
        for name, service in self._services.items():
            size = len(str(service))
            for _ in range(self._replica_count(name, service)):
                daemon = self._config.add_daemon(name, size)
                converted.append((daemon, service))
                try:
                    self._convert_service(daemon, name, service)
                except ValueError as error:
                    raise ConvertError(f"service {name}: {error}") from None
                if daemon.starts_automatically:
                    self._daemon_names.setdefault(name, []).append(daemon.name)
        for daemon, service in converted:
            self._convert_dependencies(daemon, service)
        lines = (line for daemon in self._config.daemons for line in daemon.lines)
        uses_variables = any(isinstance(line, Setting) and "\0$" in line.value for line in lines)
        if uses_variables and os.path.exists(dotenv_path := f"{self._base_dir}/.env"):
            example = f"set -a; . {quote(dotenv_path)}; lowsuper ..."
            self._config.add_comment(
                f"Export .env before starting lowsuper so that $(...) expands: {example}"
            )
        return self._config

    @staticmethod
    def _replica_count(name: str, service: Service) -> int:
        deploy = service.get("deploy")
        replicas = deploy.get("replicas") if isinstance(deploy, dict) else None
        count = service.get("scale") or replicas
        if not count:
            return 1
        if not isinstance(count, str) or not count.isdecimal() or len(count) > 4:
            raise ConvertError(f"service {name}: invalid replica count {_format_value(count)}")
        return int(count)

    def _convert_service(self, daemon: DaemonSection, name: str, service: Service) -> None:
        entry, command = (_parse_argv(service.get(key)) for key in ("entrypoint", "command"))
        words = [*entry, *command]
        if not words or words[0].startswith("-"):
            image = _format_value(service.get("image") or service.get("build"))
            problem = "no command" if not words else "only command arguments"
            explanation = (
                f"the command is defined by the image {image}" if image else _COMMAND_IN_OTHER_FILE
            )
            daemon.disabled_reason = f"{name} has {problem} in this file: {explanation}."
            daemon.set("command", join(words) or "...")
        elif not entry and isinstance(service.get("command"), str):
            text = interpolate(_format_value(service["command"]), in_shell=True)
            daemon.set("command", keep_or_join(text, words))
        else:
            daemon.set("command", join(words))
        if "profiles" in service:
            daemon.comment_on(
                "profiles",
                _format_value(service["profiles"]),
                f"start the daemon with lowsuper start {name}",
            )
            daemon.set("start", "manual")
        if not service.get("working_dir"):
            daemon.set("chdir", self._build_context(service))
        daemon.set("stop_group", "false")
        self._convert_restart(daemon, name, service)
        for env_file in self._list_env_files(service.get("env_file")):
            daemon.set("envfile", env_file)
        self._convert_environment(daemon, service.get("environment"))
        for key, value in service.items():
            if key == "healthcheck" and name in self._oneshots:
                daemon.comment_on(
                    key, _format_value(value), "a oneshot is ready when it exits successfully"
                )
            else:
                self._convert_key(daemon, service, key, value)

    def _list_env_files(self, value: Value) -> list[str]:
        """Return the service's `env_file` paths, preceded by .env if that file exists."""
        dotenv_path = f"{self._base_dir}/.env"
        result = [dotenv_path] if os.path.exists(dotenv_path) else []
        for item in value if isinstance(value, list) else [value]:
            path = item.get("path") if isinstance(item, dict) else item
            if not isinstance(path, str):
                continue
            is_optional = isinstance(item, dict) and item.get("required") == "false"
            full_path = os.path.join(self._base_dir, interpolate(path, in_shell=False))
            result.append("-" * is_optional + os.path.normpath(full_path))
        return list(dict.fromkeys(result))

    def _build_context(self, service: Service) -> str:
        """Return the build context, which stands in for the image's working directory."""
        build = service.get("build")
        context = build.get("context") if isinstance(build, dict) else build
        directory = interpolate(context, in_shell=False) if isinstance(context, str) else "."
        return os.path.normpath(os.path.join(self._base_dir, directory))

    def _convert_restart(self, daemon: DaemonSection, name: str, service: Service) -> None:
        if name in self._oneshots:
            daemon.set("type", "oneshot")
            return
        policy, _, count = _format_value(service.get("restart") or "no").partition(":")
        if policy in ("no", "on-failure"):
            daemon.set("restart", "never" if policy == "no" else policy)
        if count:
            daemon.set("max_restarts", f"{count}/1d")

    @staticmethod
    def _convert_environment(daemon: DaemonSection, value: Value) -> None:
        if isinstance(value, dict):
            pairs = [
                (name, None if text is None else _format_value(text))
                for name, text in value.items()
            ]
        else:
            parts = (text.partition("=") for text in _as_strings(value))
            pairs = [(name, text if equals else None) for name, equals, text in parts]
        for name, text in pairs:
            # Daemons already inherit the variables from lowsuper's environment and .env.
            if text is not None and text not in (f"${name}", f"${{{name}}}"):
                daemon.set("env", f"{name}={interpolate(text, in_shell=True)}")

    def _convert_key(self, daemon: DaemonSection, service: Service, key: str, value: Value) -> None:
        if key in _HANDLED_KEYS or key.startswith("x-"):
            return
        text = _format_value(value)
        if key in _EQUIVALENT_KEYS:
            result = _interpolate_setting(daemon, key, text)
            daemon.set(
                _EQUIVALENT_KEYS[key],
                result.lower().removesuffix("b") if key == "mem_limit" else result,
            )
        elif key == "working_dir":
            self._convert_working_dir(daemon, service, text)
        elif key == "user":
            user, colon, group = _interpolate_setting(daemon, key, text).partition(":")
            daemon.set("uid", user)
            if colon:
                daemon.set("gid", group)
        elif key == "healthcheck" and isinstance(value, dict):
            _convert_healthcheck(daemon, value, is_restarted=service.get("restart", "no") != "no")
        else:
            daemon.comment_on(key, text, _REASONS.get(key, _NO_EQUIVALENT))

    def _convert_working_dir(self, daemon: DaemonSection, service: Service, text: str) -> None:
        """Convert `working_dir` to `chdir`, mapping a path in a volume to its host path."""
        directory = _interpolate_setting(daemon, "working_dir", text)
        for volume in _as_strings(service.get("volumes")):
            source, _, target = volume.partition(":")
            target = target.partition(":")[0].rstrip("/")
            if source[:1] in (".", "/") and f"{directory}/".startswith(f"{target}/") and target:
                inside = directory[len(target) :].lstrip("/")
                daemon.set("chdir", os.path.normpath(os.path.join(self._base_dir, source, inside)))
                return
        if not os.path.isdir(directory):
            daemon.comment_on("working_dir", text, "not found on the host; using the build context")
            directory = self._build_context(service)
        daemon.set("chdir", directory)

    def _convert_dependencies(self, daemon: DaemonSection, service: Service) -> None:
        """Convert `depends_on` to `after`, `wants` and `requires` settings."""
        keys: dict[str, list[str]] = {}
        for other, condition in _list_conditions(service):
            key = {"service_healthy": "wants", "service_completed_successfully": "requires"}
            if other in self._daemon_names:
                keys.setdefault(key.get(condition, "after"), []).extend(self._daemon_names[other])
            else:
                daemon.comment_on(
                    "depends_on", other, "ignored because the service does not start automatically"
                )
        for key_name, names in keys.items():
            daemon.set(key_name, " ".join(names))


def _interpolate_setting(daemon: DaemonSection, key: str, text: str) -> str:
    """Interpolate a non-shell value, adding a comment if only variable defaults are used."""
    result = interpolate(text, in_shell=False)
    if "$" in text.replace("$$", "") and not REFERENCE.search(result):
        daemon.comment_on(key, text, "using the variable's default value")
    return result


def _list_conditions(service: Service) -> list[tuple[str, str]]:
    """Return the service name and condition of each `depends_on` entry."""
    value = service.get("depends_on")
    if isinstance(value, dict):
        return [
            (name, _format_value(options.get("condition")) if isinstance(options, dict) else "")
            for name, options in value.items()
        ]
    return [(name, "") for name in _as_strings(value)]


def _convert_healthcheck(daemon: DaemonSection, value: Service, *, is_restarted: bool) -> None:
    """Convert `healthcheck` to `ready` and `health` settings.

    `health` is omitted for a service without a restart policy: a failed check would stop the daemon
    permanently, whereas Compose leaves an unhealthy container running.
    """
    test = value.get("test")
    words = _as_strings(test)
    if isinstance(test, str):
        words = ["CMD-SHELL", test]
    words = [interpolate(word, in_shell=True) for word in words]
    if _format_value(value.get("disable")).lower() == "true" or words == ["NONE"]:
        return
    if words[:1] == ["CMD-SHELL"] and len(words) == 2:
        words = ["CMD", "sh", "-c", words[1]]
    if words[:1] != ["CMD"] or len(words) < 2:
        daemon.comment_on(
            "healthcheck",
            display_text(_format_value(value)),
            "the test command is defined by the image",
        )
        return
    daemon.set("ready", f"exec:{join(words[1:])}")
    if not is_restarted:
        others = {key: item for key, item in value.items() if key != "test"}
        reason = (
            "used for readiness only; with restart = never, a failed health check would stop "
            "the daemon permanently"
        )
        daemon.comment_on("healthcheck", display_text(_format_value(others)) or None, reason)
        return
    daemon.set("health", f"exec:{join(words[1:])}")
    settings = {"interval": _DEFAULT_HEALTH_INTERVAL} | {
        key: _format_value(item) for key, item in value.items()
    }
    for key, text in settings.items():
        if key in _HEALTH_KEYS:
            daemon.set(_HEALTH_KEYS[key], _interpolate_setting(daemon, key, text))
        elif key not in ("test", "disable"):
            daemon.comment_on(f"healthcheck: {key}", text, _HEALTH_REASONS.get(key, _NO_EQUIVALENT))
