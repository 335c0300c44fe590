"""The benchmark runner rewrites only its own sections of the figures page."""

from __future__ import annotations

from tests.bench import report
from tests.bench.run import PAGE, README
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
    assert lines[3].split() == ["start", "1,234", "617", "(2.0)", "0"]
    assert lines[4].split() == ["stop", "n/a", "100", "n/a"]


def test_summary_has_the_own_values_and_the_ratios_of_the_fully_measured_peers():
    rows = {f"{label}, ms": {"own": 3, "peer": 2} for label in report.SUMMARY_ROWS}
    rows["Stop 1,000 daemons, ms"] = {"own": 1, "peer": 4, "partial": 1}
    page = report.format_table(Table("Measurement", rows, "own")) + "\n"
    before = README.read_text().splitlines()
    after = report.replace_summary(README.read_text(), page).splitlines()
    head, *added = (line.split()[-3:] for line in after if line not in before and line[0] != "=")
    assert head == ["Measurement", "own", "peer"]
    assert added == [["3", "ms", "1.5x"], ["1", "ms", "0.25x"], *[["3", "ms", "1.5x"]] * 3]
    assert len(after) == len(before)
