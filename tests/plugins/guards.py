"""Expand the mark `slow_matrix`, and refuse `slow` on the tests that docs/security.rst names."""

from __future__ import annotations

import re

import pytest


@pytest.hookimpl(tryfirst=True)  # before -m deselects them
def pytest_collection_modifyitems(config, items):
    page = (config.rootpath / "docs/security.rst").read_text(encoding="utf-8")
    guards = tuple(f"tests/{name}" for name in re.findall(r"``([\w/]+/test_[^`]+)``", page))
    matrices = set()
    for item in items:
        if item.get_closest_marker("slow_matrix"):
            if item.function in matrices:
                item.add_marker(pytest.mark.slow)
            matrices.add(item.function)
        if item.nodeid.startswith(guards) and item.get_closest_marker("slow"):
            raise pytest.UsageError(f"{item.nodeid} is a security test, so it must not be slow")
