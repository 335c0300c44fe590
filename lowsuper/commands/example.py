"""`lowsuper example [NAME]`: list or print the bundled example configurations."""

from __future__ import annotations

import os
from collections.abc import Sequence

import lowsuper
from lowsuper.commands import screen
from lowsuper.commands.subcommands import FAILED, USAGE, print_error
from lowsuper.core.base.options import HELP, OPERAND, OptionParser
from lowsuper.core.base.suggest import nearest_name

_SUFFIX = ".ini"  # a file that a configuration needs keeps its suffix in its name
_COMMENTS = {_SUFFIX: "; ", ".cjs": "// ", ".sh": "# "}
_HELP = """\
usage: lowsuper example [NAME]

Print the example configuration NAME, or list all examples:
  lowsuper example celery > celery.ini
"""


def main(args: Sequence[str]) -> int:
    """Print an example or list all examples; return 1 if the name is unknown."""
    parser = OptionParser(args, (HELP,))
    option, operand = next(parser.parse_known(), (OPERAND, ""))
    if option == HELP.name:
        screen.write(_HELP)
        return 0
    if operand.startswith("-") or parser.remaining:
        screen.write_diagnostic(_HELP)
        return USAGE
    directory = os.path.join(lowsuper.__path__[0], "examples")
    files = {file.removesuffix(_SUFFIX): file for file in os.listdir(directory)}
    names = sorted(name for name, file in files.items() if file.endswith(tuple(_COMMENTS)))
    texts = {name: _read(os.path.join(directory, files[name])) for name in names}
    if not args:
        width = max(map(len, names))
        lines = (f"{name.ljust(width)}  {_summarize(text)}\n" for name, text in texts.items())
        screen.write("".join(lines))
        return 0
    name = operand.removesuffix(_SUFFIX)
    if name not in texts:
        nearest = nearest_name(name, names)
        hint = f"did you mean {nearest}?" if nearest else "run lowsuper example for a list"
        print_error(f"example: unknown example {name}; {hint}")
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
        if line.startswith("#!"):
            continue
        if not line.startswith(tuple(_COMMENTS.values())):
            break
        lines.append(line.partition(" ")[2])
    return f"{' '.join(lines)} ".partition(". ")[0].partition(": ")[0]
