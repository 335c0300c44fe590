"""The event names, source paths and cross-references in the manual are correct."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

from lowsuper.core.base.serialize import field_names
from lowsuper.core.report.log_events import LogEvent

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
PAGES = [ROOT / "README.rst", *sorted(DOCS.glob("*.rst"))]


def find_in_pages(pattern, pages=PAGES):
    """Return a (page, match) pair for each match of a pattern that must occur."""
    found = [(page, match) for page in pages for match in re.findall(pattern, page.read_text())]
    assert found
    return found


def test_every_event_is_listed_with_its_fields():
    text = (DOCS / "lowsuper-control.7.rst").read_text()
    entries = re.findall(r"^- \*\*([A-Z]\w+)\*\*(?: \((.*?)\))?(?::|$)", text, re.MULTILINE)
    documented = {name: set(re.findall(r"\w+", fields)) for name, fields in entries}
    actual = {event.wire_name: set(field_names(event)) - {"name"} for event in get_args(LogEvent)}
    assert documented == actual


def test_repository_paths_exist():
    paths = find_in_pages(r"(?<![\w/])(?:csrc|docs|tests|vagrant)/[\w/-]+\.(?:py|sh|c|h)\b")
    assert [path for _, path in paths if not (ROOT / path).exists()] == []


def test_modules_in_the_design_document_exist():
    paths = find_in_pages(r"``(?!docs/|tests/)([\w/]+\.py)``", [DOCS / "design.rst"])
    assert [path for _, path in paths if not (ROOT / "lowsuper" / path).exists()] == []


def test_links_point_to_existing_pages():
    links = find_in_pages(r"<([\w./-]+\.rst)>`_")
    assert [link for page, link in links if not (page.parent / link).exists()] == []


def test_referenced_sections_exist():
    pattern = r"\b([A-Z][A-Z\s-]+[A-Z])\sin\s+[*`]*(lowsuper[\w.-]*)[*\\]*\((\d)\)"
    for page, (title, name, section) in find_in_pages(pattern):
        lines = (DOCS / f"{name}.{section}.rst").read_text().splitlines()
        assert " ".join(title.split()) in lines, page.name
