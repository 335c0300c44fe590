"""Report the lines of edition 2 whose meaning the order of reading distorts.

Blocks are opened before values are expanded, `inherit` files are not expanded, and a repeated
section is read at its first header. Another order would silently change the daemons of existing
files, so a line is an error if the order makes a difference to it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence

from lowsuper.config.daemon import keys
from lowsuper.config.edition.reader import EditionReader
from lowsuper.config.instance import options
from lowsuper.config.read import blocks
from lowsuper.config.read.ini import OF_OPTION
from lowsuper.config.read.requests import restore_literal
lazy from lowsuper.config.daemon.keys import KeyDefinition
lazy from lowsuper.config.read.expand import LookUp
lazy from lowsuper.config.read.ini import ParsedFile
lazy from lowsuper.config.read.option import Option
lazy from lowsuper.config.read.report import ReadReport
lazy from lowsuper.config.read.requests import RequestGenerator

type Substitute = Callable[[Option], str]  # expands variables and declared placeholders
type Opened = tuple[Option, blocks.ControlBlock]  # a block and its first line

_OTHER_REFERENCES = ("@(", "%(replica)", "%(start-dir)", "%(port:", "%(free-port:")
"""What only the full expansion resolves, apart from `%(daemon)`."""
_TEST_VARIABLE = (
    "compare literal values: test a variable with if-env, or copy it first with the three lines "
    "if-env = VARIABLE, set-ph = NAME=%(_) and endif =, followed by set-ph = NAME=DEFAULT"
)


def check_blocks(
    opened: Sequence[Opened],
    expanded: Sequence[Option],
    substitute: Substitute,
    find_variable: LookUp,
    report: ReadReport,
) -> RequestGenerator[None]:
    """Report the blocks that would be read differently if values were expanded first."""
    values = {options.normalize(x.name): x.value for x in reversed(expanded) if not x.daemon}

    def find_option(name: str) -> str | None:
        return values.get(options.normalize(name))

    for opener, block in opened:
        if block.is_loop:
            _check_words(opener, block, substitute, report)
            continue
        intended = opener.replace(value=substitute(opener))
        is_different = yield from _is_different(intended, block, find_variable, find_option)
        if is_different:
            reason = "values are compared before substitution, which changes the result"
            report.spare_boot(opener, reason, _TEST_VARIABLE)
        elif "@(" in opener.value:  # the file is not read, so the result may be right
            report.warn(opener.origin, "@(...) is compared as text", "compare literal values")


def _check_words(
    opener: Option, block: blocks.ControlBlock, substitute: Substitute, report: ReadReport
) -> None:
    words = [substitute(opener.replace(value=item or "")) for item in block.items]
    if words == substitute(opener).split() and "@(" not in opener.value:
        return
    reason = "the list is split before substitution, and only at spaces"
    advice = "write the words here with spaces between them, or use for-readline"
    if len(words) == 1 and "@(" not in opener.value:
        report.spare_boot(opener, reason, advice)
    else:  # each reference may be meant as one item, and a file may hold only one
        report.warn(opener.origin, reason, advice)


def _is_different(
    opener: Option, block: blocks.ControlBlock, find_variable: LookUp, find_option: LookUp
) -> RequestGenerator[bool]:
    """Evaluate a condition again, and return whether it selects the other branch."""

    def unmark(find: LookUp) -> LookUp:
        return lambda name: (value := find(name)) and restore_literal(value)

    keyword = options.find_reader_option(opener.name)
    opener = opener.replace(value=restore_literal(opener.value))
    again = yield from blocks.open_block(
        keyword, opener, unmark(find_variable), unmark(find_option)
    )
    return isinstance(again, blocks.ControlBlock) and bool(again.items) != bool(block.items)


def check_inherited(lines: Sequence[Option], substitute: Substitute, report: ReadReport) -> None:
    """Report the references that stay text only because `inherit` has read their line."""
    for line in lines:
        if line.placeholder or blocks.is_block_line(line.name):
            continue
        if not line.daemon and options.find_reader_option(line.name):
            continue
        has_name = bool(line.daemon) and "%(daemon)" in EditionReader.keep_formats(line).value
        has_other = any(each in line.value for each in _OTHER_REFERENCES)
        if has_name or has_other or substitute(line) != line.value:
            is_daemon = not line.daemon and options.is_daemon(line.name)
            culprit = line.replace(daemon=OF_OPTION) if is_daemon else line
            reason = "nothing is substituted in a file that inherit reads"
            advice = "replace inherit with ini, in a [lowsuper] section at the end of its file"
            report.spare_boot(culprit, reason, advice)


class RepeatedSections:
    """Checks the lines that follow the repeated headers of a file, while the file is read."""

    def __init__(
        self, path: str, parsed: ParsedFile, blocks_by_place: Mapping[tuple[str, int], Opened]
    ) -> None:
        self._path = path
        self._headers = sorted(number for number, _ in parsed.headers)
        self._blocks_by_place = blocks_by_place
        self._by_header: dict[int, list[Option]] = {}  # the lines of this file
        self._latest: dict[tuple[str, KeyDefinition | None], Option] = {}  # by daemon and key

    def add(self, lines: Sequence[Option]) -> None:
        """Record the options that have been read since the last call."""
        for line in filter(lambda each: each.daemon, lines):
            self._latest[line.daemon, keys.find_key(line.name)] = line
            if line.base and line.origin.file == self._path:
                header = self._headers[bisect_right(self._headers, line.origin.line) - 1]
                self._by_header.setdefault(header, []).append(line)

    def check(
        self, header: int, look_ups: tuple[LookUp, LookUp], report: ReadReport
    ) -> RequestGenerator[None]:
        """Report the lines below a header that depend on what has been read since the first one.

        Args:
            header: The line number of the repeated header.
            look_ups: The functions that find a variable and an option.
            report: Receives the errors.
        """
        for line in self._by_header.pop(header, ()):
            self._check_overridden(line, report)
            if line.origin.place not in self._blocks_by_place:
                continue
            opener, block = self._blocks_by_place[line.origin.place]
            if not block.is_loop and (yield from _is_different(opener, block, *look_ups)):
                reason = "a section is read at its first header, where this test has another result"
                report.spare_boot(opener, reason, "move what it tests above that header")

    def _check_overridden(self, line: Option, report: ReadReport) -> None:
        key = keys.find_key(line.name)
        winner = self._latest[line.daemon, key]
        if key is None or key.adds or winner.origin.file == self._path:
            return
        if winner.value != line.value:
            reason = "overrides this, as a section is read at its first header"
            report.spare_boot(line, f"{winner.origin.file} {reason}", "remove one of the two lines")
