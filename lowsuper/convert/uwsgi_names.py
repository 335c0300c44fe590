"""Names the daemons of a uWSGI file that would be called after a wrapper, such as `nice`.

All others keep the name that lowsuper gives them when it reads the file, since scripts use it.
"""

from __future__ import annotations

import os
import re
import shlex
from collections import Counter

from lowsuper.config.daemon.keys import sanitize_name
lazy from lowsuper.convert.model import ConvertedConfig, DaemonSection

_WRAPPER = re.compile(r"env|nice|ionice|nohup|setsid|chrt|taskset|stdbuf|timeout|python[\d.]*")
_NAME = re.compile(r"[A-Za-z][\w.-]*", re.ASCII)  # unlike "-n", "5" or "A=b"
_RENAMED = "named after its program, whereas lowsuper uses this name if it reads the uWSGI file"


def rename_wrapped(config: ConvertedConfig, unnamed: list[DaemonSection], text: str) -> None:
    """Rename some daemons that have no name in `text`, unless a dependency refers to them."""
    dependencies = " ".join(re.findall(r"\b(?:after|requires|wants)[ \t]*=(.*)", text))
    referenced = set(re.split(r"[\s,;]+", dependencies))
    names = {each: _list_names(each.get("command")) for each in unnamed}
    programs = Counter(words[0] for words in names.values() if words)
    for daemon, words in names.items():
        if not words or daemon.name in referenced:
            continue
        is_ambiguous = programs[words[0]] > 1 or words[0] in config.used_names
        name = sanitize_name("-".join(words[:2] if is_ambiguous else words[:1]))
        config.location = daemon.location
        daemon.announce(_RENAMED, f"name = {daemon.name}")
        daemon.name = config.reserve_name(name)


def _list_names(command: str) -> list[str]:
    """Return the program and the subcommands that follow a wrapper, or [] without a wrapper.

    `nice -n 5 celery -A shop beat` gives `celery` and `beat`.
    """
    try:
        words = [os.path.basename(word) for word in shlex.split(command) if "=" not in word]
    except ValueError:
        return []
    if not words or not _WRAPPER.fullmatch(words[0]) or "-c" in words[1:2]:
        return []
    names: list[str] = []
    previous = ""
    for word in words:
        is_value = bool(names) and previous.startswith("-")
        if _NAME.fullmatch(word) and not is_value and not _WRAPPER.fullmatch(word):
            names.append(word)
        previous = word
    return names
