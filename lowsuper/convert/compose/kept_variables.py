"""Keep `${NAME:-TEXT}` a variable in keys that are otherwise fixed during the conversion."""

from __future__ import annotations

import re
from collections.abc import Mapping

from lowsuper.config.read.expand import is_variable_name
from lowsuper.convert.model import SECRET
lazy from lowsuper.convert.deferred import DeferredTexts

WORD = re.compile(r"[\w.:/@+-]*", re.ASCII)
"""A default that needs no quotes in a template, a command or an ini file."""
PORT = re.compile(r"[1-9]\d*|\d+(\.\d+){3}", re.ASCII)
"""A default that is one part of a port mapping. Without a host port, Docker would choose one."""
_VARIABLE = re.compile(
    r"\$\$|\$(?P<bare>[A-Za-z_]\w*)"
    r"|\$\{(?P<name>\w+)(?::?-(?P<default>(?:[^${}]|\$\{\w+\})*))?\}",
    re.ASCII,
)
_MAX_DEPTH = 8


def keep(
    text: str,
    deferred: DeferredTexts,
    allowed: re.Pattern[str],
    dotenv: Mapping[str, str],
    environ: Mapping[str, str],
) -> str:
    """Return a template in which the variables that have an `allowed` default are deferred.

    A value in `dotenv` is such a default too. `environ` has the values with which the result is
    checked.
    """

    def replace(found: re.Match[str]) -> str:
        name = found["bare"] or found["name"]
        if not name or name in deferred or not is_variable_name(name):
            return found[0]
        if dotenv.get(name) and SECRET.search(name):
            return found[0]
        default = dotenv.get(name) or found["default"]
        if default is None or not allowed.fullmatch(deferred.fill_in(default)):
            return found[0]
        current = environ.get(name, "")
        sample = current if current and allowed.fullmatch(current) else default
        return f"${{{deferred.add(f'$({name}:-{default})', sample)}}}"

    for _ in range(_MAX_DEPTH):  # from the innermost default outwards
        text = _VARIABLE.sub(replace, text)
    return text
