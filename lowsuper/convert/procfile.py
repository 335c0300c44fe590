"""Converter for Procfiles, which have one `name: shell command` entry per line."""

from __future__ import annotations

import os
import re

from lowsuper.convert.model import ConvertedConfig, ConvertError, DaemonSection
from lowsuper.convert.quoting import keep_shell
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.command import parse_command
from lowsuper.process.env import sh_envfile
from lowsuper.process.env.variables import parse_honcho
lazy from lowsuper.process.env import envfile

_LINE = re.compile(r"([A-Za-z0-9_-]+):\s*(.+)")
_NOT_FOR_HONCHO = re.compile(r"""\s*export\s|\w+=[^\s"'#\\]+[ \t]+[^\s#]""")
"""Matches a .env line that Honcho would drop, or whose spaces it would remove."""
_UNQUOTED = re.compile(r"""\s*(?P<name>[A-Za-z_]\w*)=(?P<value>[^\s"']\S*)""")
_FIRST_PORT = 5000
_PORT_STEP = 100
_PORT_NOTE = "Only the command adds {} to PORT; probes and lowsuper exec do not."
_FOREMAN_NOTE = "not read; copy its port, env and formation to PORT, envfile and replicas"
_CHANGED_NOTE = (
    "an unquoted value loses characters, as with Honcho; to keep them, as Foreman does, put it in "
    "single quotes"
)


def parse(text: str, path: str, env: str, *, has_foreman: bool = False) -> ConvertedConfig:
    """Convert a Procfile.

    Args:
        text: The content of the file.
        path: Its absolute path. The commands run in its directory.
        env: The content of the .env file in that directory, or "".
        has_foreman: Whether that directory has a .foreman file.

    Raises:
        ConvertError: A process name occurs twice, or a command is invalid.
    """
    base_dir = os.path.dirname(path)
    env_path = os.path.join(base_dir, ".env")
    config = ConvertedConfig(base_dir)
    config.set("chdir", config.mark_relative(base_dir))
    config.set("reload-mercy", "5")
    syntax = _choose_syntax(config, env, env_path)
    if has_foreman:
        config.at(0, os.path.join(base_dir, ".foreman"))
        config.announce(_FOREMAN_NOTE, ".foreman")
    seen: set[str] = set()
    for number, line in enumerate(text.splitlines(), 1):
        config.at(number)
        match = _LINE.match(line)
        if match is None:
            if line.strip() and not line.lstrip().startswith("#"):
                config.comment_on(f"line {number}", line, "ignored; expected NAME: COMMAND")
            continue
        name, command = match.groups()
        if name in seen:
            raise ConvertError(f"line {number}: duplicate process name {name}")
        offset = 0 if name == "release" else _PORT_STEP * len(seen - {"release"})
        seen.add(name)
        daemon = config.add_daemon(name)
        if offset:
            daemon.note(_PORT_NOTE.format(offset))
        try:
            daemon.set("command", keep_shell(_add_port_offset(command, offset), base_dir))
        except ValueError as error:
            raise ConvertError(f"line {number}: {error}") from None
        _set_environment(daemon, name, config.mark_relative(env_path), syntax)
        if name == "release":
            daemon.set("type", "oneshot")
            daemon.set("restart", "never")
        else:
            daemon.set("stdin", "pipe")
    if "release" in seen:
        _require_release(config)
    return config


def _require_release(config: ConvertedConfig) -> None:
    for daemon in config.daemons:
        if daemon.name != "release":
            daemon.set("requires", "release")


def _set_environment(daemon: DaemonSection, name: str, env_path: str, syntax: str) -> None:
    daemon.set("env_default", f"PORT=${{PORT-{_FIRST_PORT}}}")
    daemon.set("env_default", f"HONCHO_PROCESS_NAME={name}.1")
    daemon.set("envfile", f"-{env_path}")
    if syntax != "sh":
        daemon.set("envfile_syntax", syntax)


def _add_port_offset(text: str, offset: int) -> str:
    """Return a command that increases PORT, whose value is only known at the start."""
    stripped = text.strip(" \t")
    if stripped != text and (len(stripped) - len(stripped.rstrip("\\"))) % 2:
        stripped = text[: len(stripped) + 1] + "''"  # ini would strip the escaped space
    command = parse_command(stripped)
    if not offset:
        return stripped
    assignment = f"PORT=$((PORT + {offset}))"
    if command.compound or "PORT" in stripped:
        return f"{assignment}; " + (command.argv[2] if command.shell else f"exec {stripped}")
    return f"{assignment} {stripped}"


def _choose_syntax(config: ConvertedConfig, env: str, path: str) -> str:
    """Return the `envfile_syntax` for .env, reporting lines that Honcho reads differently."""
    lines = env.split("\n")
    honcho = _try_parse(env, "honcho")
    if honcho is not None and not any(map(_NOT_FOR_HONCHO.match, lines)):
        _announce_changed_values(config, lines, path)
        return "sh" if honcho == _try_parse(env, "sh") else "honcho"
    if len(env) > envfile.MAX_BYTES:
        raise ConvertError(f"{path} is larger than {envfile.MAX_BYTES >> 10} KiB")
    for number, line in enumerate(lines, 1):
        values = _try_parse(line, "sh") if line else {}
        if line and (values is None or values != _try_parse(line, "honcho")):
            config.at(number, path)
            config.comment_on(f"line {number}", None, "read differently than by Honcho")
    return "sh"


def _announce_changed_values(config: ConvertedConfig, lines: list[str], path: str) -> None:
    """Name the unquoted values from which Honcho removes more than a comment, as in `A=x#y`."""
    for number, line in enumerate(lines, 1):
        match = _UNQUOTED.match(line)
        if match and _try_parse(line, "honcho") != {match["name"]: match["value"]}:
            config.at(number, path)
            config.announce(_CHANGED_NOTE, f"line {number} of .env")


def _try_parse(text: str, syntax: str) -> dict[str, str | None] | None:
    if len(text) > envfile.MAX_BYTES:
        return None
    try:
        if syntax == "honcho":
            return {**parse_honcho(text, "")}
        return {each.name: each.value for each in sh_envfile.parse(os.fsencode(text), "")}
    except KernelError:
        return None
