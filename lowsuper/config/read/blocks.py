"""Loop and conditional blocks, such as `for` ... `endfor` and `if-env` ... `endif`.

As in uWSGI, a loop repeats each line individually and blocks do not nest. Unlike in uWSGI, a
condition is evaluated only once, at the opening line.

An unreadable file of `for-readline` is an error, except in edition 1. Without a match, an existing
path such as `site [old]/a.ini` stands for itself in `for-glob`.

The path of a loop or conditional can use earlier placeholders and `$(NAME)`. Substitution must not
change the result of `if-env` or `if-opt`.

`if-reload` also holds for `diff`. The master keeps its privileges, control socket, log and
pidfiles.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import lru_cache
lazy import re

from lowsuper.config.instance.options import find_reader_option, is_extension
from lowsuper.config.read.expand import read_source
from lowsuper.config.read.ini import is_daemon_or_machine
from lowsuper.config.read.requests import CheckPath, GetHostInfo, ListGlob, RequestFailure
from lowsuper.core.base.record import Record
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.config.read.ini import ConfigLine, ParsedFile
lazy from lowsuper.config.read.option import Option
lazy from lowsuper.config.read.requests import RequestGenerator
lazy from lowsuper.core.spec.values import ConfigOrigin

type OpenBlock = tuple[ControlBlock, ConfigOrigin]  # with the location of its first line

LOOP_OPENERS = frozenset(("for", "for-glob", "for-times", "for-readline"))
END_MARKERS = frozenset(("end", "endfor", "end-for", "endif", "end-if"))

_ALIASES = {
    "ifenv": "if-env",
    "ifexists": "if-exists",
    "ifplugin": "if-plugin",
    "ifdir": "if-dir",
    "if-directory": "if-dir",
}
_PATH_KINDS = ("exists", "file", "dir")
_MAX_ITEMS = 100_000
_OPTIONAL = (
    "move the section to a file and include that in the block, or put the block inside the "
    "section, as in the three lines if-not-env = NAME, start = manual and endif ="
)


# A test of a path stays true if a running master has lost the permission to repeat it. A loop whose
# body is `env = %(_)` skips empty lines and comments.
class ControlBlock(Record):
    """An evaluated loop or conditional block.

    Each line is repeated once per item, with the item substituted for `%(_)`. An item of None
    leaves `%(_)` unchanged.
    """

    items: tuple[str | None, ...]
    is_loop: bool
    absent: str = ""  # the file for lack of which the block is skipped
    is_read_at_start: bool | None = None  # only for `if-reload` and `if-not-reload`
    is_private: bool = False  # the items are the lines of a private file


class BlockState:
    """Tracks the open block while lines are read, and reports misplaced markers."""

    def __init__(self, problems: list[ConfigProblem]) -> None:
        self._problems = problems
        self._open: OpenBlock | None = None
        self._nested: ConfigOrigin | None = None  # the last nested block reported
        self._skips_end = False  # the next end marker belongs to a rejected block
        self.stray: list[Option] = []  # see `set_aside`

    def open(self, block: ControlBlock, opener: Option) -> None:
        """Start a block."""
        self._open = block, opener.origin

    def reject_nested(self, opener: Option) -> None:
        """Report a block inside another, only once inside a loop."""
        if self._nested != opener.origin:
            self._problems.append(
                ConfigProblem(opener.origin, "blocks cannot be nested, as in uWSGI")
            )
        self._nested = opener.origin
        self._skips_end = True

    def set_aside(self, keyword: str, option: Option) -> bool:
        """Return whether a line is no marker: as in uWSGI, `end = 10` can define a placeholder."""
        is_outside = self._open is None and not self._skips_end and not option.daemon
        if is_outside and option.value and is_extension(keyword):
            self.stray.append(option)
            return True
        return False

    def enter_line(self, keyword: str, option: Option) -> ControlBlock | None:
        """Execute a line if it is `else` or an end marker; otherwise return the block around it."""
        if keyword in END_MARKERS:
            if self._open is None and not self._skips_end:
                self._problems.append(ConfigProblem(option.origin, "no open block to close"))
            elif self._open is None:
                self._skips_end = False
            self._open = None
        elif keyword == "else":
            if self._open is None or self._open[0].is_loop:
                self._problems.append(ConfigProblem(option.origin, "no matching if block"))
            else:
                block, origin = self._open
                self._open = _invert(block), origin
        elif self._open is not None:
            return self._open[0]
        return None

    def refuse_section(self) -> None:
        """Turn the warning about a section in the open block into an error, if that matters.

        A section is always read once, which is wrong in a loop or in a branch that is not taken.
        """
        if self._open is None or len(self._open[0].items) == 1:
            return
        for index, problem in enumerate(self._problems):
            if (problem.origin, problem.advice) == (self._open[1], _OPTIONAL):
                self._problems[index] = problem.replace(is_error=True)

    def suspend(self) -> OpenBlock | None:
        """Leave the open block for a file or section, and return it for `close`."""
        outer = self._open
        self._open = None
        return outer

    def close(self, reason: str, advice: str = "", outer: OpenBlock | None = None) -> None:
        """Report a block that is still open as an error, and resume the `outer` one."""
        if self._open is not None:
            self._problems.append(ConfigProblem(self._open[1], reason, advice=advice))
        self._open = outer


def _invert(block: ControlBlock) -> ControlBlock:
    """Return the `else` branch of a conditional block."""
    at_start = None if block.is_read_at_start is None else not block.is_read_at_start
    return ControlBlock(() if block.items else (None,), is_loop=False, is_read_at_start=at_start)


def is_opener(name: str) -> bool:
    """Return whether a normalized directive name opens a block."""
    return name in LOOP_OPENERS or name.startswith("if")


@lru_cache  # every line of a daemon section is tested several times
def is_block_line(name: str) -> bool:
    """Return whether a name is a block directive; these are also valid in daemon sections."""
    name = find_reader_option(name)
    return bool(name) and (is_opener(name) or name in END_MARKERS or name == "else")


def takes_path(name: str, value: str) -> bool:
    """Return whether the value of a normalized opening directive is a path or a pattern."""
    if name == "for-readline":
        return not value.startswith("exec://")
    word = _ALIASES.get(name, name).removeprefix("if-").removeprefix("not-")
    return word in _PATH_KINDS or name == "for-glob"


def close_before_sections(
    path: str, parsed: ParsedFile, wanted: Collection[str], problems: list[ConfigProblem]
) -> ParsedFile:
    """Report each block around a section, and end it early to avoid further errors."""
    lines = list(parsed.lines)
    openers: list[tuple[ConfigLine, int]] = []  # each with the length of `sections` at its line
    sections = [""]  # so far, in order; "" stands for those with options
    for index, line in enumerate(parsed.lines):
        section = line.section if is_daemon_or_machine(line.section) else ""
        if not section and line.section not in wanted:
            continue
        if section != sections[-1]:
            sections.append(section)
        keyword = find_reader_option(line.key) if is_block_line(line.key) else ""
        if is_opener(keyword):
            openers.append((line, len(sections)))
        elif keyword and openers:
            opener, count = openers[-1] if keyword == "else" else openers.pop()
            # A block may end in a later part of its own section, but see `refuse_section`.
            is_error = section != sections[count - 1]
            if count < len(sections) and is_error:
                lines[index] = line.replace(section=opener.section)
            if count < len(sections) and keyword != "else":
                reason = f"a block cannot contain the section [{sections[count] or line.section}]"
                problems.append(ConfigProblem(opener.locate(path), reason, "", _OPTIONAL, is_error))
    return parsed.replace(lines=tuple(lines))


def open_block(
    name: str,
    option: Option,
    find_variable: Callable[[str], str | None],
    find_option: Callable[[str], str | None],
) -> RequestGenerator[ControlBlock | RequestFailure]:
    """Evaluate the opening line of a loop or conditional block.

    `name` must be normalized. `find_option` returns the first value of an option read so far, or
    None.
    """
    value = option.value
    if name == "for-glob":
        return (yield from _open_glob(value, option.base))
    if name in LOOP_OPENERS:
        return (yield from _open_loop(name, value))
    word = _ALIASES.get(name, name).removeprefix("if-")
    positive = word.removeprefix("not-")
    wanted = positive == word
    if positive in ("env", "opt"):
        return _compare(value, find_variable if positive == "env" else find_option, wanted=wanted)
    response = yield from _evaluate(positive, value)
    if isinstance(response, RequestFailure):
        return response
    if wanted and not response and positive in ("exists", "file"):
        return ControlBlock((), is_loop=False, absent=value)
    item, at_start = (None, not wanted) if positive == "reload" else (value, None)
    items = (item,) if response is wanted else ()
    return ControlBlock(items, is_loop=False, is_read_at_start=at_start)


def _open_loop(name: str, value: str) -> RequestGenerator[ControlBlock | RequestFailure]:
    if name == "for":
        return ControlBlock(tuple(item for item in value.split(" ") if item), is_loop=True)
    if name == "for-times":
        count = int(value) if value.isascii() and value.isdigit() and len(value) < 9 else -1
        if not 0 <= count <= _MAX_ITEMS:
            return RequestFailure(f"must be an integer between 0 and {_MAX_ITEMS}")
        return ControlBlock(tuple(str(number) for number in range(1, count + 1)), is_loop=True)
    response = yield from read_source(value)
    if isinstance(response, RequestFailure):
        return response
    lines = response.text.split("\n")
    if lines[-1] == "":
        lines.pop()
    items = tuple(line.rstrip("\r") for line in lines)
    return ControlBlock(items, is_loop=True, is_private=response.is_private)


def _open_glob(pattern: str, base: str) -> RequestGenerator[ControlBlock | RequestFailure]:
    # The name of the directory that %(here) has inserted is no pattern.
    prefix = f"{base}/" if "[" in base and pattern.startswith(f"{base}/") else ""
    paths = yield ListGlob(pattern.removeprefix(prefix), may_be_empty=bool(base))
    if isinstance(paths, RequestFailure):
        return paths
    assert isinstance(paths, tuple)
    return ControlBlock(tuple(f"{prefix}{path}" for path in paths), is_loop=True)


def _compare(value: str, look_up: Callable[[str], str | None], *, wanted: bool) -> ControlBlock:
    """Evaluate an `if-env` or `if-opt` condition: `NAME` or `NAME=value`."""
    name, equals, expected = value.partition("=")
    found = look_up(name)
    holds = found is not None and (not equals or found == expected)
    return ControlBlock((found,) if holds is wanted else (), is_loop=False)


def _evaluate(kind: str, value: str) -> RequestGenerator[bool | RequestFailure]:
    """Evaluate a path, reload, user, plugin or hostname condition."""
    if kind in _PATH_KINDS:
        response = yield CheckPath(value, kind)
        assert isinstance(response, bool)
        return response
    if kind == "reload":
        return (yield GetHostInfo("reload")) == "1"
    if kind == "uid":
        return value == (yield GetHostInfo("uid" if value.isdecimal() else "user"))
    if kind == "plugin":
        return False  # lowsuper has no plugins
    hostname = yield GetHostInfo("hostname")
    assert isinstance(hostname, str)
    return hostname == value if kind == "hostname" else _matches(value, hostname)


def _matches(pattern: str, text: str) -> bool | RequestFailure:
    try:
        return re.search(pattern, text) is not None
    except re.error as error:
        return RequestFailure(f"invalid regular expression: {error}")
