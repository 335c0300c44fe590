"""Refuse the mark `slow` on the tests that docs/security.rst names, so that every run has them."""

from __future__ import annotations

import re

import pytest


@pytest.hookimpl(tryfirst=True)  # before -m deselects them
def pytest_collection_modifyitems(config, items):
    page = (config.rootpath / "docs/security.rst").read_text(encoding="utf-8")
    guards = tuple(f"tests/{name}" for name in re.findall(r"``([\w/]+/test_[^`]+)``", page))
    for item in items:
        if item.nodeid.startswith(guards) and item.get_closest_marker("slow"):
            raise pytest.UsageError(f"{item.nodeid} is a security test, so it must not be slow")
