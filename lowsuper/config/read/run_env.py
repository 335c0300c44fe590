"""Let `$(NAME)` in `run-env` have the value that the command will get.

Otherwise a value that is built on a replaced variable would name the development server.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from lowsuper.config.read.requests import make_literal, restore_literal
lazy from lowsuper.config.read.option import Derive, Option

type ExpandAgain = Callable[[Option, Mapping[str, str]], str]
"""Expands a line as written, with other values for some variables."""


def follow(
    written: Sequence[Option], expanded: Sequence[Option], derive: Derive, expand: ExpandAgain
) -> list[str]:
    """Return the value of each line.

    As in a shell, a line sees the earlier ones. A .env file sees all but the line's own variable.
    """
    texts = [each.value for each in expanded]
    for index, option in enumerate(written):
        if "$(" not in option.value or "@(" in option.value:  # a command must not run twice
            continue
        earlier = _parse(texts[:index])
        others = _parse(texts)
        others.pop(texts[index].partition("=")[0], None)
        values = {**derive(others | earlier), **earlier}
        used = {name: make_literal(x) for name, x in values.items() if f"$({name}" in option.value}
        if used:
            texts[index] = expand(option, used)
    return texts


def _parse(texts: Sequence[str]) -> dict[str, str]:
    pairs = (restore_literal(each).partition("=") for each in texts)
    return {name: value for name, _, value in pairs}
