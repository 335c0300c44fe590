"""Loop and conditional blocks, such as `for` ... `endfor` and `if-env` ... `endif`.

As in uWSGI, a loop repeats each line individually and blocks do not nest. Unlike in uWSGI, a
condition is evaluated only once, at the opening line.
"""

from __future__ import annotations

from lowsuper.config.expand import read_source
from lowsuper.config.options import find_reader_option
from lowsuper.config.requests import AskFact, Failure, JudgePath, ListGlob
from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from lowsuper.config.requests import Asking

OPENERS_FOR = frozenset(("for", "for-glob", "for-times", "for-readline"))
ENDS = frozenset(("end", "endfor", "end-for", "endif", "end-if"))

_ALIASES = {
    "ifenv": "if-env",
    "ifexists": "if-exists",
    "ifplugin": "if-plugin",
    "ifdir": "if-dir",
    "if-directory": "if-dir",
}
_PATH_KINDS = {"exists": "exists", "file": "file", "dir": "dir"}
_MOST_ITEMS = 100_000


class Block(Record):
    """An evaluated loop or conditional block.

    Each line is repeated once per item, with the item substituted for `%(_)`. An item of None
    leaves `%(_)` unchanged.
    """

    items: tuple[str | None, ...]
    is_loop: bool


def is_opener(name: str) -> bool:
    """Return whether a normalized directive name opens a block."""
    return name in OPENERS_FOR or name.startswith("if")


def is_block_line(name: str) -> bool:
    """Return whether a name is a block directive; these are also valid in daemon sections."""
    name = find_reader_option(name)
    return bool(name) and (is_opener(name) or name in ENDS or name == "else")


def switch_to_else(block: Block) -> Block:
    """Return the `else` branch of a conditional block."""
    return Block(() if block.items else (None,), is_loop=False)


def open_block(
    name: str, value: str, environ: Mapping[str, str], find_option: Callable[[str], str | None]
) -> Asking[Block | Failure]:
    """Evaluate the opening line of a loop or conditional block.

    `name` must be normalized. `find_option` returns the first value of an option read so far, or
    None.
    """
    if name in OPENERS_FOR:
        return (yield from _open_loop(name, value))
    word = _ALIASES.get(name, name).removeprefix("if-")
    positive = word.removeprefix("not-")
    wanted = positive == word
    if positive in ("env", "opt"):
        return _compare(value, environ.get if positive == "env" else find_option, wanted=wanted)
    answer = yield from _judge(positive, value)
    if isinstance(answer, Failure):
        return answer
    item = None if positive == "reload" else value
    return Block((item,) if answer is wanted else (), is_loop=False)


def _open_loop(name: str, value: str) -> Asking[Block | Failure]:
    if name == "for":
        return Block(tuple(item for item in value.split(" ") if item), is_loop=True)
    if name == "for-times":
        count = int(value) if value.isascii() and value.isdigit() and len(value) < 9 else -1
        if not 0 <= count <= _MOST_ITEMS:
            return Failure(f"must be an integer between 0 and {_MOST_ITEMS}")
        return Block(tuple(str(number) for number in range(1, count + 1)), is_loop=True)
    if name == "for-glob":
        paths = yield ListGlob(value)
        assert isinstance(paths, tuple)
        return Block(tuple(str(path) for path in paths), is_loop=True)
    answer = yield from read_source(value)
    if isinstance(answer, Failure):
        return answer
    lines = answer.text.split("\n")
    if lines[-1] == "":
        lines.pop()
    return Block(tuple(line.rstrip("\r") for line in lines), is_loop=True)


def _compare(value: str, look_up: Callable[[str], str | None], *, wanted: bool) -> Block:
    """Evaluate an `if-env` or `if-opt` condition: `NAME` or `NAME=value`."""
    name, equals, expected = value.partition("=")
    found = look_up(name)
    holds = found is not None and (not equals or found == expected)
    return Block((found,) if holds is wanted else (), is_loop=False)


def _judge(kind: str, value: str) -> Asking[bool | Failure]:
    """Evaluate a path, reload, plugin or hostname condition."""
    if kind in _PATH_KINDS:
        answer = yield JudgePath(value, _PATH_KINDS[kind])
        assert isinstance(answer, bool)
        return answer
    if kind == "reload":
        return (yield AskFact("reload")) == "1"
    if kind == "plugin":
        return False  # lowsuper has no plugins
    hostname = yield AskFact("hostname")
    assert isinstance(hostname, str)
    return hostname == value if kind == "hostname" else _matches(value, hostname)


def _matches(pattern: str, text: str) -> bool | Failure:
    import re  # lazy for fast startup

    try:
        return re.search(pattern, text) is not None
    except re.error as error:
        return Failure(f"invalid regular expression: {error}")
