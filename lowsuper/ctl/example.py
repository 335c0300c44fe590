"""`lowsuper example [NAME]`: list or print the bundled example configurations."""

from __future__ import annotations

import os

from lowsuper.ctl import screen
from lowsuper.ctl.verbs import FAILED, USAGE, complain

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

_ENDING = ".ini"
_HELP = """\
usage: lowsuper example [NAME]

Print the example configuration NAME, or list all examples:
  lowsuper example celery > celery.ini
"""


def main(words: Sequence[str]) -> int:
    """Print an example or list all examples; return 1 if the name is unknown."""
    import lowsuper

    directory = os.path.join(lowsuper.__path__[0], "examples")
    names = sorted(
        file.removesuffix(_ENDING) for file in os.listdir(directory) if file.endswith(_ENDING)
    )
    texts = {name: _read(os.path.join(directory, name + _ENDING)) for name in names}
    if any(word.startswith("-") for word in words) or len(words) > 1:
        asked = words[0] in ("-h", "--help")
        screen.write(_HELP, 1 if asked else 2)
        return 0 if asked else USAGE
    if not words:
        width = max(map(len, names))
        lines = (f"{name.ljust(width)}  {_summarize(text)}\n" for name, text in texts.items())
        screen.write("".join(lines))
        return 0
    name = words[0].removesuffix(_ENDING)
    if name not in texts:
        from lowsuper.core.units import nearest_name

        near = nearest_name(name, names)
        hint = f"did you mean {near}?" if near else "run lowsuper example for a list"
        complain(f"example: unknown example {name}; {hint}")
        return FAILED
    screen.write(texts[name])
    return 0


def _read(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        return file.read()


def _summarize(text: str) -> str:
    """Return the first sentence of the file's leading comment."""
    lines: list[str] = []
    for line in text.splitlines():
        if not line.startswith("; "):
            break
        lines.append(line[2:])
    return f"{' '.join(lines)} ".partition(". ")[0].partition(": ")[0]
