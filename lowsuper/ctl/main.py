"""The way into the verbs: from what is typed to the function that does it, and the exit code."""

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
    """Return at which place of a command line its verb is; -1: it is no request to a master.

    Before a verb there may be common options; whatever else comes first is a configuration file or
    an option of it.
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
    """Do what was typed; return the exit code, or None: there is no verb in it."""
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
        return BROKEN_PIPE  # who read it has enough
    except KeyboardInterrupt:
        return INTERRUPTED


def explain_unknown(word: str) -> str:
    """Return what is wrong with a word that looks like a verb; "": it may be something else."""
    from os.path import lexists

    if not word.replace("-", "").isalpha() or word.startswith("-") or lexists(word):
        return ""
    from lowsuper.core.units import nearest_name

    near = ELSEWHERE.get(word.lower()) or nearest_name(word, (*VERBS, *OTHER_VERBS))
    hint = f"did you mean {near}?" if near else _explain_key(word) or "see lowsuper --help"
    return f"{word} is neither a verb nor a file; {hint}"


def _explain_key(word: str) -> str:
    """Return where another supervisor's word belongs that is a key of a daemon; "": it is none."""
    from lowsuper.config.hints import find_name
    from lowsuper.config.keys import NAMES

    key = word if word in NAMES else find_name(word, NAMES)
    return f"in a file it is {key} = ... of a daemon: see lowsuper help {key}" if key else ""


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
    """Say what went wrong; return the exit code."""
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
    """Return the nearest names for those that are unknown."""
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
    """Return how a verb is typed that is to be about all daemons."""
    if "all" in VERBS[verb].switches:
        return f"{verb} --all"
    return verb if VERBS[verb].names == ANY else f"{verb} '*'"


def find_function(verb: str) -> Callable[[Call], int]:
    """Return what does the work of a verb."""
    module, _, name = VERBS[verb].function.partition(".")
    return getattr(_load(module), name)  # type: ignore[no-any-return]  # as the table says


def _load(module: str) -> ModuleType:  # noqa: PLR0911  # a table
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


# What was typed.


def parse(words: Sequence[str]) -> Call:
    """Return the call that a command line is; options stand before or after names.

    Raises:
        UsageError: an option is unknown or lacks its value, or the names are too few or too many.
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
        raise UsageError(f"{call.verb} takes no names: {wanted}")
    if verb.names == ONE and count != 1:
        raise UsageError(f"{call.verb} takes one name: {wanted}")
    if verb.names == SOME and not count and not call.has("all"):
        hint = "; --all for all of them" if "all" in verb.switches else ""
        raise UsageError(f"{call.verb} needs names: {wanted}{hint}")
    if call.has("all") and count and call.verb != "signal":
        raise UsageError(f"{call.verb}: names, or --all, but not both")


# Help.


def _synopsis(name: str) -> str:
    verb = VERBS[name]
    words = verb.words or {NONE: "", ANY: "[NAME]...", SOME: "NAME...", ONE: "NAME"}[verb.names]
    return f"lowsuper {name} {words}".rstrip()


def explain_verb(name: str) -> str:
    """Return the help of a verb."""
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
