"""Converter for Procfiles, which have one `name: shell command` entry per line."""

from __future__ import annotations

import os
import re

from lowsuper.convert.form import ConvertError, Form

_LINE = re.compile(r"([A-Za-z0-9_-]+):\s*(.+)")
_LINE_FEED = re.compile(r"""^[^#\n]*=[ \t]*(["']).*\\n.*\1""", re.MULTILINE)
_FIRST_PORT = 5000


def parse(text: str, path: str, env: str) -> Form:
    """Convert a Procfile.

    Args:
        text: The content of the file.
        path: Its absolute path. The commands run in its directory.
        env: The content of the .env file in that directory, or "".

    Raises:
        ConvertError: A process name occurs twice.
    """
    here = os.path.dirname(path)
    form = Form()
    form.set("chdir", here)
    form.say("Daemons restart on exit. Set control = true to stop all of them, as honcho does.")
    if _LINE_FEED.search(env):
        form.say(r".env: \n in quotes is kept literally; honcho and foreman make it a newline.")
    port = _find_port(env)
    seen: set[str] = set()
    for number, line in enumerate(text.splitlines(), 1):
        match = _LINE.match(line)
        if match is None:
            if line.strip() and not line.lstrip().startswith("#"):
                form.note(f"line {number}", line, "ignored; expected NAME: COMMAND")
            continue
        name, command = match.groups()
        if name in seen:
            raise ConvertError(f"line {number}: duplicate process name {name}")
        seen.add(name)
        daemon = form.add(name)
        daemon.set("command", command.strip())
        daemon.set("envfile", f"-{here}/.env")
        daemon.set("env", f"PORT={port}")
        port += 100
        if name == "release":
            daemon.note(name, None, "runs once, before the other daemons start")
            daemon.set("type", "oneshot")
    if any(daemon.name == "release" for daemon in form.daemons):
        for daemon in form.daemons:
            if daemon.name != "release":
                daemon.set("requires", "release")
    return form


def _find_port(env: str) -> int:
    found = re.findall(
        r"^[ \t]*(?:export[ \t]+)?PORT[ \t]*=[ \t]*[\"']?(\d{1,5})\b", env, re.MULTILINE
    )
    return int(found[-1]) if found else _FIRST_PORT
