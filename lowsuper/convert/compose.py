"""Converter for Docker Compose files whose commands can run without their images."""

from __future__ import annotations

import os
import re

from lowsuper.convert.form import REFERENCE, ConvertError, Form, Setting, refer, show
from lowsuper.convert.words import join, keep_or_join, quote, split
from lowsuper.convert.yamltext import load

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.convert.form import Daemon
    from lowsuper.convert.yamltext import Value

    Service = dict[str, Value]

_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_OPERATOR = re.compile(r":?[-?+]")
_LONGEST_SHOWN = 200
_SAME = {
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
_HEALTH = {"interval": "health_every", "retries": "health_fails", "start_period": "health_grace"}
_HEALTH_EVERY = "30s"
_HEALTH_REASONS = {
    "timeout": "a health check times out after health_every or 10 s, whichever is shorter",
    "start_interval": "readiness is checked at increasing intervals",
}
_NOT_HERE = "no equivalent in lowsuper"
_ELSEWHERE = "the command is in another file; merge the files with docker compose config"
_WHOLE = ("command", "entrypoint", "test")
"""Keys whose list replaces the inherited list instead of extending it."""
_DONE = frozenset(
    (
        *("command", "entrypoint", "environment", "env_file", "depends_on"),
        *("restart", "profiles", "scale"),
    )
)


def parse(text: str, path: str) -> Form:
    """Convert a Compose file. Relative paths are resolved in the directory of `path`.

    Raises:
        ConvertError: The file is not a valid Compose file, or PyYAML is not installed.
    """
    document = load(text)
    services = document.get("services") if isinstance(document, dict) else None
    if not isinstance(document, dict) or not isinstance(services, dict):
        raise ConvertError("invalid Compose file: no services section")
    return _Converter(services, os.path.dirname(path)).convert(document)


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
    at = 0
    while (dollar := text.find("$", at)) >= 0:
        parts.append(text[at:dollar])
        found, at = _read_variable(text, dollar + 1, in_shell=in_shell)
        parts.append(found)
    return "".join([*parts, text[at:]])


def _read_variable(text: str, at: int, *, in_shell: bool) -> tuple[str, int]:
    """Parse the variable after a `$`; return its replacement and its end offset."""
    if text[at : at + 1] == "$":
        return "$", at + 1
    braced = text[at : at + 1] == "{"
    name = _NAME.match(text, at + braced)
    if name is None:
        raise ConvertError(f"{text}: invalid variable reference; write $$ for a literal $")
    if not braced:
        return refer("{" if in_shell else "$", name[0]), name.end()
    end = _find_end(text, at)
    operator = _OPERATOR.match(text, name.end(), end)
    if operator is None:
        if name.end() != end:
            raise ConvertError(f"invalid variable reference {text[at - 1 : end + 1]}")
        return refer("{" if in_shell else "$", name[0]), end + 1
    other = interpolate(text[operator.end() : end], in_shell=in_shell)
    if in_shell:
        return refer("{", f"{name[0]}{operator[0]}{_quote_inside(other)}"), end + 1
    return other if "-" in operator[0] else refer("$", name[0]), end + 1


def _find_end(text: str, at: int) -> int:
    """Return the index of the brace that matches the opening brace at `start`."""
    depth = 0
    for place in range(at, len(text)):
        depth += (text[place] == "{") - (text[place] == "}")
        if not depth:
            return place
    raise ConvertError(f"{text}: missing closing brace")


def _quote_inside(text: str) -> str:
    """Escape the default value in `"${NAME:-default}"`, keeping nested variables."""
    pieces = re.split("\0\\{([^\0]*)\0", text)
    for place in range(0, len(pieces), 2):
        pieces[place] = re.sub(r'([\\"`$}])', r"\\\1", pieces[place])
    return "".join(
        piece if place % 2 == 0 else f"${{{piece}}}" for place, piece in enumerate(pieces)
    )


def _list_texts(value: Value) -> list[str]:
    """Return a YAML list or single value as a list of strings."""
    if isinstance(value, list):
        return [each if isinstance(each, str) else _show(each) for each in value]
    return [] if value is None else [_show(value)]


def _show(value: Value) -> str:
    """Format a YAML value on one line, truncating long lists and mappings."""
    if isinstance(value, dict):
        pairs = ((key, _show(each)) for key, each in value.items())
        text = ", ".join(f"{key}: {each}" if each else key for key, each in pairs)
    elif isinstance(value, list):
        text = ", ".join(map(_show, value))
    else:
        return value or ""
    return text if len(text) <= _LONGEST_SHOWN else text[:_LONGEST_SHOWN] + "..."


def _inherit(services: dict[str, Service]) -> dict[str, Service]:
    """Merge each service with the service in the same file that it `extends`.

    Raises:
        ConvertError: A base service is unknown, or the services form a cycle.
    """
    whole: dict[str, Service | None] = {}  # None while in progress, to detect cycles

    def find(name: str) -> Service:
        found = whole.setdefault(name, None)
        if found is not None:
            return found
        own = services[name]
        how = own.get("extends")
        base = how.get("service") if isinstance(how, dict) else how
        if isinstance(base, str) and not (isinstance(how, dict) and how.get("file")):
            if base not in services or whole.get(base, own) is None:
                raise ConvertError(
                    f"service {name}: cannot extend {base}: unknown service or circular reference"
                )
            merged = _merge(find(base), own)
            assert isinstance(merged, dict)
            own = {key: value for key, value in merged.items() if key != "extends"}
        whole[name] = own
        return own

    return {name: find(name) for name in services}


def _merge(base: Value, own: Value, key: str = "") -> Value:
    """Merge an overriding value into an inherited value by the rules of Compose."""
    if own is None and isinstance(base, dict | list):
        return base
    if key in ("environment", "depends_on") and isinstance(base, list) != isinstance(own, list):
        base, own = _map_names(base), _map_names(own)
    if isinstance(base, dict) and isinstance(own, dict):
        changed = {each: _merge(base.get(each), value, each) for each, value in own.items()}
        return base | changed
    if isinstance(base, list) and isinstance(own, list) and key not in _WHOLE:
        return [*base, *(each for each in own if each not in base)]
    return own


def _map_names(value: Value) -> Value:
    """Convert a list of `NAME=value` and `NAME` entries to a mapping."""
    if not isinstance(value, list):
        return value
    parts = (text.partition("=") for text in _list_texts(value))
    return {name: text if equals else None for name, equals, text in parts}


def _read_words(value: Value) -> list[str]:
    """Return the argument list of a `command` or `entrypoint` value."""
    if isinstance(value, list):
        return [interpolate(word, in_shell=True) for word in _list_texts(value)]
    return split(interpolate(_show(value), in_shell=True)) if value else []


class _Converter:
    """Single-use converter for one Compose file."""

    def __init__(self, services: dict[str, Value], here: str) -> None:
        given = {
            name: service if isinstance(service, dict) else {} for name, service in services.items()
        }
        self._services = _inherit(given)
        self._here = here
        self._form = Form()
        self._names: dict[str, list[str]] = {}  # service -> its automatically started daemons
        self._done_once = {
            other
            for service in self._services.values()
            for other, condition in _list_conditions(service)
            if condition == "service_completed_successfully"
        }

    def convert(self, document: dict[str, Value]) -> Form:
        self._form.set("reload-mercy", "10")
        for key, value in document.items():
            if key != "services" and not key.startswith("x-"):
                self._form.note(key, _show(value), _REASONS.get(key, "applies only to containers"))
        if len(self._services) > 1:
            names = " ".join(self._services)
            self._form.say(
                f"To resolve the service names, add this to /etc/hosts: 127.0.0.1 {names}"
            )
        made: list[tuple[Daemon, Service]] = []
        for name, service in self._services.items():
            size = len(str(service))
            for _ in range(self._count(name, service)):
                daemon = self._form.add(name, size)
                made.append((daemon, service))
                try:
                    self._take_service(daemon, name, service)
                except ValueError as error:
                    raise ConvertError(f"service {name}: {error}") from None
                if daemon.is_waited_for:
                    self._names.setdefault(name, []).append(daemon.name)
        for daemon, service in made:
            self._order(daemon, service)
        lines = (line for daemon in self._form.daemons for line in daemon.lines)
        wants_variables = any(isinstance(line, Setting) and "\0$" in line.value for line in lines)
        if wants_variables and os.path.exists(beside := f"{self._here}/.env"):
            how = f"set -a; . {quote(beside)}; lowsuper ..."
            self._form.say(f"Export .env before starting lowsuper so that $(...) expands: {how}")
        return self._form

    @staticmethod
    def _count(name: str, service: Service) -> int:
        deploy = service.get("deploy")
        replicas = deploy.get("replicas") if isinstance(deploy, dict) else None
        wanted = service.get("scale") or replicas
        if not wanted:
            return 1
        if not isinstance(wanted, str) or not wanted.isdecimal() or len(wanted) > 4:
            raise ConvertError(f"service {name}: invalid replica count {_show(wanted)}")
        return int(wanted)

    def _take_service(self, daemon: Daemon, name: str, service: Service) -> None:
        entry, command = (_read_words(service.get(key)) for key in ("entrypoint", "command"))
        words = [*entry, *command]
        if not words or words[0].startswith("-"):
            image = _show(service.get("image") or service.get("build"))
            what = "no command" if not words else "only command arguments"
            where = f"the command is defined by the image {image}" if image else _ELSEWHERE
            daemon.off = f"{name} has {what} in this file: {where}."
            daemon.set("command", join(words) or "...")
        elif not entry and isinstance(service.get("command"), str):
            text = interpolate(_show(service["command"]), in_shell=True)
            daemon.set("command", keep_or_join(text, words))
        else:
            daemon.set("command", join(words))
        if "profiles" in service:
            daemon.note(
                "profiles",
                _show(service["profiles"]),
                f"start the daemon with lowsuper start {name}",
            )
            daemon.set("start", "manual")
        if not service.get("working_dir"):
            daemon.set("chdir", self._find_directory(service))
        daemon.set("stop_group", "false")
        self._take_restart(daemon, name, service)
        for place in self._list_env_files(service.get("env_file")):
            daemon.set("envfile", place)
        self._take_environment(daemon, service.get("environment"))
        for key, value in service.items():
            if key == "healthcheck" and name in self._done_once:
                daemon.note(key, _show(value), "a oneshot is ready when it exits successfully")
            else:
                self._take_key(daemon, service, key, value)

    def _list_env_files(self, value: Value) -> list[str]:
        """Return the service's `env_file` paths, preceded by .env if that file exists."""
        beside = f"{self._here}/.env"
        found = [beside] if os.path.exists(beside) else []
        for each in value if isinstance(value, list) else [value]:
            path = each.get("path") if isinstance(each, dict) else each
            if not isinstance(path, str):
                continue
            may_miss = isinstance(each, dict) and each.get("required") == "false"
            place = os.path.join(self._here, interpolate(path, in_shell=False))
            found.append("-" * may_miss + os.path.normpath(place))
        return list(dict.fromkeys(found))

    def _find_directory(self, service: Service) -> str:
        """Return the build context, which stands in for the image's working directory."""
        build = service.get("build")
        context = build.get("context") if isinstance(build, dict) else build
        place = interpolate(context, in_shell=False) if isinstance(context, str) else "."
        return os.path.normpath(os.path.join(self._here, place))

    def _take_restart(self, daemon: Daemon, name: str, service: Service) -> None:
        if name in self._done_once:
            daemon.set("type", "oneshot")
            return
        policy, _, count = _show(service.get("restart") or "no").partition(":")
        if policy in ("no", "on-failure"):
            daemon.set("restart", "never" if policy == "no" else policy)
        if count:
            daemon.set("max_restarts", f"{count}/1d")

    @staticmethod
    def _take_environment(daemon: Daemon, value: Value) -> None:
        if isinstance(value, dict):
            pairs = [(name, None if text is None else _show(text)) for name, text in value.items()]
        else:
            parts = (text.partition("=") for text in _list_texts(value))
            pairs = [(name, text if equals else None) for name, equals, text in parts]
        for name, text in pairs:
            # Daemons already inherit the variables from lowsuper's environment and .env.
            if text is not None and text not in (f"${name}", f"${{{name}}}"):
                daemon.set("env", f"{name}={interpolate(text, in_shell=True)}")

    def _take_key(self, daemon: Daemon, service: Service, key: str, value: Value) -> None:
        if key in _DONE or key.startswith("x-"):
            return
        text = _show(value)
        if key in _SAME:
            found = _put_in(daemon, key, text)
            daemon.set(_SAME[key], found.lower().removesuffix("b") if key == "mem_limit" else found)
        elif key == "working_dir":
            self._take_directory(daemon, service, text)
        elif key == "user":
            user, colon, group = _put_in(daemon, key, text).partition(":")
            daemon.set("uid", user)
            if colon:
                daemon.set("gid", group)
        elif key == "healthcheck" and isinstance(value, dict):
            _take_health(daemon, value, is_restarted=service.get("restart", "no") != "no")
        else:
            daemon.note(key, text, _REASONS.get(key, _NOT_HERE))

    def _take_directory(self, daemon: Daemon, service: Service, text: str) -> None:
        """Convert `working_dir` to `chdir`, mapping a path in a volume to its host path."""
        place = _put_in(daemon, "working_dir", text)
        for volume in _list_texts(service.get("volumes")):
            source, _, target = volume.partition(":")
            target = target.partition(":")[0].rstrip("/")
            if source[:1] in (".", "/") and f"{place}/".startswith(f"{target}/") and target:
                inside = place[len(target) :].lstrip("/")
                daemon.set("chdir", os.path.normpath(os.path.join(self._here, source, inside)))
                return
        if not os.path.isdir(place):
            daemon.note("working_dir", text, "not found on the host; using the build context")
            place = self._find_directory(service)
        daemon.set("chdir", place)

    def _order(self, daemon: Daemon, service: Service) -> None:
        """Convert `depends_on` to `after`, `wants` and `requires` settings."""
        keys: dict[str, list[str]] = {}
        for other, condition in _list_conditions(service):
            key = {"service_healthy": "wants", "service_completed_successfully": "requires"}
            if other in self._names:
                keys.setdefault(key.get(condition, "after"), []).extend(self._names[other])
            else:
                daemon.note(
                    "depends_on", other, "ignored because the service does not start automatically"
                )
        for key_name, names in keys.items():
            daemon.set(key_name, " ".join(names))


def _put_in(daemon: Daemon, key: str, text: str) -> str:
    """Interpolate a non-shell value, adding a comment if only variable defaults are used."""
    found = interpolate(text, in_shell=False)
    if "$" in text.replace("$$", "") and not REFERENCE.search(found):
        daemon.note(key, text, "using the variable's default value")
    return found


def _list_conditions(service: Service) -> list[tuple[str, str]]:
    """Return the service name and condition of each `depends_on` entry."""
    value = service.get("depends_on")
    if isinstance(value, dict):
        return [
            (name, _show(how.get("condition")) if isinstance(how, dict) else "")
            for name, how in value.items()
        ]
    return [(name, "") for name in _list_texts(value)]


def _take_health(daemon: Daemon, value: Service, *, is_restarted: bool) -> None:
    """Convert `healthcheck` to `ready` and `health` settings.

    `health` is omitted for a service without a restart policy: a failed check would stop the daemon
    permanently, whereas Compose leaves an unhealthy container running.
    """
    test = value.get("test")
    words = _list_texts(test)
    if isinstance(test, str):
        words = ["CMD-SHELL", test]
    words = [interpolate(word, in_shell=True) for word in words]
    if _show(value.get("disable")).lower() == "true" or words == ["NONE"]:
        return
    if words[:1] == ["CMD-SHELL"] and len(words) == 2:
        words = ["CMD", "sh", "-c", words[1]]
    if words[:1] != ["CMD"] or len(words) < 2:
        daemon.note("healthcheck", show(_show(value)), "the test command is defined by the image")
        return
    daemon.set("ready", f"exec:{join(words[1:])}")
    if not is_restarted:
        others = {key: each for key, each in value.items() if key != "test"}
        reason = (
            "used for readiness only; with restart = never, a failed health check would stop "
            "the daemon permanently"
        )
        daemon.note("healthcheck", show(_show(others)) or None, reason)
        return
    daemon.set("health", f"exec:{join(words[1:])}")
    times = {"interval": _HEALTH_EVERY} | {key: _show(each) for key, each in value.items()}
    for key, text in times.items():
        if key in _HEALTH:
            daemon.set(_HEALTH[key], _put_in(daemon, key, text))
        elif key not in ("test", "disable"):
            daemon.note(f"healthcheck: {key}", text, _HEALTH_REASONS.get(key, _NOT_HERE))
