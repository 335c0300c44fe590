"""Converter for Procfiles, which have one `name: shell command` entry per line."""

from __future__ import annotations

import os
import re

from lowsuper.convert.model import ConvertedConfig, ConvertError

_LINE = re.compile(r"([A-Za-z0-9_-]+):\s*(.+)")
_ESCAPED_NEWLINE = re.compile(r"""^[^#\n]*=[ \t]*(["']).*\\n.*\1""", re.MULTILINE)
_FIRST_PORT = 5000


def parse(text: str, path: str, env: str) -> ConvertedConfig:
    """Convert a Procfile.

    Args:
        text: The content of the file.
        path: Its absolute path. The commands run in its directory.
        env: The content of the .env file in that directory, or "".

    Raises:
        ConvertError: A process name occurs twice.
    """
    base_dir = os.path.dirname(path)
    config = ConvertedConfig()
    config.set("chdir", base_dir)
    config.add_comment(
        "Daemons restart on exit. Set control = true to stop all of them, as honcho does."
    )
    if _ESCAPED_NEWLINE.search(env):
        config.add_comment(
            r".env: \n in quotes is kept literally; honcho and foreman make it a newline."
        )
    port = _find_port(env)
    seen: set[str] = set()
    for number, line in enumerate(text.splitlines(), 1):
        match = _LINE.match(line)
        if match is None:
            if line.strip() and not line.lstrip().startswith("#"):
                config.comment_on(f"line {number}", line, "ignored; expected NAME: COMMAND")
            continue
        name, command = match.groups()
        if name in seen:
            raise ConvertError(f"line {number}: duplicate process name {name}")
        seen.add(name)
        daemon = config.add_daemon(name)
        daemon.set("command", command.strip())
        daemon.set("envfile", f"-{base_dir}/.env")
        daemon.set("env", f"PORT={port}")
        port += 100
        if name == "release":
            daemon.comment_on(name, None, "runs once, before the other daemons start")
            daemon.set("type", "oneshot")
    if any(daemon.name == "release" for daemon in config.daemons):
        for daemon in config.daemons:
            if daemon.name != "release":
                daemon.set("requires", "release")
    return config


def _find_port(env: str) -> int:
    ports = re.findall(
        r"^[ \t]*(?:export[ \t]+)?PORT[ \t]*=[ \t]*[\"']?(\d{1,5})\b", env, re.MULTILINE
    )
    return int(ports[-1]) if ports else _FIRST_PORT
