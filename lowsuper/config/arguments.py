"""Parse options from the command line and the environment, using uWSGI's syntax.

Accepted forms are `--key value`, `--key=value`, `--flag` and short options such as `-M` and `-d
FILE`. The remaining arguments are configuration files, which are read after all options.
"""

from __future__ import annotations

from lowsuper.config import options
from lowsuper.config.expand import suggest
from lowsuper.config.option import Option
from lowsuper.core.errors import ConfigError
from lowsuper.core.values import Origin, Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

COMMAND_LINE = "command line"
ENVIRONMENT = "environment"

_MOST_MEANT = 6
"""Maximum number of candidates listed for an ambiguous option prefix."""
_PREFIXES = ("UWSGI_", "LOWSUPER_")
_INTERNAL = frozenset(
    (
        "UWSGI_RELOADS",
        "UWSGI_VASSALS_DIR",
        "UWSGI_EMPEROR_FD",
        "UWSGI_BROODLORD_NUM",
        "UWSGI_EMPEROR_FD_CONFIG",
        "UWSGI_EMPEROR_PROXY",
        "UWSGI_JAIL_PID",
        "UWSGI_ORIGINAL_PROC_NAME",
        "LOWSUPER_SOCKET",
    )
)


_COMMANDS = {
    "reload": "lowsuper reload",
    "stop": "lowsuper shutdown",
    **dict.fromkeys(("pause", "suspend", "resume"), "lowsuper stop and lowsuper start"),
}
"""The lowsuper equivalents of the `uwsgi --NAME PIDFILE` control commands."""


class _Words:
    """Splits command-line arguments into options and configuration files."""

    def __init__(self, words: Sequence[str]) -> None:
        self._words = list(words)
        self._at = 0
        self._declared: dict[str, bool] = {}
        self.options: list[Option] = []
        self.files: list[str] = []
        self.problems: list[Problem] = []

    def parse(self) -> None:
        """Parse all arguments into `options`, `files` and `problems`."""
        while self._at < len(self._words):
            word = self._words[self._at]
            self._at += 1
            if word == "--":
                self.files.extend(self._words[self._at :])
                return
            if word.startswith("--"):
                self._take_long(word)
            elif word.startswith("-") and word != "-":
                self._take_letters(word)
            else:
                self.files.append(word)

    def _take_long(self, word: str) -> None:
        name, equals, value = word[2:].partition("=")
        known = name in self._declared or options.is_option(name)
        if not known and (full := self._complete(name, word)):
            name, known = full, True
        if name in _COMMANDS:
            reason = "unsupported uWSGI control command"
            self._fault(word, reason, f"use {_COMMANDS[name]}")
        elif not known:
            found = options.find_by_start(name) if name else []
            advice = (
                f"possible matches: {', '.join(found)}" if 1 < len(found) <= _MOST_MEANT else ""
            )
            advice = advice or suggest(name, options.list_names(), 0.7)
            if not advice:
                advice = f"to define a placeholder, use --set-ph {name}=VALUE"
            self._fault(word, "unknown option", advice)
        elif equals:
            self._put(name, value)
        elif self._declared.get(name, options.takes_argument(name)):
            self._put_next(name, word)
        else:
            self._put(name, "")

    def _complete(self, start: str, word: str) -> str:
        """Expand an unambiguous option prefix like getopt_long(3), or return ""."""
        found = options.find_by_start(start) if start else []
        rows = {id(row) for name in found if (row := options.find_row(name)) is not None}
        if len(found) == 1 or (len(rows) == 1 and all(map(options.find_row, found))):
            return found[0]
        return ""

    def _take_letters(self, word: str) -> None:
        for place, letter in enumerate(word[1:], 2):
            name = options.find_short(letter)
            if not name:
                self._fault(word, f"unknown option -{letter}")
                return
            if word[place:] and options.may_take_argument(name):
                self._put(name, word[place:])
                return
            if not options.takes_argument(name):
                self._put(name, "")
            elif word[place:]:
                self._put(name, word[place:])
                return
            else:
                self._put_next(name, word)

    def _put_next(self, name: str, word: str) -> None:
        if self._at >= len(self._words):
            self._fault(word, "missing value")
            return
        self._put(name, self._words[self._at])
        self._at += 1

    def _put(self, name: str, value: str) -> None:
        if name in ("declare-option", "declare-option2"):
            declared, _, template = value.partition("=")
            self._declared[declared] = any(f"${digit}" in template for digit in (1, 2, 3))
        self.options.append(Option(name, value, Origin(COMMAND_LINE, 0, "--" + name, value)))

    def _fault(self, word: str, reason: str, advice: str = "") -> None:
        name, _, value = word.partition("=")
        self.problems.append(Problem(Origin(COMMAND_LINE, 0, name, value), reason, advice=advice))


def parse_arguments(words: Sequence[str]) -> tuple[Option, ...]:
    """Parse a command line into options; each file argument becomes an `ini` option.

    The arguments exclude the program name and any options handled by the subcommand.

    Raises:
        ConfigError: An option is unknown or its value is missing.
    """
    parser = _Words(words)
    parser.parse()
    if parser.problems:
        raise ConfigError(parser.problems)
    files = [Option("ini", name, Origin(COMMAND_LINE, 0, "", name)) for name in parser.files]
    return (*parser.options, *files)


def parse_environment(environ: Mapping[str, str]) -> tuple[Option, ...]:
    """Return the options set by `UWSGI_*` and `LOWSUPER_*` environment variables.

    `UWSGI_TOUCH_RELOAD=/x` means `touch-reload = /x`. Unknown names become placeholders.
    """
    found: list[Option] = []
    for variable, value in environ.items():
        if variable.startswith(_PREFIXES) and variable not in _INTERNAL:
            name = variable.partition("_")[2].lower().replace("_", "-")
            origin = Origin(ENVIRONMENT, 0, variable, value)
            is_option = options.is_reserved(name)
            found.append(Option(name, value, origin, placeholder=not is_option))
    return tuple(found)
