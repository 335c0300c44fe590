"""Find the commands and probes that replace another one by mistake.

A later section, another file and a condition replace a key on purpose. The exception is a command
in a section that is opened again, which is a copy that has kept its name.
"""

from __future__ import annotations

from lowsuper.config.daemon import keys
from lowsuper.config.instance.options import find_reader_option
from lowsuper.config.read.blocks import END_MARKERS, is_block_line
from lowsuper.config.read.ini import DAEMON_PREFIX
lazy from lowsuper.config.read.ini import ConfigLine, ParsedFile

FIELDS = ("command", "ready", "health")


def find_repeated(file: ParsedFile) -> list[tuple[ConfigLine, ConfigLine]]:
    """Return each such line of a file, with the line that it replaces."""
    headers = sorted((number for number, _ in file.headers), reverse=True)  # those still to come
    latest: dict[tuple[str, str, int], tuple[ConfigLine, int]] = {}  # with the line's branch
    branch = 0  # the line that has opened the current branch of a block, or 0 outside a block
    repeated = []
    for line in file.lines:
        while headers and headers[-1] <= line.number:
            headers.pop()
        if not line.section.startswith(DAEMON_PREFIX):
            continue
        if is_block_line(line.key):
            branch = 0 if find_reader_option(line.key) in END_MARKERS else line.number
            continue
        key = keys.find_key(line.key)
        if key is None or key.field not in FIELDS:
            continue
        name = line.section.removeprefix(DAEMON_PREFIX).strip()
        part = 0 if key.field == "command" else len(headers)
        earlier, earlier_branch = latest.get((name, key.field, part), (None, 0))
        # An equal probe loses nothing, whereas an equal command may have had other variables.
        is_lost = earlier is not None and (key.field == "command" or line.value != earlier.value)
        if earlier is not None and is_lost and branch in (0, earlier_branch):
            repeated.append((line, earlier))
        latest[name, key.field, part] = line, branch
    return [pair for pair in repeated if not _is_exact_copy(file, *pair)]


def _is_exact_copy(file: ParsedFile, line: ConfigLine, earlier: ConfigLine) -> bool:
    """Return whether a line's section only repeats that of an earlier line, and loses nothing."""

    def find_start(each: ConfigLine) -> int:
        return max((number for number, _ in file.headers if number <= each.number), default=0)

    def list_settings(member: ConfigLine) -> list[tuple[str, str]]:
        start = find_start(member)
        namesakes = (each for each in file.lines if each.section == member.section)
        return [(each.key, each.value) for each in namesakes if find_start(each) == start]

    is_reopened = find_start(line) != find_start(earlier)
    return is_reopened and list_settings(line) == list_settings(earlier)


def describe(line: ConfigLine, earlier: ConfigLine) -> tuple[str, str]:
    """Return the reason and the advice for a result of `find_repeated`."""
    if line.key in keys.NAMES["command"].names:
        reason = f"replaces the command of line {earlier.number}"
        return reason, "to run both commands, use two sections with different names"
    reason = f"replaces the {line.key} probe of line {earlier.number}"
    return reason, "only the last probe runs; to test both, write exec:COMMAND && COMMAND"
