"""Find the user that a Dockerfile selects."""

from __future__ import annotations

import re
from collections.abc import Iterator

ROOT = ("0", "root")
_QUOTED = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\""""
# Quoted text is consumed, and leaves the group empty.
_HERE_DOCUMENT = re.compile(rf"""\s\d?<<-?[ \t]*["']?([\w.-]+)["']?|{_QUOTED}""")


def find_stage_user(dockerfile: str, target: str) -> str:
    """Return the user of a build stage. If that is unknown, any stage's non-root user counts."""
    users = {"": "root"}
    stage = ""
    for instruction, *arguments in _list_instructions(dockerfile):
        words = [word for word in arguments if not word.startswith("--")] or [""]
        if instruction.upper() == "USER":
            users[stage] = words[0].partition(":")[0]
        elif instruction.upper() == "FROM":
            stage = words[2].lower() if len(words) > 2 else ""
            users[stage] = users.get(words[0].lower(), "root")
    unknown = next((user for user in users.values() if user not in ROOT), "root")
    return users.get(target.lower() or stage, unknown)


def _list_instructions(dockerfile: str) -> Iterator[list[str]]:
    """Yield the words of each instruction, with its continuation lines but no here-documents."""
    lines = [line.strip() for line in dockerfile.split("\n")]
    known = set(lines) - {""}
    remaining = (line for line in lines if line and not line.startswith("#"))
    words: list[str] = []
    for line in remaining:
        words += line.removesuffix("\\").split()
        if line.endswith("\\"):
            continue
        yield words
        # Without such a line, the << is an operator.
        for end in filter(known.__contains__, _HERE_DOCUMENT.findall(" ".join(words))):
            for text in remaining:
                if text == end:
                    break
        words = []
