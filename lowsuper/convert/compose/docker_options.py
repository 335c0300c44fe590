"""Translate the options of `docker create` into the keys of a Compose service."""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.convert.compose.project import as_list, as_mapping
lazy from lowsuper.convert.compose.project import Mapping
lazy from lowsuper.convert.compose.yaml_loader import Scalar, Value

_SHORT = {
    "d": "detach",
    "e": "env",
    "h": "hostname",
    "i": "interactive",
    "l": "label",
    "m": "memory",
    "P": "publish-all",
    "p": "publish",
    "t": "tty",
    "u": "user",
    "v": "volume",
    "w": "workdir",
}
_FLAGS = (
    *("detach", "init", "interactive", "no-healthcheck", "oom-kill-disable", "privileged"),
    *("publish-all", "quiet", "read-only", "rm", "tty"),
)
"""The options that take no separate value."""
_SCALARS = {
    "cpus": "cpus",
    "cpuset-cpus": "cpuset",
    "hostname": "hostname",
    "init": "init",
    "interactive": "stdin_open",
    "memory": "mem_limit",
    "memory-reservation": "mem_reservation",
    "name": "container_name",
    "oom-score-adj": "oom_score_adj",
    "pids-limit": "pids_limit",
    "platform": "platform",
    "restart": "restart",
    "shm-size": "shm_size",
    "stop-signal": "stop_signal",
    "stop-timeout": "stop_grace_period",
    "user": "user",
    "workdir": "working_dir",
}
_LISTS = {
    "add-host": "extra_hosts",
    "cap-add": "cap_add",
    "cap-drop": "cap_drop",
    "expose": "expose",
    "publish": "ports",
    "security-opt": "security_opt",
    "tmpfs": "tmpfs",
    "volume": "volumes",
}
_HEALTH = {
    "health-cmd": "test",
    "health-interval": "interval",
    "health-retries": "retries",
    "health-start-interval": "start_interval",
    "health-start-period": "start_period",
    "health-timeout": "timeout",
    "no-healthcheck": "disable",
}
_MOUNT_KEYS = {
    **dict.fromkeys(("source", "src"), "source"),
    **dict.fromkeys(("target", "destination", "dst"), "target"),
    **dict.fromkeys(("readonly", "ro"), "read_only"),
}


def split_options(words: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the long name and the value of each option.

    The first other word ends the options, and is yielded without a name.
    """
    pending = words[::-1]
    while pending:
        word = pending.pop()
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
        elif word.startswith("-") and len(word) > 1:
            name = _SHORT.get(word[1], word[1])
            equals = word[2:]
            value = equals.removeprefix("=")
            if name in _FLAGS and value and value == equals:  # as in -it
                pending.append(f"-{value}")
                equals = ""
        else:
            yield "", word
            return
        if not equals:
            value = "true" if name in _FLAGS or not pending else pending.pop()
        yield name, value


def add_option(service: Mapping, name: str, value: Scalar) -> bool:
    """Add an option to a service; return False if it has no equivalent."""
    key: str
    item: Value
    if name in _SCALARS:
        key, item = _SCALARS[name], value
    elif name == "entrypoint":
        key, item = name, [value]
    elif name in _LISTS:
        key = _LISTS[name]
        item = [*as_list(service.get(key)), value]
    elif name == "mount":
        key, item = "volumes", [*as_list(service.get("volumes")), _parse_mount(value)]
    elif found := _parse_entry(name, value):
        key = found[0]
        item = as_mapping(service.get(key)) | found[1]
    else:
        return False
    service[value.derive(key)] = item
    return True


def _parse_entry(name: str, value: Scalar) -> tuple[str, Mapping] | None:
    """Return the key and the entry for an option that adds to a mapping."""
    if name in _HEALTH:
        return "healthcheck", {value.derive(_HEALTH[name]): value}
    if name == "env":
        return "environment", as_mapping([value])
    if name == "ulimit":
        resource, _, limits = value.partition("=")
        soft, _, hard = limits.partition(":")
        return "ulimits", {value.derive(resource): {"soft": soft, "hard": hard or soft}}
    return None


def _parse_mount(value: Scalar) -> Mapping:
    mount: Mapping = {value.derive("type"): value.derive("volume")}
    for field in value.split(","):
        key, equals, text = field.partition("=")
        if not key.startswith("tmpfs-"):  # the options of a tmpfs do not apply in a run
            mount[value.derive(_MOUNT_KEYS.get(key, key))] = value.derive(
                text if equals else "true"
            )
    return mount
