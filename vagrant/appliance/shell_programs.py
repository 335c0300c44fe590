"""Find the programs that a shell command calls."""

from __future__ import annotations

import os
import re
import shlex

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

_PREFIX = re.compile(r"if|then|elif|else|while|until|do|exec|env|[!{]|-.*|\w+=.*", re.DOTALL)
"""Matches a word that can precede the program of a simple command."""
_SEPARATOR = re.compile(r"[;&|()]+")
_SUBSTITUTION = re.compile(r"\$\(([^()]*)\)|`([^`]*)`")
_NO_FALLBACK = ("true", ":", "exit")


def find_programs(text: str) -> dict[str, bool]:
    """Return each word that begins a simple command, and whether the command can do without it.

    Adding an optional program to an image could make a working command take another branch.
    `a && b || c; which d && d` gives a, c and which as required, and b and d as optional.
    """
    programs: dict[str, bool] = {}
    arguments = set()
    commands = list(_split(text))
    for index, (words, separator) in enumerate(commands):
        call = _without_prefix(words)
        if not call:
            continue
        following = commands[index + 1][0] if separator == "||" and commands[index + 1 :] else []
        has_fallback = bool(following) and following[0] not in _NO_FALLBACK
        is_condition = words[0] in ("if", "elif")
        programs[call[0]] = programs.get(call[0], False) or has_fallback or is_condition
        arguments.update(map(os.path.basename, call[1:]))
    # A program that is also an argument may be the subject of a test, as in `command -v NAME`.
    return {
        name: is_optional or os.path.basename(name) in arguments
        for name, is_optional in programs.items()
    }


def _without_prefix(words: list[str]) -> list[str]:
    starts = (index for index, word in enumerate(words) if not _PREFIX.fullmatch(word))
    return words[next(starts, len(words)) :]


def _split(text: str) -> Iterator[tuple[list[str], str]]:
    """Yield the words of each simple command, with the operator that ends it."""
    for match in _SUBSTITUTION.finditer(text):  # they run even between double quotes
        yield from _split(match[1] or match[2] or "")
    lexer = shlex.shlex(_SUBSTITUTION.sub("_", text), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        tokens = [*lexer, ";"]
    except ValueError:  # quoting that only a shell understands
        return
    words: list[str] = []
    for token in tokens:
        if not _SEPARATOR.fullmatch(token):
            words.append(token)
            continue
        yield words, token
        call = _without_prefix(words)
        if call[2:] and os.path.basename(call[0]) in ("sh", "bash") and call[1].endswith("c"):
            yield from _split(call[2])
        words = []
