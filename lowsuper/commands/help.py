"""`lowsuper help NAME`: print the entry for a setting or command, name a guide, or search."""

from __future__ import annotations

import functools
import json
import os
import textwrap

import lowsuper
from lowsuper.commands import screen
from lowsuper.commands.guides import describe_guide
from lowsuper.commands.help_search import HelpEntry, format_matches, search, split_words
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


def load_entries(kind: str = "entries") -> list[HelpEntry]:
    """Read the "entries" for settings, or the "commands", that docs/generate.py has extracted."""
    return [HelpEntry(**fields) for fields in _read_manual()[kind]]


@functools.cache
def _read_manual() -> dict[str, list[dict[str, list[str]]]]:
    with open(
        os.path.join(lowsuper.__path__[0], "commands", "help.json"), encoding="utf-8"
    ) as file:
        manual: dict[str, list[dict[str, list[str]]]] = json.load(file)
    return manual


def main(args: Sequence[str]) -> int:
    """Print the help for each word; return 1 if any is not a setting, command or guide."""
    status = 0
    separator = ""
    for word in args:
        text = "\n".join(describe(word)) or describe_guide(word)
        if not text:
            status = FAILED  # even with related settings, because scripts test names this way
            text = _list_related(word)
        if text:
            screen.write(separator + text)
            separator = "\n"
        else:
            print_error(f"help: unknown key, option or command {word}; {_suggest(word)}")
    return status


def describe(word: str) -> Iterator[str]:
    """Yield the help for each meaning of a word, which can be a key, an option and a command."""
    name = options.normalize(word)
    entries = [entry for entry in load_entries() if name in map(options.normalize, entry.names)]
    yield from ("\n".join(entry.lines) + "\n" for entry in entries)
    if word in SUBCOMMANDS or word in LOCAL_SUBCOMMANDS:
        yield _describe_command(word)
    elif not options.find_row(word) and not options.find_reader_option(word):
        for text in _describe_uwsgi_option(word):
            yield text
            if related := _list_related(word):  # uWSGI has many everyday words, such as "workers"
                yield related


def _describe_command(name: str) -> str:
    """Return the first paragraph of each form of a command in lowsuper(8), and its options."""
    lines = [line for each in load_entries("commands") if name in each.names for line in each.lines]
    if name in SUBCOMMANDS:
        summary = [line for line in lines if line.startswith(" ")]
        return format_help(name, summary).removesuffix(SEE_ALSO) + "    See lowsuper(8).\n"
    text = "\n".join(lines) or f"lowsuper {name}: {LOCAL_SUBCOMMANDS[name]}"
    return f"{text}\n    For its arguments, run lowsuper {name} --help.\n"


def _describe_uwsgi_option(word: str) -> Iterator[str]:
    """Yield an explanation if the word is a uWSGI option that lowsuper rejects or ignores."""
    if (refusal := options.explain_unsupported(word)) is not None:
        yield f"{word} (uWSGI option)\n    {'; '.join(filter(None, refusal))}\n"
    elif category := options.ignored_category(word):
        text = f"{word} (uWSGI option)\n    Ignored: {_IGNORED_REASONS[category]}.\n"
        if word in _SOCKET_OPTIONS:
            text += "    To pass a socket to a daemon, see lowsuper help listen.\n"
        yield text


def _list_related(word: str) -> str:
    """Return a list of the settings and commands that concern an everyday word, or ""."""
    commands = [
        each.replace(names=[f"lowsuper {each.names[0]}"]) for each in load_entries("commands")
    ]
    matches = search(word, [*load_entries(), *commands], find_name(word, keys.NAMES))
    if not matches:
        return ""
    advice = _find_advice(word)
    lines = [
        *textwrap.wrap(f"{word}: {advice}" if advice else "", 79),
        f"Settings and commands about {word}:",
        *format_matches(matches),
        "For a whole entry, run lowsuper help NAME.",
    ]
    return "\n".join(lines) + "\n"


def _find_advice(word: str) -> str:
    """Return the advice for another supervisor's setting, or ""."""
    return ADVICE.get(keys.normalize(word.lower()), "")


def _suggest(word: str) -> str:
    """Suggest similar names, and settings whose description has a similar word."""
    advice = _find_advice(word)
    entries = load_entries()
    known = [name for entry in entries for name in entry.names]
    names = [
        nearest_name(keys.normalize(word), known),
        nearest_name(options.normalize(word), (*known, *SUBCOMMANDS, *LOCAL_SUBCOMMANDS)),
    ]
    # A match in a name ranks above a match in a description.
    keywords = [(entry, split_words(" ".join(entry.names))) for entry in entries]
    keywords += [(entry, split_words(" ".join(entry.lines))) for entry in entries]
    vocabulary = {each for _, words in keywords for each in words}
    if wanted := {nearest_name(each, vocabulary, 0.8) for each in split_words(word)}:
        names += [entry.names[0] for entry, words in keywords if wanted <= words]
    found = list(dict.fromkeys(filter(None, names)))
    if not found:
        return advice or "see the index in lowsuper.conf(5)"
    shown = ", ".join(found[:_MAX_SUGGESTIONS])
    if len(found) > _MAX_SUGGESTIONS:
        shown += ", ..."
    return f"{advice}; related settings: {shown}" if advice else f"did you mean {shown}?"
