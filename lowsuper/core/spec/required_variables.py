"""Turn an unexpanded `$(NAME)` in a command into a variable that its shell requires.

The shell would take the reference for a command, which fails and leaves an empty string.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator

from lowsuper.core.spec.command import REQUIRED, list_simple_commands, parse_command

_REFERENCE = re.compile(r"(?<!\$)\$\(([A-Z_][A-Z0-9_]*)\)")  # unlike $(date)
_REQUIRED = re.compile(r"\$\{(\w+)\?unset\}")
_NUMBERED = re.compile("\\$\\{\ufdd5(\\d+)\\}")  # a reference, while its context is analyzed
_SYNTAX = re.compile(rf"""{_NUMBERED.pattern}|\$\(|['"()`\\]""")
_SHELLS = ("sh", "ash", "bash", "dash", "ksh", "zsh")
_COMMAND_OPTION = re.compile(r"-[a-zA-Z]*c|--(?:session-)?command")
_SETS_ANY = re.compile(r"""(?:^|[;&|({]|\s['"]|\b(?:if|then|else|do)\s)\s*(?:\.|source|eval)\s""")


def require_variables(text: str, names: Container[str], *, is_template: bool = False) -> str:
    """Rewrite the references to `names` that a shell would run.

    Single quotes protect the syntax of other programs, as in `awk '{print $(NF)}'`, except
    around the script of `sh -c`, `su -c` and the like.
    """
    references: list[str] = []

    def number(found: re.Match[str]) -> str:
        if found[1] not in names:
            return found[0]
        references.append(found[1])
        return f"${{\ufdd5{len(references) - 1}}}"

    def restore(found: re.Match[str]) -> str:
        name = references[int(found[1])]
        return f"${{{name}{REQUIRED}" if found[1] in active else f"$({name})"

    numbered = _REFERENCE.sub(number, text)
    own = set(_find_unquoted(numbered))
    active = own.union(_find_in_scripts(numbered))
    result = _NUMBERED.sub(restore, numbered)
    if is_template or not active:
        return result
    is_nested = active != own or "$(" in numbered or "`" in numbered
    return _test_first(result, is_nested=is_nested)


def require_in_template(text: str, names: Container[str]) -> str:
    """Rewrite the references to `names` in the template of a variable, which has no quotes."""
    return _REFERENCE.sub(lambda x: f"${{{x[1]}{REQUIRED}" if x[1] in names else x[0], text)


def list_required(text: str) -> list[str]:
    """Return the variables that a rewritten command requires, unless it may set them itself."""
    if _SETS_ANY.search(text):
        return []
    names = dict.fromkeys(_REQUIRED.findall(text))
    return [name for name in names if not _may_set(text, name)]


def _may_set(text: str, name: str) -> bool:
    assigns = rf"(?<![\w$-]){name}=(?![^\s;]*\$\{{{name}\?)"  # unlike `make A=$(A)`
    reads = rf"\b(?:for|read)\s[\w\s-]*\b{name}\b"
    return re.search(f"{assigns}|{reads}", text) is not None


def _test_first(text: str, *, is_nested: bool) -> str:
    """Test the variables before anything runs, since an error ends only the innermost subshell."""
    command = parse_command(text)
    names = list_required(text)
    if not names or not (is_nested or command.compound):
        return text
    tests = " ".join(f'"${{{name}{REQUIRED}"' for name in names)
    script = command.argv[2] if command.shell else f"exec {text}"
    return f": {tests}; {script}"


def _find_unquoted(script: str) -> Iterator[str]:
    """Yield the numbers of the references outside single quotes and without a backslash."""
    closers = [""]  # of the open double quotes, parentheses and backquotes
    position = 0
    while found := _SYNTAX.search(script, position):
        position = found.end()
        sign = found[0]
        is_in_double = closers[-1] == '"'
        if found[1]:
            yield found[1]
        elif sign == "\\":
            position += 1
        elif sign == closers[-1]:
            closers.pop()
        elif sign == "'" and not is_in_double:
            position = script.find("'", position) + 1 or len(script)
        elif sign == "$(" or (sign == "(" and not is_in_double):
            closers.append(")")
        elif sign in ('"', "`"):
            closers.append(sign)


def _find_in_scripts(script: str) -> Iterator[str]:
    """Yield the numbers of the references that the shell of a `sh -c` in a script would run."""
    try:
        commands = list_simple_commands(script)
    except ValueError:
        return  # the inner shell rejects it
    for words in commands:
        if inner := _find_script(words) or _find_passed_script(words):
            yield from _find_unquoted(inner)
            yield from _find_in_scripts(inner)


def _find_script(words: list[str]) -> str:
    """Return the script of a shell among a command's words, as in `nice bash -ec SCRIPT`, or ""."""
    is_shell = has_script = takes_value = False
    for word in words:
        if takes_value:
            takes_value = False
        elif is_shell and word.startswith(("-", "+")):
            is_short = not word.startswith("--")
            has_script |= is_short and "c" in word
            takes_value = is_short and word.endswith(("o", "O"))
        elif has_script:
            return word
        else:
            is_shell = word.rpartition("/")[2] in _SHELLS
    return ""


def _find_passed_script(words: list[str]) -> str:
    """Return the script that su, runuser or flock passes to a shell, or ""."""
    for index, word in enumerate(words):
        name = word.rpartition("/")[2]
        if name in ("su", "runuser"):
            return _find_command_option(words[index + 1 :])
        if name == "flock":
            return _find_locked_script(words[index + 1 :])
    return ""


def _find_command_option(arguments: list[str]) -> str:
    """Return the value of `-c` or `--command`, or ""."""
    for index, option in enumerate(arguments[:-1]):
        if option == "--":
            break
        if _COMMAND_OPTION.fullmatch(option):
            return arguments[index + 1]
    return ""


def _find_locked_script(arguments: list[str]) -> str:
    """Return the script of flock, whose `-c` follows the file. A later one belongs to a program."""
    for index, word in enumerate(arguments):
        if not word.startswith("-") and not word[:1].isdigit():  # a number is an option's value
            return _find_command_option(arguments[index + 1 : index + 3])
    return ""
