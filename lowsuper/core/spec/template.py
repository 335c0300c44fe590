"""Templates: text with variables that are expanded, without a shell, when a daemon starts."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from contextlib import suppress

MAX_LENGTH = 1 << 17  # the per-argument limit of execve(2)
MAX_DEPTH = 32
_MAX_UNSET = 100  # further names would only take memory
_UNSET_ADVICE = "set it with env or in the master's environment, or write $$ for a dollar sign"
_TOKEN = re.compile(
    r"\$(?:\$|\{#(?P<code>[1-9]\d{0,4})\}|(?P<bare>[A-Za-z_]\w*)"
    r"|\{(?P<name>[A-Za-z_]\w*)(?:\}|(?P<operator>:?[-+?]))|\{)|\}",
    re.ASCII,
)


def expand(text: str, variables: Mapping[str, str] | None, *, strict: bool = False) -> str:
    """Expand a template; if `variables` is None, only check its syntax.

    With `strict`, every variable without a default is required.

    Raises:
        ValueError: The template is malformed or too large, or a required variable is not set. The
            message never contains the value of a variable.
    """
    unset: dict[str, re.Match[str]] = {}
    result, _ = _expand(text, 0, variables, 0, unset)
    if strict and unset:
        first = next(iter(unset.values()))
        raise ValueError(f"{_describe(first)} is not set; {_UNSET_ADVICE}")
    return result


def list_unset(text: str, variables: Mapping[str, str]) -> list[str]:
    """Return the names that have neither a value nor a default, up to any error in a template."""
    unset: dict[str, re.Match[str]] = {}
    with suppress(ValueError):
        _expand(text, 0, variables, 0, unset)
    return list(unset)


def escape_unset(text: str, names: Container[str], own_name: str) -> str:
    """Return a template in which each `$name` is text, unless it is `own_name` or in `names`."""
    result = ""  # unlike `re.sub`, this keeps no object for each reference
    position = 0
    for token in _TOKEN.finditer(text):
        name = token["bare"]
        if name is not None and name != own_name and name not in names:
            result += text[position : token.start()] + "$"
            position = token.start()
    return result + text[position:]


def list_variables(text: str) -> list[str]:
    """Return the names of the variables that a template refers to, each once."""
    names = (token["bare"] or token["name"] for token in _TOKEN.finditer(text))
    return list(dict.fromkeys(filter(None, names)))


def _expand(
    text: str,
    position: int,
    variables: Mapping[str, str] | None,
    depth: int,
    unset: dict[str, re.Match[str]],
) -> tuple[str, int]:
    """Expand up to the closing brace of this depth; return the result and the end offset."""
    if depth > MAX_DEPTH:
        raise ValueError(f"variables are nested more than {MAX_DEPTH} levels deep")
    result = ""
    while token := _TOKEN.search(text, position):
        result += text[position : token.start()]
        position = token.end()
        if token[0] == "}" and depth:
            return result, position
        if token[0] == "${":
            raise ValueError("expected ${NAME} or ${NAME:-TEXT}; write $$ for a dollar sign")
        if token["operator"]:
            value, position = _apply_operator(token, variables, depth, unset)
            result += value
        elif token["bare"] or token["name"]:
            result += "" if variables is None else _look_up(token, variables, unset)
        else:
            result += chr(int(token["code"])) if token["code"] else token[0][0]
        if len(result) > MAX_LENGTH:
            raise ValueError(f"value exceeds {MAX_LENGTH >> 10} KiB after expansion")
    if depth:
        raise ValueError("missing } after ${")
    result += text[position:]
    try:
        result.encode("utf-8", "surrogateescape")
    except UnicodeError:
        raise ValueError("invalid character code") from None
    return result, len(text)


def _look_up(
    token: re.Match[str], variables: Mapping[str, str], unset: dict[str, re.Match[str]]
) -> str:
    name = token["bare"] or token["name"]
    if name not in variables and len(unset) < _MAX_UNSET:
        unset.setdefault(name, token)
    return variables.get(name, "")


def _describe(token: re.Match[str]) -> str:
    """Name a variable, unless it may be the part of a password after a stray dollar sign."""
    name = token["bare"] or token["name"]
    is_public = token["name"] or (
        name.isupper() and not token.string[: token.start()][-1:].isalnum()
    )
    return f"variable {name}" if is_public else "the variable after a dollar sign"


def _apply_operator(
    token: re.Match[str],
    variables: Mapping[str, str] | None,
    depth: int,
    unset: dict[str, re.Match[str]],
) -> tuple[str, int]:
    name = token["name"]
    operator = token["operator"]
    value = (variables or {}).get(name)
    is_set = bool(value) if ":" in operator else value is not None
    uses_word = operator[-1] == ("+" if is_set else "-")
    word, end = _expand(
        token.string, token.end(), variables if uses_word else None, depth + 1, unset
    )
    if operator[-1] == "?" and not is_set and variables is not None:
        raise ValueError(f"required variable {name} is not set" + (f": {word}" if word else ""))
    return word if uses_word else value or "", end


def split_compose(text: str) -> tuple[list[str], bool]:
    """Split a command as Compose does; also return False if a shell operator ended it early.

    Raises:
        ValueError: A quote or escape is unterminated.
    """
    words: list[str] = []
    word = ""
    in_word = False  # an empty quotation is a word too
    closer = ""  # ends the current quotation or command substitution, which is not executed
    chars = iter(text)
    for char in chars:
        if char == "\\" and closer != "'":
            word += _unescape(next(chars, ""))
        elif char == closer:
            word += _unless_quote(char)
            closer = ""
        elif closer:
            word += char
        elif char in "'\"`" or (char == "(" and word.endswith("$")):
            word += _unless_quote(char)
            closer = ")" if char == "(" else char
        elif char in " \t\r\n":
            if in_word:
                words.append(word)
            word = ""
            in_word = False
            continue
        elif char in ";&|<>":
            is_descriptor = char == ">" and word.isdecimal()
            return [*words, word] if in_word and not is_descriptor else words, False
        else:
            word += char
        in_word = True
    if closer:
        raise ValueError(f"missing closing {closer}")
    return [*words, word] if in_word else words, True


def _unescape(char: str) -> str:
    """Return what a backslash and this character stand for in a command of Compose."""
    if not char:
        raise ValueError("the command ends with a backslash")
    return {"n": "\n", "t": "\t"}.get(char, char)


def _unless_quote(delimiter: str) -> str:
    """Return what remains of a delimiter: quotes vanish, but those of a substitution stay."""
    return "" if delimiter in "'\"" else delimiter


def split_value(text: str) -> list[str]:
    """Split the value of a `$NAME` argument as systemd does, tolerating unbalanced quotes."""
    words: list[str] = []
    quote = ""
    in_word = False
    chars = iter(text)
    for char in chars:
        if not quote and char in " \t\n\r":
            in_word = False
            continue
        if not in_word:
            words.append("")
            in_word = True
        if char in "\"'" and quote in ("", char):
            quote = "" if quote else char
        else:
            words[-1] += next(chars, "") if char == "\\" else char
    return words
