"""Expand `$(NAME)` and `@(FILE)` in `probe_header`, where the inserted text stays literal.

A token can contain any character, and the parser must tell it from a `$NAME` of the author's.
"""

from __future__ import annotations

from lowsuper.config.instance.options import normalize
from lowsuper.config.read import expand
from lowsuper.config.read.requests import restore_literal
lazy from lowsuper.config.daemon import headers
lazy from lowsuper.config.read import keyval
lazy from lowsuper.config.read.option import Option
lazy from lowsuper.config.read.requests import RequestGenerator

_KEY = "probe-header"


def expand_headers(
    option: Option, find_variable: expand.LookUp, budget: expand.SizeBudget
) -> RequestGenerator[str]:
    """Return an option's value with the headers in it expanded, or raise ExpandError."""
    if option.daemon and normalize(option.name) == _KEY:
        return (yield from _expand(option, find_variable, budget))
    if normalize(option.name) != "attach-daemon2":
        return option.value
    try:
        written = keyval.parse_items(option.value)
    except ValueError:
        return option.value  # the builder reports the error
    items = list(written)
    for index, item in enumerate(written):
        if item.value and normalize(item.key) == _KEY:
            value = yield from _expand(option.replace(value=item.value), find_variable, budget)
            items[index] = item.replace(value=value)
    return option.value if items == written else keyval.format_items(items)


def _expand(
    option: Option, find_variable: expand.LookUp, budget: expand.SizeBudget
) -> RequestGenerator[str]:
    def look_up(reference: str) -> str | None:
        value = find_variable(reference)
        return value and headers.protect(restore_literal(value))

    text = expand.replace_references(option.value, "$", look_up, budget)
    parts = []
    start = 0
    for begin, end in expand.find_references(text, "@"):
        reference = option.replace(value=headers.restore(text[begin:end]))
        contents = yield from expand.replace_files(reference, budget)
        parts += [text[start:begin], headers.protect(contents)]
        start = end
    return "".join(parts) + text[start:]
