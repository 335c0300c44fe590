"""Messages about unknown names of settings."""

from __future__ import annotations

from lowsuper.config.daemon import keys
from lowsuper.config.read.expand import suggest

_MAX_SUGGESTIONS = 20
"""Maximum number of unknown keys that get a spelling suggestion, which is slow."""


def explain_key(name: str, advice: str, suggestions: dict[str, str]) -> tuple[str, str]:
    """Return the reason and the advice for an unknown daemon key; `suggestions` is a cache."""
    suggestion = suggestions.get(name, "")
    if name not in suggestions:
        cutoff = 0.6 if len(suggestions) < _MAX_SUGGESTIONS else 1
        suggestion = suggest(keys.normalize(name), keys.list_names(), cutoff)
        suggestions[name] = suggestion
    return "unknown daemon key", " Or, ".join(text for text in (suggestion, advice) if text)
