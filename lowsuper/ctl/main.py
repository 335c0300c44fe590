"""Parse a control command line, run its subcommand and map errors to exit codes."""

from __future__ import annotations

from lowsuper.core.errors import LowsuperError
from lowsuper.core.options import OPERAND, OptionError, OptionParser, OptionSpec
from lowsuper.ctl.verbs import (
    ANY,
    BROKEN_PIPE,
    COMMON,
    ELSEWHERE,
    FAILED,
    INTERRUPTED,
    NONE,
    ONE,
    OTHER_VERBS,
    SEE_ALSO,
    SOME,
    SWITCHES,
    USAGE,
    VERBS,
    Call,
    UsageError,
    complain,
    exit_code,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import ModuleType

    from lowsuper.client import ClientError


def find_verb(words: Sequence[str]) -> int:
    """Return the index of the control subcommand in the arguments, or -1 if there is none.

    Only common options may precede a subcommand. Any other leading argument is a configuration file
    or a configuration option.
    """
    place = 0
    while place < len(words):
        word = words[place]
        if not word.startswith("-"):
            return place if word in VERBS else -1
        name, equals, _ = word.removeprefix("--").partition("=")
        switch = next((s for s in COMMON if word.startswith("--") and s.name == name), None)
        if switch is None:
            switch = next((s for s in COMMON if s.letter and word.startswith(f"-{s.letter}")), None)
            equals = word[2:]
        if switch is None or switch.name == "help":
            return -1
        place += 2 if switch.metavar and not equals else 1
    return -1


def main(words: Sequence[str]) -> int | None:
    """Run a control subcommand and return its exit code, or None if none was given."""
    if find_verb(words) < 0:
        text = explain_unknown(words[0])
        if text:
            complain(text)
        return USAGE if text else None
    try:
        call = parse(words)
        return _do(call)
    except UsageError as error:
        complain(str(error))
        return USAGE
    except BrokenPipeError:
        return BROKEN_PIPE  # the reader, such as head(1), has exited
    except KeyboardInterrupt:
        return INTERRUPTED


def explain_unknown(word: str) -> str:
    """Return an error message for a mistyped subcommand, or "" for a file or an option."""
    from os.path import lexists

    if not word.replace("-", "").isalpha() or word.startswith("-") or lexists(word):
        return ""
    from lowsuper.core.units import nearest_name

    near = ELSEWHERE.get(word.lower()) or nearest_name(word, (*VERBS, *OTHER_VERBS))
    hint = f"did you mean {near}?" if near else _explain_key(word) or "see lowsuper --help"
    return f"{word}: no such subcommand or file; {hint}"


def _explain_key(word: str) -> str:
    """Return a hint if the argument corresponds to a daemon configuration key, else ""."""
    from lowsuper.config.hints import find_name
    from lowsuper.config.keys import NAMES

    key = word if word in NAMES else find_name(word, NAMES)
    return f"set {key} in the daemon's configuration (see lowsuper help {key})" if key else ""


def _do(call: Call) -> int:
    if call.has("help"):
        from lowsuper.ctl.screen import write

        write(explain_verb(call.verb))
        return 0
    try:
        return find_function(call.verb)(call)
    except UsageError:
        raise
    except LowsuperError as error:
        return _fail(call, error)


def _fail(call: Call, error: LowsuperError) -> int:
    """Report an error and return its exit code."""
    from lowsuper.client import ClientError

    if not isinstance(error, ClientError):
        complain(str(error))
        return FAILED
    if call.has("json"):
        from lowsuper.core import jsonline
        from lowsuper.ctl.screen import write

        failed = {"schema": 1, "ok": False, "error": error.code, "message": error.message}
        write(jsonline.encode(error.answer or failed) + "\n")
    else:
        complain(error.message + _suggest(call, error))
    return exit_code(call, error)


def _suggest(call: Call, error: ClientError) -> str:
    """Return a "did you mean" suffix for an unknown daemon name, or ""."""
    if error.code != "unknown-name":
        return ""
    from lowsuper.core.units import nearest_name
    from lowsuper.ctl.status import ask_each

    answers, _ = ask_each(call.replace(names=()))
    known = [fields["name"] for _, answer, _ in answers for fields in answer["daemons"]]
    if "all" in call.names:
        return f"; did you mean {_say_all(call.verb)}?"
    nearest = [nearest_name(name, known) for name in call.names if name not in known]
    found = " or ".join(name for name in nearest if name)
    return f"; did you mean {found}?" if found else ""


def _say_all(verb: str) -> str:
    """Return the command line that applies a subcommand to all daemons."""
    if "all" in VERBS[verb].switches:
        return f"{verb} --all"
    return verb if VERBS[verb].names == ANY else f"{verb} '*'"


def find_function(verb: str) -> Callable[[Call], int]:
    """Import and return the function that implements a subcommand."""
    module, _, name = VERBS[verb].function.partition(".")
    return getattr(_load(module), name)  # type: ignore[no-any-return]


def _load(module: str) -> ModuleType:  # noqa: PLR0911  # one lazy import per module
    if module == "status":
        from lowsuper.ctl import status

        return status
    if module == "show":
        from lowsuper.ctl import show

        return show
    if module == "act":
        from lowsuper.ctl import act

        return act
    if module == "completion":
        from lowsuper.ctl import completion

        return completion
    if module == "plot":
        from lowsuper.ctl import plot

        return plot
    if module == "power":
        from lowsuper.ctl import power

        return power
    if module == "legion":
        from lowsuper.ctl import legion

        return legion
    from lowsuper.ctl import tree

    return tree


# Argument parsing.


def parse(words: Sequence[str]) -> Call:
    """Parse a control command line. Options may appear before or after the names.

    Raises:
        UsageError: An option is invalid, or the number of names is wrong.
    """
    place = find_verb(words)
    verb = words[place]
    options, _ = _parse_arguments(words[:place], verb, COMMON)
    own = tuple(each for each in SWITCHES if each.name in VERBS[verb].switches)
    later_options, names = _parse_arguments(words[place + 1 :], verb, own + COMMON)
    options |= later_options
    if "timeout" in options:
        options["timeout"] = _parse_timeout(options["timeout"])
    call = Call(verb, tuple(names), options)
    if "help" not in options:
        _require_names(call)
    return call.replace(names=("*",)) if "all" in options and verb != "signal" else call


def _parse_arguments(
    args: Sequence[str], subcommand: str, specs: Sequence[OptionSpec]
) -> tuple[dict[str, str], list[str]]:
    """Return the options and the operands of a subcommand."""
    options: dict[str, str] = {}
    operands: list[str] = []
    parser = OptionParser(args, specs)
    try:
        for name, value in parser.parse(lambda arg: _expand_alias(subcommand, arg)):
            if name == OPERAND:
                operands.append(value)
            elif parser.flag == "-n" and not value.isdigit():
                options["instance"] = value  # `logs -n` means --lines only with a number
            else:
                options[name] = value
    except OptionError as error:
        raise UsageError(f"{subcommand}: {error}; see lowsuper {subcommand} --help") from None
    return options, operands


def _expand_alias(subcommand: str, arg: str) -> str:
    if arg.partition("=")[0] == "--no-color":
        return "--color=never"
    letters = arg[1:] if arg.startswith("-") else ""
    if subcommand == "signal" and (letters.isdigit() or letters[:1].isupper()):
        return f"--signal={letters}"  # -HUP, as in kill(1)
    if subcommand == "logs" and letters.isdigit():
        return f"--lines={letters}"  # -20, as in tail(1)
    return arg


def _parse_timeout(text: str) -> str:
    from lowsuper.core.units import SECOND, parse_duration

    try:
        return str(parse_duration(text) / SECOND)
    except ValueError as error:
        raise UsageError(f"--timeout {text}: {error}") from None


def _require_names(call: Call) -> None:
    verb, count = VERBS[call.verb], len(call.names)
    wanted = _synopsis(call.verb)
    if verb.names == NONE and count:
        raise UsageError(f"{call.verb}: unexpected argument; usage: {wanted}")
    if verb.names == ONE and count != 1:
        raise UsageError(f"{call.verb}: expected exactly one argument; usage: {wanted}")
    if verb.names == SOME and not count and not call.has("all"):
        hint = "; use --all for all daemons" if "all" in verb.switches else ""
        raise UsageError(f"{call.verb}: missing daemon name; usage: {wanted}{hint}")
    if call.has("all") and count and call.verb != "signal":
        raise UsageError(f"{call.verb}: --all cannot be combined with daemon names")


# Help.


def _synopsis(name: str) -> str:
    verb = VERBS[name]
    words = verb.words or {NONE: "", ANY: "[NAME]...", SOME: "NAME...", ONE: "NAME"}[verb.names]
    return f"lowsuper {name} {words}".rstrip()


def explain_verb(name: str) -> str:
    """Return the --help text of a subcommand."""
    verb = VERBS[name]
    own = [each for each in SWITCHES if each.name in verb.switches]
    taken = {each.letter for each in own}
    lines = [f"usage: {_synopsis(name)} [OPTION]...", "", f"  {verb.text}", ""]
    for switch in (*own, *COMMON):
        letter = switch.letter
        if switch not in own and letter in taken:
            letter = ""
        short = f"-{letter}, " if letter else "    "
        lines.append(f"  {short}{f'--{switch.name} {switch.metavar}':<18}  {switch.help}")
    return "\n".join(lines) + "\n\n" + SEE_ALSO
