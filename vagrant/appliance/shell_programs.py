"""Find the programs that a shell command calls."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from itertools import pairwise

_PREFIX = re.compile(r"if|then|elif|else|while|until|do|exec|env|[!{]|-.*|\w+=.*", re.DOTALL)
"""Matches a word that can precede the program of a simple command."""
_SEPARATOR = re.compile(r"[;&|()]+")
_PIPE = re.compile(r"\)*\|&?\(*")
_SUBSTITUTION = re.compile(r"\$\(([^()]*)\)|`([^`]*)`")
_COMMAND_OPTION = re.compile(r"-[a-z]*c[a-z]*")
_TESTS = {"[", "[[", "test", "case", "command", "hash", "type", "which"}
_PLAIN_WRITERS = {"cat", "echo", "printf"}  # every image has them, and they run no other program
_NO_FALLBACK = ("true", "false", ":", "exit")
_CLOSERS = ("fi", "done", "esac", "}")


def find_programs(text: str) -> set[str]:
    """Return each word that begins a simple command."""
    return {call[0] for words, _ in _split(text) if (call := _without_prefix(words))}


def find_pipe_readers(text: str) -> Iterator[str]:
    """Yield the programs whose input is empty if another program is missing."""
    writers: set[str] = set()
    for words, separator in _split(text):
        if not words and separator == "(":
            continue
        call = _without_prefix(words)
        if call and writers - _PLAIN_WRITERS:
            yield call[0]
        writers.add(call[0] if call else ")")  # a subshell may run anything
        if not _PIPE.fullmatch(separator):
            writers.clear()


def find_optional_programs(text: str) -> set[str]:
    """Return the programs whose addition could make a working command take another branch.

    These precede its last branch, or are the subject of a test.
    In `a && b || c`, a and b are optional, and in `which d && e`, d is.
    """
    commands = list(_split(text))
    calls = [_without_prefix(words) for words, _ in commands]
    deciding = {call[0] for call in calls[: _find_last_branch(commands)] if call}
    tested = find_tested_words(text)
    # Any other path is that of data, such as a directory with its program's name.
    return deciding | {word for word in tested if "/" not in word.rpartition("bin/")[2]}


def find_tested_words(text: str) -> set[str]:
    """Return the arguments of the commands that can test for a program."""
    calls = (_without_prefix(words) for words, _ in _split(text))
    return {word for call in calls if call and call[0] in _TESTS for word in call[1:]}


def _find_last_branch(commands: list[tuple[list[str], str]]) -> int:
    """Return the index of the last command that runs depending on earlier ones, or 0."""
    last = 0
    after_and = 0
    for index, ((previous, separator), (words, _)) in enumerate(pairwise(commands), 1):
        first = words[0] if words else "("
        is_fallback = "||" in separator and first not in _NO_FALLBACK
        follows_test = "!" in previous or _TESTS.intersection(previous[:1])
        if first in ("then", "do") or is_fallback or follows_test or separator == "`":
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


def _split(text: str, end: str = ";") -> Iterator[tuple[list[str], str]]:
    """Yield the words of each simple command with its operator, which for the last is `end`."""
    for match in _SUBSTITUTION.finditer(text):  # they run even between double quotes
        yield from _split(match[1] or match[2] or "", "`")
    lexer = shlex.shlex(_SUBSTITUTION.sub("_", text), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        tokens = [*lexer, end]
    except ValueError:  # quoting that only a shell understands
        return
    words: list[str] = []
    for token in tokens:
        if token != end and not _SEPARATOR.fullmatch(token):
            words.append(token)
            continue
        call = _without_prefix(words)
        if call and os.path.basename(call[0]) in ("sh", "bash"):
            for option, script in pairwise(call):
                if _COMMAND_OPTION.fullmatch(option):
                    yield from _split(script, "&")  # no branch lies between it and its shell
        yield words, token
        words = []
