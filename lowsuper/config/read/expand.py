"""Expand `$(ENV)`, `@(file)` and `%(placeholder)` references in option values.

As in uWSGI, expansion is recursive, except that text inserted by `@(...)` is not searched for
further file references.
"""

from __future__ import annotations

from lowsuper.config.read.requests import UNKNOWN, FileText, ReadFile, RequestFailure, RunCommand
from lowsuper.core.base.units import nearest_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from typing import TypeAlias

    from lowsuper.config.read.requests import RequestGenerator

    LookUp: TypeAlias = Callable[[str], str | None]

EXEC_ADVICE = "use --exec"
"""The advice that marks a warning about a value from a command that was not run."""

_MAX_EXPANSIONS = 1_000
MAX_VALUE_LENGTH = 1 << 17
"""Maximum length of an expanded value: the per-argument limit of execve(2)."""
_SCHEMES = ("http", "https", "fd", "data", "sym", "section", "call", "emperor", "symzero")


class ExpandError(ValueError):
    """A reference in an option value cannot be expanded."""

    def __init__(self, reason: str, advice: str = "") -> None:
        super().__init__(reason)
        self.reason, self.advice = reason, advice


def find_references(value: str, symbol: str, start: int = 0) -> list[tuple[int, int]]:
    """Return the start and end offsets of each outermost `symbol(...)`, from `start` on."""
    opened: list[int] = []
    closed: dict[int, int] = {}
    for offset in range(start, len(value)):
        if value[offset] == "(":
            opened.append(offset)
        elif value[offset] == ")" and opened:
            closed[opened.pop()] = offset + 1
    found: list[tuple[int, int]] = []
    begin = value.find(symbol + "(", start)
    while begin >= 0:
        end = closed.get(begin + 1, 0)
        if end > begin + 3:
            found.append((begin, end))
        begin = value.find(symbol + "(", max(end, begin + 2))
    return found


def replace_references(value: str, symbol: str, look_up: LookUp) -> str:
    """Replace each `symbol(name)` with `look_up(name)`, unless that returns None.

    Raises:
        ExpandError: A reference is circular, or a size limit is exceeded.
    """
    start = 0
    # Active expansions: the name, and the length of the text after its replacement.
    active: list[tuple[str, int]] = []
    for _ in range(_MAX_EXPANSIONS):
        for begin, end in find_references(value, symbol, start):
            name = value[begin + 2 : end - 1]
            replacement = look_up(name)
            if replacement is not None:
                active = [each for each in active if begin < len(value) - each[1]]
                if any(name == outer for outer, _ in active):
                    raise ExpandError(f"{symbol}({name}) refers to itself")
                active.append((name, len(value) - end))
                value = value[:begin] + replacement + value[end:]
                start = max(0, begin - 1)
                break
        else:
            return value
        require_length(value)
    raise ExpandError(f"too many references (limit: {_MAX_EXPANSIONS})")


def require_length(value: str) -> None:
    """Raise ExpandError if a value is too long to be a program argument."""
    if len(value) > MAX_VALUE_LENGTH:
        raise ExpandError(f"value exceeds {MAX_VALUE_LENGTH >> 10} KiB after expansion")


def split_scheme(path: str) -> tuple[str, str]:
    """Split `scheme://rest` into its parts; the scheme is "" for a plain path."""
    scheme, separator, rest = path.partition("://")
    if separator and (scheme == "exec" or scheme in _SCHEMES):
        return scheme, rest
    return "", path


def read_source(path: str) -> RequestGenerator[FileText | RequestFailure]:
    """Request the contents of a path, `-` or `exec://command`; reject other URL schemes."""
    scheme, rest = split_scheme(path)
    if scheme and scheme != "exec":
        return RequestFailure(
            f"unsupported scheme {scheme}://",
            "use a file, or exec:// with a command that fetches it",
        )
    response = yield (RunCommand(rest) if scheme else ReadFile(path))
    assert isinstance(response, FileText | RequestFailure)
    return response


def replace_files(value: str) -> RequestGenerator[str]:
    """Expand each `@(file)` and `@(exec://command)` in a value.

    Raises:
        ExpandError: A source cannot be read, or the result is too long.
    """
    parts: list[str] = []
    start = 0
    for begin, end in find_references(value, "@"):
        name = value[begin + 2 : end - 1]
        response = yield from read_source(name)
        if isinstance(response, RequestFailure):
            raise ExpandError(f"@({name}): {response.reason}", response.advice)
        text = response.text
        parts += [value[start:begin], text[:-1] if text[-1:] in ("\n", "\r") else text]
        start = end
    result = "".join([*parts, value[start:]])
    if parts:
        require_length(result)
    return result


def _to_number(text: str) -> int:
    """Parse the leading integer of a string, like strtoll(3)."""
    stripped = text.lstrip()
    sign = stripped[:1] if stripped[:1] in ("-", "+") else ""
    digits = ""
    for char in stripped[len(sign) :]:
        if not (char.isascii() and char.isdigit()):
            break
        digits += char
    return int(sign + digits) if digits else 0


def _apply_operator(operator: str, left: str, right: str) -> str:
    if not operator:
        return left + right
    left_number, right_number = _to_number(left), _to_number(right)
    if operator == "+":
        return str(left_number + right_number)
    if operator == "-":
        return str(left_number - right_number)
    if operator == "*":
        return str(left_number * right_number)
    if not right_number:
        return "0"
    quotient = abs(left_number) // abs(right_number)  # C rounds towards zero
    return str(quotient if (left_number < 0) == (right_number < 0) else -quotient)


def compute_placeholder(name: str, look_up: LookUp) -> str | None:
    """Evaluate the expression inside `%(...)`; return None for an undefined placeholder.

    The expression is a single name, or space-separated names, numbers and operators (`+ - * / ++
    --`) evaluated left to right. Adjacent operands are concatenated.
    """
    if " " not in name:
        return look_up(name)
    value: str | None = None
    operator = ""
    for word in name.split(" "):
        if word in ("+", "-", "*", "/"):
            operator = word
        elif word in ("++", "--"):
            if value is not None:
                value = str(_to_number(value) + (1 if word == "++" else -1))
            operator = ""
        elif word:
            is_number = word.isascii() and word.isdigit()
            operand = word if is_number else look_up(word) or ""
            value = _apply_operator(operator, value or "", operand)
            operator = ""
    return value


def advise_on_path(path: str, base: str) -> str:
    """Return a hint for an unreadable `path` that is referenced in the file `base`."""
    if "$(" in path or "%(" in path or "@(" in path:
        return "this option is processed before $(...), @(...) and %(...) are expanded, as in uWSGI"
    if path.startswith(("/", "-")) or base in ("command line", "environment"):
        return ""
    return "paths are relative to the working directory; use %d for the directory of this file"


def has_unknown(value: str) -> bool:
    """Return whether a value depends on the output of a command that was not run."""
    return UNKNOWN in value


def suggest(name: str, candidates: Collection[str], cutoff: float = 0.6) -> str:
    """Return a hint such as "did you mean NAME?" for an unknown name, or "".

    Key names of other supervisors are recognized. `cutoff` is the minimum similarity from 0 to 1; a
    value of 1 skips the slow fuzzy search.
    """
    from lowsuper.config.advice.hints import find_advice  # lazy for fast startup

    advice = find_advice(name, candidates)
    suggestion = "" if advice or cutoff == 1 else nearest_name(name, candidates, cutoff)
    return f"did you mean {suggestion}?" if suggestion else advice
