"""The benchmark runner rewrites only its own sections of the figures page."""

from __future__ import annotations

from tests.bench import report
from tests.bench.run import PAGE
from tests.bench.workload import Table


def test_section_is_added_and_replaced_without_changing_the_rest():
    page = PAGE.read_text()
    for name, text in (("a", "first\n"), ("b", "second\n"), ("a", "third\n")):
        page = report.replace_section(page, name, text)
    added = ".. workload a\n\nthird\n\n.. workload b\n\nsecond\n\n"
    assert page == PAGE.read_text().replace(report.END, added + report.END)


def test_table_shows_values_and_ratios():
    rows = {"start": {"own": 1234.5, "peer": 617, "idle": 0}, "stop": {"peer": 99.96}}
    lines = report.format_table(Table("Time", rows, "own")).splitlines()
    assert lines[3].split() == ["start", "1,234", "617", "(2.0)", "0.00"]
    assert lines[4].split() == ["stop", "n/a", "100", "n/a"]
