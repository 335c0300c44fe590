"""Format benchmark results as sections of docs/figures.rst."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable

from tests.bench.workload import Table

END = ".. end of the generated sections\n"
WIDTH = 120
SUMMARY_ROWS = (
    "Start 1,000 daemons",
    "Stop 1,000 daemons",
    "Memory with 1,000 daemons",
    "Restart after a first crash",
    "Start the supervisor and one daemon",
)
_TABLE = re.compile(r"^(=[= ]+\n)(Measurement .*\n)\1((?:.+\n)+?)\1", re.MULTILINE)


def format_number(value: float, digits: int = 3) -> str:
    """Round a measurement to at least `digits` significant digits. An integer is a count."""
    if isinstance(value, int):
        return f"{value:,}"
    rounded = float(f"{value:.{digits}g}")
    return f"{value:,.0f}" if abs(rounded) >= 10 ** (digits - 1) else f"{value:#.{digits}g}"


def format_cell(values: dict[str, float], column: str, subject: str | None) -> str:
    if column not in values:
        return "n/a"
    text = format_number(values[column])
    if subject == column or subject not in values or not values[column]:
        return text
    return f"{text} ({format_number(values[subject] / values[column], 2)})"


def format_table(table: Table) -> str:
    columns = list(dict.fromkeys(column for values in table.rows.values() for column in values))
    rows = [[table.title, *columns]] + [
        [label, *(format_cell(values, column, table.subject) for column in columns)]
        for label, values in table.rows.items()
    ]
    return _format_rows(rows)


def _format_rows(rows: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rule = "  ".join("=" * width for width in widths)
    head, *body = ("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows)
    return "\n".join((rule, head, rule, *body, rule))


def format_section(description: str, tables: Iterable[Table], conditions: str) -> str:
    """Return a workload's section. `description` is the docstring of its module."""
    title, _, method = description.strip().partition("\n")
    title = title.rstrip(".")
    parts = [f"{title}\n{'=' * len(title)}"]
    for table in tables:
        parts += [format_table(table), _fill(table.note)]
    parts += [method.strip(), _fill(conditions)]
    return "\n\n".join(filter(None, parts)) + "\n"


def _fill(text: str) -> str:
    return textwrap.fill(text, WIDTH, break_on_hyphens=False)


def replace_section(page: str, name: str, section: str) -> str:
    """Return the page with a workload's section replaced or added."""
    marker = f".. workload {name}\n"
    generated, tail = page.split(END)
    before, _, rest = generated.partition(marker)
    _, following, after = rest.partition(".. workload ")
    return f"{before}{marker}\n{section}\n{following}{after}{END}{tail}"


def _read_comparison(page: str) -> dict[str, dict[str, str]]:
    """Return the page's first table by row and column: lowsuper's values, and the peers' ratios."""
    match = _TABLE.search(page)
    _, subject, *peers = re.split(" {2,}", match[2].strip())
    rows = {}
    for line in match[3].splitlines():
        heading, value, *cells = re.split(" {2,}", line)
        label, _, unit = heading.rpartition(", ")
        ratios = (cell.partition("(")[2].replace(")", "x") for cell in cells)
        rows[label] = {subject: f"{value} {unit}", **dict(zip(peers, ratios, strict=True))}
    return rows


def replace_summary(readme: str, page: str) -> str:
    """Return the README with a summary of the page's comparison of supervisors as its table."""
    cells = _read_comparison(page)
    columns = [x for x in cells[SUMMARY_ROWS[0]] if all(cells[row][x] for row in SUMMARY_ROWS)]
    rows = [["Measurement", *columns], *([x, *map(cells[x].get, columns)] for x in SUMMARY_ROWS)]
    return _TABLE.sub(_format_rows(rows) + "\n", readme, count=1)
