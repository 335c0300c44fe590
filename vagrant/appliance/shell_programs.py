"""Find the programs that a shell command calls."""

from __future__ import annotations

import os
import re
import shlex
from itertools import pairwise

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

_PREFIX = re.compile(r"if|then|elif|else|while|until|do|exec|env|[!{]|-.*|\w+=.*", re.DOTALL)
"""Matches a word that can precede the program of a simple command."""
_SEPARATOR = re.compile(r"[;&|()]+")
_SUBSTITUTION = re.compile(r"\$\(([^()]*)\)|`([^`]*)`")
_NO_FALLBACK = ("true", "false", ":", "exit")
_CLOSERS = ("fi", "done", "esac", "}")


def find_programs(text: str) -> dict[str, bool]:
    """Return each word that begins a simple command, and whether the command can do without it.

    Adding an optional program to an image could make a working command take another branch.
    `a && b || c; which d && d` gives a, b and d as optional, and c and which as required.
    """
    commands = list(_split(text))
    calls = [_without_prefix(words) for words, _ in commands]
    # A program that is also an argument may be the subject of a test, as in `command -v NAME`.
    arguments = {word.rpartition("bin/")[2] for call in calls for word in call[1:]}
    deciding = {call[0] for call in calls[: _find_last_branch(commands)] if call}
    return {
        call[0]: call[0] in deciding or os.path.basename(call[0]) in arguments
        for call in calls
        if call
    }


def _find_last_branch(commands: list[tuple[list[str], str]]) -> int:
    """Return the index of the last command that runs depending on earlier ones, or 0."""
    last = 0
    after_and = 0
    for index, ((_, separator), (words, _)) in enumerate(pairwise(commands), 1):
        first = words[0] if words else "("
        if first in ("then", "do") or ("||" in separator and first not in _NO_FALLBACK):
            last = index
        elif "&&" in separator:
            after_and = index
        elif ";" in separator and first not in _CLOSERS:
            # The shell continues after a failed list, as in `a && exit; b`.
            last = max(last, after_and)
    return last


def _without_prefix(words: list[str]) -> list[str]:
    starts = (index for index, word in enumerate(words) if not _PREFIX.fullmatch(word))
    return words[next(starts, len(words)) :]


def _split(text: str) -> Iterator[tuple[list[str], str]]:
    """Yield the words of each simple command, with the operator that ends it.

    The last one gets `&&`, because an enclosing command depends on its result.
    """
    for match in _SUBSTITUTION.finditer(text):  # they run even between double quotes
        yield from _split(match[1] or match[2] or "")
    lexer = shlex.shlex(_SUBSTITUTION.sub("_", text), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        tokens = [*lexer, "&&"]
    except ValueError:  # quoting that only a shell understands
        return
    words: list[str] = []
    for token in tokens:
        if not _SEPARATOR.fullmatch(token):
            words.append(token)
            continue
        call = _without_prefix(words)
        if call[2:] and os.path.basename(call[0]) in ("sh", "bash") and call[1].endswith("c"):
            yield from _split(call[2])
        yield words, token
        words = []
