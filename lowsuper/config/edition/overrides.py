"""Read each override of `client.overrides` in the edition of its daemon's file.

The values have no comments. In a dictionary, a path object or edition 1, `$PATH` and `%(daemon)`
are literal; `env_expand` still expands variables.
"""

from __future__ import annotations

from collections.abc import Sequence

from lowsuper.config import secrets
from lowsuper.config.edition import settings
from lowsuper.config.read.ini import DAEMON_PREFIX, LITERAL_MARK
lazy from lowsuper.config.read.ini import ParsedFile
lazy from lowsuper.config.read.option import ConfigFile, Option
lazy from lowsuper.core.spec.values import ConfigProblem


def translate(
    file: ConfigFile,
    parsed: ParsedFile,
    earlier: Sequence[Option],
    project: str,
    problems: list[ConfigProblem],
) -> ParsedFile:
    """Translate the lines for daemons in edition 2. The client has escaped all for edition 1.

    `project` is the directory of the first file, or "" if that is in edition 1. The client then
    defines the placeholder `here`.
    """
    bases: dict[str, str] = {}
    for option in earlier:
        if option.daemon and option.name:
            bases.setdefault(f"{DAEMON_PREFIX}{option.daemon}", option.base)
    text_lines = enumerate(file.source.text.split("\n"), 1)
    literal = {number + 1 for number, text in text_lines if text == LITERAL_MARK}
    lines = []
    for line in secrets.hide_keys(parsed.lines):
        default = project if line.section.startswith(DAEMON_PREFIX) else ""  # for [daemon:*]
        base = bases.get(line.section, default)
        if not base or line.number in literal:
            lines.append(line)
            continue
        prepared = settings.prepare(line, file.replace(base=base), project or "%(here)", problems)
        if prepared is not None:
            lines.append(prepared)
    return parsed.replace(lines=tuple(lines))
