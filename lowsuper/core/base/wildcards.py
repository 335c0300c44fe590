"""Shell wildcards, for the names of daemons and files."""

from __future__ import annotations

_NEGATIONS = ("!", "^")


def has_pattern(name: str) -> bool:
    """Return whether a name contains shell wildcards."""
    return any(mark in name for mark in "*?[")


def matches(pattern: str, name: str) -> bool:
    """Return whether a name matches a shell pattern: `*`, `?`, `[a-z]`, `[!a-z]`, `[^a-z]`.

    The worst-case time is proportional to the product of the two lengths.
    """
    index = name_index = 0
    star = star_name_index = -1
    while name_index < len(name):
        matched, after = _match_one(pattern, index, name[name_index])
        if matched:
            index = after
            name_index = name_index + 1
        elif index < len(pattern) and pattern[index] == "*":
            star = index
            star_name_index = name_index
            index = index + 1
        elif star >= 0:
            star_name_index += 1
            index = star + 1
            name_index = star_name_index
        else:
            return False
    return not pattern[index:].strip("*")


def find_class_end(pattern: str, index: int) -> int:
    """Return the index of the bracket that closes a class that begins at `index`, or -1."""
    if pattern[index] != "[":
        return -1
    return pattern.find("]", index + 2 + pattern.startswith(_NEGATIONS, index + 1))


def _match_one(pattern: str, index: int, char: str) -> tuple[bool, int]:
    """Match `char` against one pattern element; return the result and the next index."""
    if index >= len(pattern) or pattern[index] == "*":
        return False, index
    if pattern[index] == "?":
        return True, index + 1
    end = find_class_end(pattern, index)
    if end < 0:
        return pattern[index] == char, index + 1
    inner = pattern[index + 1 : end]
    is_negated = inner.startswith(_NEGATIONS)
    inner = inner[1:] if is_negated else inner
    found = False
    i = 0
    while i < len(inner):
        if inner[i + 1 : i + 2] == "-" and i + 2 < len(inner):
            found |= inner[i] <= char <= inner[i + 2]
            i += 3
        else:
            found |= inner[i] == char
            i += 1
    return found is not is_negated, end + 1
