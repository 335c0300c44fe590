"""Warnings about sections that look like daemon definitions but are not read."""

from __future__ import annotations

from lowsuper.config.read.ini import is_daemon_or_machine
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from lowsuper.config.read.ini import ParsedFile


def find_ignored_daemons(
    path: str, parsed: ParsedFile, selected: Collection[str]
) -> Iterator[ConfigProblem]:
    """Warn about each unread section that has a command or a misspelled name."""
    with_command = {line.section for line in parsed.lines if line.key in ("command", "cmd")}
    for number, section in parsed.headers:
        if section in selected or is_daemon_or_machine(section):
            continue
        prefix, _, name = section.replace(":", " ").partition(" ")
        if section in with_command or (name and sorted(prefix.lower()) == sorted("daemon")):
            advice = f"to define a daemon, write [daemon:{name.strip() or 'NAME'}]"
            if prefix == "program":
                advice += " or translate the file with lowsuper convert"
            origin = ConfigOrigin(path, number, f"[{section}]", "")
            yield ConfigProblem(origin, "unknown section is ignored", advice=advice, is_error=False)
        elif len(section) <= len("lowsuper") and (meant := _misspelled_name(section)):
            origin = ConfigOrigin(path, number, f"[{section}]", "")
            advice = f"did you mean [{meant}]?"
            yield ConfigProblem(origin, "unknown section is ignored", advice=advice, is_error=False)


def _misspelled_name(section: str) -> str:
    """Return the built-in section name of which this one drops or reorders letters, or ""."""
    letters = set(section.lower())
    for name in ("uwsgi", "lowsuper", "machine"):
        if letters <= set(name) and len(letters) >= max(5, len(name) - 1):
            return name
    return ""
