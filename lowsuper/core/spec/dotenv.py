"""The syntax of Compose's .env files."""

from __future__ import annotations

import re
from errno import EINVAL

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.template import expand, list_variables

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from lowsuper.core.spec.values import EnvChange

_MAX_TOTAL_LENGTH = 1 << 21
_DOTENV_ENTRY = re.compile(
    r"""\s+|\#.*|(?:export[ \t]+)?(?P<name>[\w.\[\]-]+)[ \t]*(?:$|[=:][ \t]*
    (?:'(?P<single>(?:\\[\s\S]|[^'\\])*)'|"(?P<double>(?:\\[\s\S]|[^"\\])*)"
    |(?![ \t"'])(?P<plain>.*)))""",
    re.VERBOSE | re.MULTILINE,
)
_DOTENV_ESCAPES = dict(zip('abfnrtv\\"', '\a\b\f\n\r\t\v\\"', strict=True)) | {"$": "$$"}


class DotenvError(KernelError):
    """A line of a .env file is invalid."""

    def __init__(self, path: str, line: int, reason: str) -> None:
        super().__init__("expand_file", EINVAL, f"{path}:{line}", reason)
        self.line = line


def parse_dotenv(
    text: str, path: str, inherited: Mapping[str, str] | None, earlier: Sequence[EnvChange] = ()
) -> dict[str, str]:
    """Parse a .env file as Compose does; in references, `inherited` takes precedence.

    The file's own variables override those of `earlier` files. If `inherited` is None, references
    are only checked for their syntax.

    Raises:
        DotenvError: It has the line number but never the line's contents.
    """
    text = text.removeprefix("\ufeff").replace("\r\n", "\n")
    values: dict[str, str] = {}
    visible = {each.name: each.value or "" for each in earlier} | dict(inherited or {})
    variables = None if inherited is None else visible
    position = total = 0
    while position < len(text):
        entry = _DOTENV_ENTRY.match(text, position)
        reason = "expected NAME=value" if entry is None or "\0" in entry[0] else ""
        try:
            if entry and (value := _dotenv_value(entry, variables)) is not None:
                values[entry["name"]] = value
                visible[entry["name"]] = (inherited or {}).get(entry["name"], value)
                total += len(value)
        except ValueError as error:
            reason = str(error)
        if entry is None or reason or total > _MAX_TOTAL_LENGTH:
            line = text.count("\n", 0, position) + 1
            reason = reason or f"values exceed {_MAX_TOTAL_LENGTH >> 20} MiB after expansion"
            raise DotenvError(path, line, reason)
        position = entry.end()
    return values


def _dotenv_value(entry: re.Match[str], variables: Mapping[str, str] | None) -> str | None:
    if entry["single"] is not None:
        return entry["single"].replace("\\'", "'")
    if entry["double"] is not None:
        text = re.sub(r"\\(.)", lambda each: _DOTENV_ESCAPES.get(each[1], each[0]), entry["double"])
        return expand(text, variables)
    if entry["plain"] is not None:
        return expand(entry["plain"].partition(" #")[0].rstrip(), variables)
    return variables.get(entry["name"]) if variables and entry["name"] else None


def list_references(text: str) -> tuple[str, ...]:
    """Return the variables that the values of a valid .env file refer to."""
    values = (each["double"] or each["plain"] or "" for each in _DOTENV_ENTRY.finditer(text))
    return tuple(name for value in values for name in list_variables(value.replace("\\$", "")))
