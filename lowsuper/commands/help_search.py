"""Find the manual's entries that use an everyday word, for `lowsuper help`."""

from __future__ import annotations

import re
import textwrap

from lowsuper.core.base.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

MAX_MATCHES = 15
_WIDTH = 79
_ENDING = re.compile(r"(?<=\w{3})(?:ies|ied|ions?|ing|ments?|ed|es|(?<!s)s|e|y)+$")
_DOUBLED_LETTER = re.compile(r"(.)\1$")  # as in "logging"
# Everyday words, and the terms that the manual has for them.
_SYNONYMS = {
    "email": "alert",
    "folder": "directory",
    "mail": "alert",
    "password": "secret",
    "ram": "memory",
    "respawn": "restart",
    "workers": "replicas",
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


def search(query: str, entries: Iterable[HelpEntry], preferred: str = "") -> list[Match]:
    """Return the entries that use every word of the query, the most relevant first.

    A match in a name ranks first, then one in the first sentence, the first paragraph and the
    rest. The entry with the `preferred` name precedes them all, and need not match.
    """
    wanted = _find_stems(_SYNONYMS.get(query.lower(), query))
    ranked: list[tuple[int, Match]] = []
    for entry in entries if wanted else ():
        body = "\n".join(line for line in entry.lines if not line[:1].strip())
        paragraph = " ".join(body.partition("\n\n")[0].split())
        sentence = re.split(r"(?<=\.) ", paragraph)[0]
        name = next((each for each in entry.names if wanted <= _find_stems(each)), entry.names[0])
        # The name of a page, such as lowsuper-startup(5), says little about the entry.
        places = (name, sentence, paragraph, re.sub(r"lowsuper\S*\(\d\)", "", body))
        ranks = [rank for rank, text in enumerate(places) if wanted <= _find_stems(text)]
        if preferred in entry.names:
            ranked.append((-1, Match(preferred, sentence)))
        elif ranks:
            ranked.append((ranks[0], Match(name, sentence)))
    # A daemon key precedes the option of the same name, and stands for both.
    matches: dict[str, Match] = {}
    for _, match in sorted(ranked, key=lambda each: each[0]):
        matches.setdefault(match.name, match)
    return list(matches.values())


def format_matches(matches: Sequence[Match]) -> Iterator[str]:
    """Yield a line for each of the best matches, and one that counts the others."""
    shown = matches[:MAX_MATCHES]
    column = max(len(each.name) for each in shown)
    for each in shown:
        head = f"  {each.name:<{column}}  "
        yield head + textwrap.shorten(each.summary, _WIDTH - len(head), placeholder=" ...")
    if len(matches) > len(shown):
        yield f"  and {len(matches) - len(shown)} more; see the index in lowsuper.conf(5)"


def _find_stems(text: str) -> set[str]:
    """Return the words without their endings, so that "rotate" also finds "rotation"."""
    return {_DOUBLED_LETTER.sub(r"\1", _ENDING.sub("", each)) for each in split_words(text)}
