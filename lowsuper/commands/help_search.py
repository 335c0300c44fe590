"""Find the manual's entries that use an everyday word, for `lowsuper help`."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from lowsuper.commands.help_terms import SETTINGS
from lowsuper.core.base.record import Record

MAX_MATCHES = 15
_WIDTH = 79
_ENDING = re.compile(r"(?<=\w{3})(?:enc(?=y|ies)|ies|ied|ions?|ing|ments?|ed|es|(?<!s)s|e|y)+$")
_DOUBLED_LETTER = re.compile(r"(.)\1$")  # as in "logging"
_NEXT_WORD = re.compile(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z]{2})")  # in "CPUQuotaSec"
# Everyday words, and the terms that the manual has for them. See also `help_terms`.
_SYNONYMS = {
    "email": "alert",
    "folder": "directory",
    "mail": "alert",
    "password": "secret",
    "ram": "memory",
    "respawn": "restart",
}


class HelpEntry(Record):
    """The manual entry for a setting or command, as plain text below its heading."""

    names: list[str]
    lines: list[str]


class Match(Record):
    """A name, and the first sentence of its entry."""

    name: str
    summary: str


def split_words(text: str) -> set[str]:
    """Return the words of a text, or the parts of a name, in lowercase."""
    return set(re.findall(r"[a-z0-9]+", text.lower()))


def search(query: str, entries: Iterable[HelpEntry], *, names_only: bool = False) -> list[Match]:
    """Return the entries that use every word of the query, the most relevant first.

    A match in a name ranks first, then one in the first sentence, another supervisor's name, the
    first paragraph and the rest.
    """
    wanted = _find_stems(_SYNONYMS.get(query.lower(), query))
    ranked: list[tuple[int, Match]] = []
    for entry in entries if wanted else ():
        body, paragraph, sentence = _split_entry(entry)
        name = next((each for each in entry.names if wanted <= _find_stems(each)), entry.names[0])
        # The name of a page, such as lowsuper-startup(5), says little about the entry.
        rest = re.sub(r"lowsuper\S*\(\d\)", "", body)
        places = (name,) if names_only else (name, sentence, _list_terms(entry), paragraph, rest)
        if ranks := [rank for rank, text in enumerate(places) if wanted <= _find_stems(text)]:
            ranked.append((ranks[0], Match(name, sentence)))
    return remove_repeats(match for _, match in sorted(ranked, key=lambda each: each[0]))


def search_parts(query: str, entries: Iterable[HelpEntry]) -> list[Match]:
    """Return the entries whose names, here or elsewhere, have half the parts of a compound name.

    The most similar is first. A rare part counts more than a common one.
    """
    wanted = _find_stems(_NEXT_WORD.sub(" ", query))
    shared = [(x, wanted & _find_stems(" ".join((*x.names, _list_terms(x))))) for x in entries]
    counts = Counter(part for _, parts in shared for part in parts)
    shared.sort(key=lambda each: -sum(1 / counts[part] for part in each[1]))
    similar = (entry for entry, parts in shared if parts and 2 * len(parts) >= len(wanted))
    return remove_repeats(Match(entry.names[0], _split_entry(entry)[2]) for entry in similar)


def select(names: Iterable[str], entries: Sequence[HelpEntry]) -> list[Match]:
    """Return the entries with these names, in that order."""
    return remove_repeats(
        Match(name, _split_entry(entry)[2])
        for name in names
        for entry in entries
        if name in entry.names
    )


def remove_repeats(matches: Iterable[Match]) -> list[Match]:
    """Return the first match of each name. A daemon key thus stands for its option too."""
    first: dict[str, Match] = {}
    for match in matches:
        first.setdefault(match.name, match)
    return list(first.values())


def _list_terms(entry: HelpEntry) -> str:
    """Return the parts of the names that an entry's settings have elsewhere."""
    return _NEXT_WORD.sub(" ", " ".join(SETTINGS.get(name, "") for name in entry.names))


def _split_entry(entry: HelpEntry) -> tuple[str, str, str]:
    """Return the text below the heading, its first paragraph and its first sentence."""
    body = "\n".join(line for line in entry.lines if not line[:1].strip())
    paragraph = " ".join(body.partition("\n\n")[0].split())
    return body, paragraph, re.split(r"(?<=\.) | Default: ", paragraph)[0]


def format_matches(matches: Sequence[Match]) -> Iterator[str]:
    """Yield the first match in full, a line for each of the next, and a count of the others."""
    shown = matches[:MAX_MATCHES]
    column = max(len(each.name) for each in shown)
    for each in shown:
        head = f"  {each.name:<{column}}  "
        if each is shown[0]:
            yield wrap_summary(head, each.summary, len(head))
        else:
            yield head + textwrap.shorten(each.summary, _WIDTH - len(head), placeholder=" ...")
    if len(matches) > len(shown):
        yield f"  and {len(matches) - len(shown)} more; see the index in lowsuper.conf(5)"


def wrap_summary(head: str, summary: str, indent: int) -> str:
    """Return a whole summary after its head, with indented continuation lines."""
    return textwrap.fill(
        summary, _WIDTH, initial_indent=head, subsequent_indent=" " * indent, break_on_hyphens=False
    )


def _find_stems(text: str) -> set[str]:
    """Return the words without their endings, so that "rotate" also finds "rotation"."""
    return {_DOUBLED_LETTER.sub(r"\1", _ENDING.sub("", each)) for each in split_words(text)}
