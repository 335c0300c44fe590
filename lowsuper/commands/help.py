"""`lowsuper help NAME`: print the entry for a setting or a command, or name a guide."""

from __future__ import annotations

import functools
import json
import os
import re

import lowsuper
from lowsuper.commands import screen
from lowsuper.commands.guides import describe_guide
from lowsuper.commands.main import format_help
from lowsuper.commands.subcommands import (
    FAILED,
    LOCAL_SUBCOMMANDS,
    SEE_ALSO,
    print_error,
)
from lowsuper.config.advice.hints import ADVICE, find_name
from lowsuper.config.daemon import keys
from lowsuper.config.instance import options
from lowsuper.core.base.record import Record
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.verbs import SUBCOMMANDS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_MAX_SUGGESTIONS = 12
_SOCKET_OPTIONS = ("socket", "http-socket")
_IGNORED_REASONS = {
    options.IGNORED_APPLICATION: "application server option, ignored by lowsuper",
    options.IGNORED_LOG: "ignored; output goes to logto or to the daemon's log",
    options.IGNORED_LOCK: "not needed; lowsuper allows only one master per configuration",
    options.IGNORED_CRON: "scheduled URL requests are not supported; use cron with curl",
}


class HelpEntry(Record):
    """The manual entry for a setting, as plain text."""

    names: list[str]
    lines: list[str]


@functools.cache
def load_entries() -> list[HelpEntry]:
    """Read the entries that docs/generate.py extracted from the manual."""
    with open(
        os.path.join(lowsuper.__path__[0], "commands", "help.json"), encoding="utf-8"
    ) as file:
        return [HelpEntry(**fields) for fields in json.load(file)["entries"]]


def main(args: Sequence[str]) -> int:
    """Print the help for each word; return 1 if any word is unknown."""
    status = 0
    separator = ""
    for word in args:
        if text := "\n".join(describe(word)) or describe_guide(word):
            screen.write(separator + text)
            separator = "\n"
        else:
            status = FAILED
            print_error(f"help: unknown key, option or command {word}; {_suggest(word)}")
    return status


def describe(word: str) -> Iterator[str]:
    """Yield the help for each meaning of a word, which can be a key, an option and a command."""
    name = options.normalize(word)
    entries = [entry for entry in load_entries() if name in map(options.normalize, entry.names)]
    yield from ("\n".join(entry.lines) + "\n" for entry in entries)
    if word in SUBCOMMANDS:
        yield format_help(word).removesuffix(SEE_ALSO).rstrip() + "\n"
    elif word in LOCAL_SUBCOMMANDS:
        summary = f"lowsuper {word}: {LOCAL_SUBCOMMANDS[word]}"
        yield f"{summary}\n    For its arguments, run lowsuper {word} --help.\n"
    if not options.find_row(word) and not options.find_reader_option(word):
        yield from _describe_uwsgi_option(word)


def _describe_uwsgi_option(word: str) -> Iterator[str]:
    """Yield an explanation if the word is a uWSGI option that lowsuper rejects or ignores."""
    if (refusal := options.explain_unsupported(word)) is not None:
        yield f"{word} (uWSGI option)\n    {'; '.join(filter(None, refusal))}\n"
    elif category := options.ignored_category(word):
        text = f"{word} (uWSGI option)\n    Ignored: {_IGNORED_REASONS[category]}.\n"
        if word in _SOCKET_OPTIONS:
            text += "    To pass a socket to a daemon, see lowsuper help listen.\n"
        yield text


def _suggest(word: str) -> str:
    """Suggest similar names, and settings whose description mentions the word."""
    advice = ADVICE.get(keys.normalize(word.lower()), "")  # for another supervisor's setting
    entries = load_entries()
    known = [name for entry in entries for name in entry.names]
    names = [
        find_name(word, keys.NAMES),
        nearest_name(keys.normalize(word), known),
        nearest_name(options.normalize(word), (*known, *SUBCOMMANDS, *LOCAL_SUBCOMMANDS)),
    ]
    # A match in a name ranks above a match in a description.
    keywords = [(entry, _split_words(entry.names)) for entry in entries]
    keywords += [(entry, _split_words(entry.lines)) for entry in entries]
    vocabulary = {each for _, words in keywords for each in words}
    if wanted := {nearest_name(each, vocabulary, 0.8) for each in _split_words([word])}:
        names += [entry.names[0] for entry, words in keywords if wanted <= words]
    found = list(dict.fromkeys(filter(None, names)))
    if not found:
        return advice or "see the index in lowsuper.conf(5)"
    shown = ", ".join(found[:_MAX_SUGGESTIONS])
    if len(found) > _MAX_SUGGESTIONS:
        shown += ", ..."
    return f"{advice}; related settings: {shown}" if advice else f"did you mean {shown}?"


def _split_words(lines: Sequence[str]) -> set[str]:
    return set(re.findall(r"[a-z0-9]+", " ".join(lines).lower()))
