"""Only `Supervisor` changes its own state. The rest of the master reads it, or calls a method."""

from __future__ import annotations

import ast
import re

import pytest

from tests.support.pure.imports import MODULES

# Matches `supervisor.master`, `self._supervisor.table.specs[name]` and so on.
STATE = re.compile(r"(^|\.)_?supervisor\.\w")
MUTATORS = {"add", "append", "clear", "discard", "extend", "pop", "remove", "setdefault", "update"}


def list_changed(source):
    """Return the expressions below a supervisor that some code assigns, deletes or mutates."""
    changed = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            changed.append(ast.unparse(node))
        elif isinstance(node, ast.Attribute) and node.attr in MUTATORS:
            changed.append(ast.unparse(node.value))
    return list(filter(STATE.search, changed))


def test_no_module_changes_the_state_of_the_supervisor():
    found = []
    for name, path in MODULES.items():
        source = path.read_text(encoding="utf-8")
        if "supervisor." in source:
            found += (f"{name}: {each}" for each in list_changed(source))
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "self._supervisor.master = state",
        "context.supervisor.table.specs[name] = spec",
        "supervisor.table.restored.add(name)",
        "del supervisor.table.states[name]",
    ],
)
def test_a_change_is_recognized(source):
    assert list_changed(source)
