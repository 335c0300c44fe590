"""`lowsuper help NAME`: print the entry for a setting or command, name a guide, or search."""

from __future__ import annotations

import functools
import json
import os
import re
import textwrap
from collections.abc import Iterator, Sequence

import lowsuper
from lowsuper.commands import help_search, help_terms, screen
from lowsuper.commands.guides import describe_guide, locate_guide
from lowsuper.commands.help_search import HelpEntry, Match, split_words
from lowsuper.commands.main import format_help
from lowsuper.commands.subcommands import (
    FAILED,
    LOCAL_SUBCOMMANDS,
    SEE_ALSO,
    print_error,
)
from lowsuper.config.advice.hints import ADVICE, EQUIVALENT_KEYS
from lowsuper.config.daemon import keys
from lowsuper.config.instance import options
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.verbs import SUBCOMMANDS
lazy from lowsuper.commands.help_options import describe_option

_MAX_SUGGESTIONS = 12
_WIDTH = 79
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
        if answer := help_terms.ANSWERS.get(word.lower()):
            text = answer + (text or _list_translations(word))
        elif text:
            text = _list_other_meanings(word) + text
        else:
            status = FAILED  # even with related settings, because scripts test names this way
            text = describe_option(word) + _name_guides(word) + _list_related(word)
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


def _list_other_meanings(name: str) -> str:
    """Return a paragraph about what else an exact name may mean, or "". It precedes the entry."""
    lines = (
        help_search.wrap_summary(f"See also {each.name}: ", each.summary, 4) + "\n"
        for each in help_search.select(help_terms.find_names(name), _load_searchable())
    )
    text = _name_guides(name) + "".join(lines)
    return text and text + "\n"


def _name_guides(word: str) -> str:
    """Return a line for each guide that a word may mean."""
    guides = help_terms.find_guides(word)
    return "".join(f"{purpose}, see {locate_guide(name)}\n" for name, purpose in guides)


def _list_related(word: str) -> str:
    """Return a list of the settings and commands that concern an everyday word, or ""."""
    entries = _load_searchable()
    found = _translate(word, entries)
    found += help_search.search(word, entries, names_only=bool(found))
    if not found and not _is_misspelled(word, entries):
        found = help_search.search_parts(word, entries)
    if not found:
        return ""
    advice = _find_advice(word)
    lines = [
        *textwrap.wrap(f"{word}: {advice}" if advice else "", _WIDTH),
        f"Settings and commands about {word}:",
        *help_search.format_matches(help_search.remove_repeats(found)),
        "For a whole entry, run lowsuper help NAME.",
    ]
    return "\n".join(lines) + "\n"


def _list_translations(word: str) -> str:
    """Like `_list_related`, but "" if entries merely mention the word."""
    return _list_related(word) if help_terms.find_names(word) else ""


def _load_searchable() -> list[HelpEntry]:
    """Return the entries of the settings, and those of the commands as "lowsuper NAME"."""
    commands = (x.replace(names=[f"lowsuper {x.names[0]}"]) for x in load_entries("commands"))
    return [*load_entries(), *commands]


def _translate(word: str, entries: Sequence[HelpEntry]) -> list[Match]:
    """Return lowsuper's equivalents of a word, or of a line from another supervisor's file."""
    key = re.split("[=:]", word)[0]
    # Compose's keys are nested, as in deploy.replicas.
    for form in (word, key, key.rpartition(".")[2]):
        folded = help_terms.fold(form)
        names = [name for each in entries for name in each.names if help_terms.fold(name) == folded]
        names += [v for k, v in EQUIVALENT_KEYS.items() if help_terms.fold(k) == folded]
        if matches := help_search.select((*names, *help_terms.find_names(form)), entries):
            return matches
    return []


def _is_misspelled(word: str, entries: Sequence[HelpEntry]) -> bool:
    return bool(nearest_name(word, (name for each in entries for name in each.names), 0.85))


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
