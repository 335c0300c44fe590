"""Text that only edition 2 can express, such as `$(NAME:-TEXT)`.

The writer and the checks work in edition 1. Until the end, such text is therefore a variable with
a reserved name, which they treat like any other value that is not known yet.
"""

from __future__ import annotations

import re

_PREFIX = "LOWSUPER_DEFERRED_"
REFERENCE = re.compile(rf"(?:\$[({{]|\0\$)({_PREFIX}\d+)[)}}\0]")
"""Such a variable in the output, in a message or template, or as a marker."""


class DeferredTexts:
    """The deferred texts of one conversion."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}  # by text
        self._texts: dict[str, str] = {}
        self._samples: dict[str, str] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._texts

    def add(self, text: str, sample: str) -> str:
        """Return the name of the variable for `text`. `sample` is a value that it may have."""
        text = self.restore(text)
        name = self._names.setdefault(text, f"{_PREFIX}{len(self._names)}")
        self._texts[name] = text
        self._samples[name] = self.fill_in(sample)
        return name

    def restore(self, text: str) -> str:
        """Replace the variables by their texts."""
        return REFERENCE.sub(lambda found: self._texts.get(found[1], found[0]), text)

    def fill_in(self, text: str) -> str:
        """Replace the variables by their samples."""
        return REFERENCE.sub(lambda found: self._samples.get(found[1], found[0]), text)
