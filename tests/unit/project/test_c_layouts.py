"""The structures that Python packs by hand, for speed, have the layout that C gives them."""

from __future__ import annotations

import re
import struct
from importlib import import_module
from pathlib import Path

import pytest

from lowsuper.linux.native import ffi

ROOT = Path(__file__).resolve().parents[3]
DECLARATION = re.compile(r"(?m)^(\w+) = Struct\(.*  # (struct lowsuper_\w+)")
LAYOUTS = [
    (".".join(path.relative_to(ROOT).with_suffix("").parts), *found)
    for path in sorted((ROOT / "lowsuper").rglob("*.py"))
    for found in DECLARATION.findall(path.read_text())
]


def list_python_fields(layout):
    """Yield the offset, size and signedness of each value in a format of the module struct."""
    prefix = layout.format[0] if layout.format[0] in "=<>!" else ""
    for count, code in re.findall(r"(\d*)([a-zA-Z])", layout.format):
        for _ in range(int(count or 1)):
            prefix += "B" if code == "s" else code
            size = struct.calcsize("=B" if code == "s" else f"={code}")
            yield struct.calcsize(prefix) - size, size, code in "bhiq"


def list_c_fields(name):
    """Yield the same for each field of a C structure, and for each element of its arrays."""
    for _, field in ffi.typeof(name).fields:
        item, count = field.type, 1
        if item.kind == "array":
            item, count = item.item, item.length
        for index in range(count):
            size = ffi.sizeof(item)
            yield field.offset + index * size, size, item.cname.startswith("int")


@pytest.mark.parametrize(("module", "variable", "name"), LAYOUTS)
def test_layout_matches_the_c_structure(module, variable, name):
    layout = getattr(import_module(module), variable)
    assert list(list_python_fields(layout)) == list(list_c_fields(name))
    assert layout.size == ffi.sizeof(name)
