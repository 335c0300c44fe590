"""Inspects the programs that commands name, without running them."""

from __future__ import annotations

import os
import re
import shutil

from lowsuper.core.spec.command import parse_command

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

_HEAD_SIZE = 1 << 16
_SHELLS = ("sh", "ash", "bash", "dash")
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)


def _read_head(program: str, directory: str) -> str:
    """Return the start of a program's file, or "" if it cannot be read."""
    try:
        path = os.path.join(directory, program) if "/" in program else shutil.which(program)
        if not path or not os.path.isfile(path):
            return ""
        with open(path, "rb") as file:
            return file.read(_HEAD_SIZE).decode("latin-1")
    except (OSError, ValueError):
        return ""


def read_script(program: str, directory: str = "/") -> str:
    """Return the start of a script, or "" for any other program."""
    head = _read_head(program, directory)
    return head if head.startswith("#!") else ""


def list_sources(words: Sequence[str], directory: str = "/") -> list[str]:
    """Return a command line and the start of each script that it runs, without comments."""
    scripts = [read_script(words[0], directory)]
    if os.path.basename(words[0]) in _SHELLS:
        operand = next((word for word in words[1:] if not word.startswith("-")), "")
        program = "".join(operand.removeprefix("exec ").split()[:1])
        scripts.append(_read_head(os.path.join(".", program), directory))
    texts = (_COMMENT.sub("", each) for each in scripts if not each.startswith("\x7fELF"))
    return [" ".join(words), *texts]


def keep_shell(text: str, directory: str) -> str:
    """Return a command that still uses a shell if its program is a script without a #! line.

    Raises:
        ValueError: The command is invalid.
    """
    command = parse_command(text)
    head = "" if command.shell else _read_head(command.argv[0], directory)
    return f"exec {text}" if head and not head.startswith(("#!", "\x7fELF")) else text
