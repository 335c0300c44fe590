"""Keep track of the text that a private file has inserted into a setting, and mask it.

A file is private if it is not readable by every user. The text is noted in the `ConfigOrigin` of
the setting's line, so it stays known for as long as a daemon runs with that line.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from lowsuper.config.read.requests import restore_literal
from lowsuper.core.spec.values import PRIVATE_TEXT, ConfigOrigin

LONG = 5  # a shorter text, such as a number of workers, occurs in other words by chance


def note(origin: ConfigOrigin, inserted: Iterable[str]) -> ConfigOrigin:
    """Return the origin of a line into whose value some private texts have been inserted."""
    value = restore_literal(origin.value)
    texts: list[str] = []
    for each in inserted:
        text = restore_literal(each).strip()
        if len(text) >= LONG:
            texts.append(text)
        elif text:
            words = [value[start:end] for start, end in _find_words(value, text)]
            texts += words if words and text not in words else [text]
    marks = (ConfigOrigin("", 0, PRIVATE_TEXT, text) for text in texts)
    return origin.replace(settings=tuple(dict.fromkeys((*origin.settings, *marks))))


def mask(text: str, private: Iterable[str], replacement: str) -> str:
    """Replace the private parts of a text that is about to be shown."""
    hidden: set[int] = set()  # positions, because two secrets can overlap
    for secret in private:
        # A parser may have split the secret, or removed its quotes.
        for part in [secret] if secret in text else _split(secret):
            for start, end in _find_secret(text, part):
                hidden.update(range(start, end))
    if not hidden:
        return text
    pieces = []
    for position, character in enumerate(text):
        if position not in hidden:
            pieces.append(character)
        elif position - 1 not in hidden:
            pieces.append(replacement)
    return "".join(pieces)


def _split(secret: str) -> list[str]:
    for separator in ",;'\"\\":
        secret = secret.replace(separator, " ")
    return [word for word in secret.split() if len(word) >= LONG]


def _find_secret(text: str, secret: str) -> list[tuple[int, int]]:
    if len(secret) >= LONG:
        return [(start, start + len(secret)) for start in _find_all(text, secret)]
    return [(start, end) for start, end in _find_words(text, secret) if end - start == len(secret)]


def _find_words(text: str, part: str) -> Iterator[tuple[int, int]]:
    """Yield the span of each occurrence of `part`, with the letters and digits that adjoin it."""
    for position in _find_all(text, part):
        start = position
        end = position + len(part)
        while start and text[start - 1].isalnum():
            start -= 1
        while text[end : end + 1].isalnum():
            end += 1
        yield start, end


def _find_all(text: str, part: str) -> Iterator[int]:
    position = text.find(part)
    while position >= 0:
        yield position
        position = text.find(part, position + len(part))
