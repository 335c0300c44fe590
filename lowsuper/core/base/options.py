"""Command-line option parser shared by all subcommands.

argparse and getopt are too slow to import, and cannot leave unknown options untouched for
the configuration parser, which implements uWSGI's syntax.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from lowsuper.core.base.record import Record
lazy from lowsuper.core.base.suggest import nearest_name

type _Parsed = tuple[str, str]  # long option name or OPERAND, and the value

OPERAND = ""
"""The name that the parser yields for an argument that is not an option."""


class OptionSpec(Record):
    """Definition of a command-line option."""

    name: str
    letter: str = ""
    metavar: str = ""  # placeholder for the value in help; empty if the option takes none
    help: str = ""


HELP = OptionSpec("help", "h", "", "show this help and exit")


class OptionError(ValueError):
    """An option is unknown, or its value is missing or unexpected."""


class OptionParser:
    """Splits arguments into (long option name, value) pairs.

    Parsing is lazy: a caller can stop at any point and use `remaining`. If two options share a
    letter, the first one wins.

    Attributes:
        remaining: The arguments that have not been parsed yet.
        flag: The last option as it was typed, such as `-n` or `--lines`.
    """

    def __init__(self, args: Sequence[str], specs: Sequence[OptionSpec]) -> None:
        """Index the options by their long and short forms."""
        self.remaining = list(args)
        self.flag = ""
        self._names = [spec.name for spec in specs]
        self._specs = {f"--{spec.name}": spec for spec in specs}
        self._specs |= {f"-{spec.letter}": spec for spec in reversed(specs) if spec.letter}

    def parse_known(self) -> Iterator[_Parsed]:
        """Yield the known options, and every other argument unchanged as an operand.

        Raises:
            OptionError: A value is missing.
        """
        while self.remaining:
            arg = self.remaining.pop(0)
            flag, equals, value = arg.partition("=")
            if flag in self._specs and (self._specs[flag].metavar or not equals):
                yield self._parse_option(flag, value if equals else None)
            else:
                yield OPERAND, arg

    def parse(self, expand_alias: Callable[[str], str] = str) -> Iterator[_Parsed]:
        """Yield options and operands like getopt_long(3), but without abbreviations.

        Args:
            expand_alias: Rewrites an argument, such as `-HUP` to `--signal=HUP`. It is not
                applied to option values or after `--`.

        Raises:
            OptionError: An option is unknown, or its value is missing or unexpected.
        """
        while self.remaining:
            arg = expand_alias(self.remaining.pop(0))
            if arg == "--":
                while self.remaining:
                    yield OPERAND, self.remaining.pop(0)
            elif arg.startswith("--"):
                flag, equals, value = arg.partition("=")
                yield self._parse_option(flag, value if equals else None)
            elif arg.startswith("-") and arg != "-":
                yield from self._parse_letters(arg[1:])
            else:
                yield OPERAND, arg

    def _parse_letters(self, letters: str) -> Iterator[_Parsed]:
        while letters:
            flag = f"-{letters[0]}"
            letters = letters[1:]
            if self._lookup(flag).metavar:
                yield self._parse_option(flag, letters.removeprefix("=") or None)
                return
            yield self._parse_option(flag, None)

    def _parse_option(self, flag: str, value: str | None) -> _Parsed:
        spec = self._lookup(flag)
        self.flag = flag
        if not spec.metavar:
            if value is not None:
                raise OptionError(f"{flag} takes no value")
            return spec.name, ""
        if value is None and not self.remaining:
            raise OptionError(f"{flag} needs a value: {spec.metavar}")
        return spec.name, self.remaining.pop(0) if value is None else value

    def _lookup(self, flag: str) -> OptionSpec:
        if flag in self._specs:
            return self._specs[flag]
        nearest = nearest_name(flag[2:], self._names)  # of a letter, nothing is left to compare
        hint = f"; did you mean --{nearest}?" if nearest else ""
        raise OptionError(f"unknown option {flag}{hint}")


def split_known(
    args: Sequence[str], specs: Sequence[OptionSpec]
) -> tuple[dict[str, str], list[str]]:
    """Return the last value of each known option, and all other arguments in order.

    Raises:
        OptionError: A value is missing.
    """
    parsed = list(OptionParser(args, specs).parse_known())
    options = {name: value for name, value in parsed if name != OPERAND}
    return options, [value for name, value in parsed if name == OPERAND]
