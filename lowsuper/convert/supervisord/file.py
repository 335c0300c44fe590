"""Reads supervisord files with configparser, as supervisord does, keeping each key's location."""

from __future__ import annotations

import configparser
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping

from lowsuper.convert.model import (
    FROM_ENVIRONMENT,
    REFERENCE,
    ConvertError,
    display_text,
    has_variable,
    variable_marker,
)
lazy from lowsuper.convert.model import ConvertedConfig, DaemonSection

_FORMAT = re.compile(r"%(?:%|\(([^()]*)\)([-0+ #]{0,3}\d{0,3}(?:\.\d{1,3})?)([sdiuxXofr]))?")
_MAX_VALUE_LENGTH = 1 << 17
BOOLEANS = {
    **dict.fromkeys(("true", "yes", "on", "1"), "true"),
    **dict.fromkeys(("false", "no", "off", "0"), "false"),
}


class Parser(configparser.RawConfigParser):
    """A parser whose option names include their location."""

    def __init__(self) -> None:
        super().__init__(inline_comment_prefixes=(";", "#"), strict=False)
        self._location = ""
        self._headers: dict[str, str] = {}

    def optionxform(self, optionstr: str) -> str:
        """Append the location that is being read to an option name."""
        return f"{optionstr.lower()}\0{self._location}"

    def add_file(self, text: str, path: str) -> None:
        """Parse a file, or raise ConvertError."""

        def lines() -> Iterator[str]:
            for number, line in enumerate(text.split("\n"), 1):
                self._location = f"{path}:{number}"
                if header := self.SECTCRE.match(line.strip()):
                    self._headers.setdefault(header[1], self._location)
                yield line

        try:
            self.read_file(lines(), path)
        except configparser.Error as error:
            raise ConvertError(str(error).replace("\n", " ")) from None

    def section(self, name: str, config: ConvertedConfig) -> Section:
        """Return a section, which is empty if it does not exist."""
        entries: dict[str, tuple[str, str]] = {}
        for option, value in self.items(name) if self.has_section(name) else ():
            key, _, location = option.partition("\0")
            entries[key] = value, location
        return Section(entries, self._headers.get(name, ""), config)


class Section:
    """Typed access to a section. Reading a key makes it the current input location."""

    def __init__(
        self, entries: dict[str, tuple[str, str]], location: str, config: ConvertedConfig
    ) -> None:
        self.entries = entries  # key -> (unexpanded value, location)
        self.unread = dict.fromkeys(entries)
        self.names: dict[str, str | int] = {}  # for %(name)s
        self.target: ConvertedConfig | DaemonSection = config  # receives the comments
        self._location = location
        self._config = config
        config.location = location

    def raw(self, key: str, default: str = "") -> str:
        """Return an unexpanded value."""
        self.unread.pop(key, None)
        value, self._config.location = self.entries.get(key, (default, self._location))
        return value

    def text(self, key: str, default: str = "", *, is_expanded_twice: bool = False) -> str:
        """Return a value in which environment variables are markers."""
        value = self.raw(key, default)
        self.names["here"] = here = os.path.dirname(self._config.location)
        if f"{here}/".startswith(f"{self._config.directory}/"):
            self.names["here"] = self._config.mark_relative(here)
        text = expand(value, self.names)
        return text.replace("%%", "%") if is_expanded_twice else text

    def number(self, key: str, default: int) -> int:
        """Return an integer."""
        return int(
            self._constant(key, str(default), "NUMBER", re.compile(r"[-+]?\d{1,9}").fullmatch)
        )

    def size(self, key: str, default: str) -> str:
        """Return a size in lowsuper's syntax."""
        text = self._constant(key, default, "SIZE", re.compile(r"\d{1,18} *([kmg]b)?").fullmatch)
        return text.upper().removesuffix("B").replace(" ", "") if text.strip("0 kmgb") else "0"

    def choice(self, key: str, default: str, choices: Mapping[str, str]) -> str:
        """Return the meaning of an enumerated value."""
        return choices[
            self._constant(key, default, "|".join(dict.fromkeys(choices.values())), choices.get)
        ]

    def flag(self, key: str, default: str = "false") -> bool:
        """Return a boolean."""
        return self.choice(key, default, BOOLEANS) == "true"

    def report(self, key: str, reason: str) -> None:
        """Report that a key is not converted exactly."""
        self.target.comment_on(key, self.raw(key), reason)

    def _constant(
        self, key: str, default: str, expected: str, is_valid: Callable[[str], object]
    ) -> str:
        """Return a value that must be known now, expanding variables from the environment."""
        text = self.text(key, default)
        value = resolve(text).strip().lower()
        names = " ".join(f"{match[2]}={expected}" for match in REFERENCE.finditer(text))
        if not is_valid(value):
            advice = f"; run {names} lowsuper convert ..." if names else ""
            raise ConvertError(f"{key} = {display_text(text)}: expected {expected}{advice}")
        if names:
            self.target.comment_on(key, value, FROM_ENVIRONMENT)
        return value


def resolve(text: str) -> str:
    """Replace variable markers with their values in the current environment."""
    return REFERENCE.sub(lambda match: os.environ.get(match[2], display_text(match[0])), text)


def expand(text: str, names: Mapping[str, str | int]) -> str:
    """Expand `%(name)s` expressions; an unknown `ENV_*` name becomes a variable marker."""
    length = 0
    if len(text) > _MAX_VALUE_LENGTH:
        raise ConvertError(f"value exceeds {_MAX_VALUE_LENGTH >> 10} KiB")

    def replace(match: re.Match[str]) -> str:
        nonlocal length
        name, flags, kind = match.groups()
        if match[0] == "%":
            raise ConvertError("invalid use of %; write %% for a percent sign")
        if name is None:
            return "%"
        if name not in names and not re.fullmatch(r"ENV_[A-Za-z_]\w*", name, re.ASCII):
            raise ConvertError(f"unknown supervisord variable %({name}){kind}")
        value = names.get(name, variable_marker("$", name[4:]))
        if has_variable(str(value)) and flags + kind != "s":
            raise ConvertError(f"{match[0]}: cannot format a variable; use %({name})s")
        try:
            result = f"%{flags}{kind}" % value
        except TypeError:
            raise ConvertError(f"%({name}){kind}: the value is not a number") from None
        length += len(result)
        if length > _MAX_VALUE_LENGTH:
            raise ConvertError(f"value exceeds {_MAX_VALUE_LENGTH >> 10} KiB after expansion")
        return result

    return _FORMAT.sub(replace, text)


def parse_environment(text: str) -> dict[str, str]:
    """Parse an `environment` value of the form `KEY="value",KEY2=value`.

    Raises:
        ConvertError: The syntax is invalid.
    """
    lexer = shlex.shlex(text)
    lexer.wordchars += "/.+-():\0$"
    try:
        tokens = list(lexer)
    except ValueError as error:
        raise ConvertError(f"environment: {error}") from None
    variables: dict[str, str] = {}
    for index in range(0, len(tokens), 4):
        name, equals, value = (*tokens[index : index + 3], "", "")[:3]
        if equals != "=" or not value:
            raise ConvertError(f"environment: expected =VALUE after {name}")
        variables[name] = value.strip("'\"")
    return variables
