"""Spelling suggestions for error messages."""

from __future__ import annotations

from collections.abc import Iterable


def nearest_name(name: str, candidates: Iterable[str], cutoff: float = 0.6) -> str:
    """Return the candidate most similar to `name`, or "" if none is close.

    `cutoff` is the minimum similarity, from 0 to 1.
    """
    # Filter by shared letters first, which is a hundred times faster than difflib.
    letters = set(name)
    likely = [
        each for each in candidates if len(letters.intersection(each)) >= cutoff * len(letters)
    ]
    if not likely:
        return ""
    try:
        import difflib  # only needed for error messages
    except ImportError:
        return ""  # the standard library may be unavailable inside a jail

    found = difflib.get_close_matches(name, likely, n=1, cutoff=cutoff)
    return found[0] if found else ""
