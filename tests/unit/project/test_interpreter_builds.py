"""The source uses only what this build of Python has.

A module's constants and functions depend on the C library's headers at the time of the build, and
those of conda-forge are old. mypy cannot know that.
"""

from __future__ import annotations

import ast
import importlib
import re
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[3] / "lowsuper"
MODULES = "errno|fcntl|mmap|os|resource|select|_?signal|_?socket|termios|time"


def list_references(path):
    tree = ast.parse(path.read_bytes())
    imports = (x for x in ast.walk(tree) if isinstance(x, ast.Import | ast.ImportFrom))
    imported = set()
    for node in imports:
        module = getattr(node, "module", None) or ""
        if re.fullmatch(MODULES, module):
            yield from ((module, each.name) for each in node.names)
        elif module in ("", "lowsuper.linux.primitives"):
            imported |= {each.name for each in node.names if re.fullmatch(MODULES, each.name)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in imported:
            yield node.value.id, node.attr


def test_system_modules_have_every_name_that_the_source_uses():
    used = {each for path in PACKAGE.rglob("*.py") for each in list_references(path)}
    assert ("_socket", "AF_UNIX") in used
    missing = [f"{x}.{name}" for x, name in used if not hasattr(importlib.import_module(x), name)]
    assert missing == []
