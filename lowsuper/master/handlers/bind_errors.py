"""The error of a program that binds the port of its `listen` key instead of inheriting it."""

from __future__ import annotations

import re
from collections.abc import Iterable

from lowsuper.core.base.output_text import split_colors
lazy from lowsuper.core.spec.model import DaemonSpec

_IN_USE = re.compile(r"\bin use\b|EADDRINUSE", re.IGNORECASE)
# As in `:::3000`, `('127.0.0.1', 8000)` and `Port 5000`.
_PORT = re.compile(r"""(?::|['"], |\bport:? )(\d+)\b(?!\.\d)""", re.IGNORECASE)
_TIME_OR_SOURCE_LINE = re.compile(r"(?<![\d.])\d\d:\d\d:\d\d(?!\d)|\.(?:c|go|js|py|rb):\d+")


def explain_own_bind(spec: DaemonSpec, lines: Iterable[str]) -> str:
    """Return advice if the output says that a port of `listen` is in use, or else ""."""
    held = {str(each.endpoint.port) for each in spec.listen if each.endpoint.port}
    texts = ("".join(text for _, text in split_colors(line)) for line in lines)
    errors = (_TIME_OR_SOURCE_LINE.sub("", text) for text in texts if _IN_USE.search(text))
    # An error without a port proves nothing, since the program may bind another one too.
    named = [ports for ports in map(_PORT.findall, errors) if ports]
    if not (named and (ports := held.intersection(named[-1]))):
        return ""
    return (
        f"lowsuper itself holds port {min(ports)} because of the listen key, so the program must "
        "inherit that socket instead of binding it; see lowsuper help listen, and for Node, "
        "lowsuper example node and lowsuper example pm2"
    )
