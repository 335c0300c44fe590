"""Converter for Procfiles, which have one `name: shell command` entry per line."""

from __future__ import annotations

import os
import re

from lowsuper.convert.model import ConvertedConfig, ConvertError
from lowsuper.convert.quoting import keep_shell
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.command import parse_command
from lowsuper.process import envfile
from lowsuper.process.variables import parse_honcho

_LINE = re.compile(r"([A-Za-z0-9_-]+):\s*(.+)")
_NOT_FOR_HONCHO = re.compile(r"""\s*export\s|\w+=[^\s"'#\\]+[ \t]+[^\s#]""")
"""Matches a .env line that Honcho would drop, or whose spaces it would remove."""
_FIRST_PORT = 5000
_PORT_STEP = 100


def parse(text: str, path: str, env: str) -> ConvertedConfig:
    """Convert a Procfile.

    Args:
        text: The content of the file.
        path: Its absolute path. The commands run in its directory.
        env: The content of the .env file in that directory, or "".

    Raises:
        ConvertError: A process name occurs twice, or a command is invalid.
    """
    base_dir = os.path.dirname(path)
    env_path = os.path.join(base_dir, ".env")
    config = ConvertedConfig(base_dir)
    config.set("chdir", config.mark_relative(base_dir))
    config.set("reload-mercy", "5")
    syntax = _choose_syntax(config, env, env_path)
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
        try:
            daemon.set("command", keep_shell(_add_port_offset(command, offset), base_dir))
        except ValueError as error:
            raise ConvertError(f"line {number}: {error}") from None
        daemon.set("env_default", f"PORT=${{PORT-{_FIRST_PORT}}}")
        daemon.set("env_default", f"HONCHO_PROCESS_NAME={name}.1")
        daemon.set("envfile", f"-{config.mark_relative(env_path)}")
        if syntax != "sh":
            daemon.set("envfile_syntax", syntax)
        if name == "release":
            daemon.set("type", "oneshot")
            daemon.set("restart", "never")
        else:
            daemon.set("stdin", "pipe")
    for daemon in config.daemons:
        if "release" in seen and daemon.name != "release":
            daemon.set("requires", "release")
    return config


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
        return "sh" if honcho == _try_parse(env, "sh") else "honcho"
    if len(env) > envfile.MAX_BYTES:
        raise ConvertError(f"{path} is larger than {envfile.MAX_BYTES >> 10} KiB")
    for number, line in enumerate(lines, 1):
        values = _try_parse(line, "sh") if line else {}
        if line and (values is None or values != _try_parse(line, "honcho")):
            config.at(number, path)
            config.comment_on(f"line {number}", None, "read differently than by Honcho")
    return "sh"


def _try_parse(text: str, syntax: str) -> dict[str, str | None] | None:
    if len(text) > envfile.MAX_BYTES:
        return None
    try:
        if syntax == "honcho":
            return {**parse_honcho(text, "")}
        return {each.name: each.value for each in envfile.parse(os.fsencode(text), "")}
    except KernelError:
        return None
