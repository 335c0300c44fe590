"""The interface between the benchmark runner and the workloads.

A workload is a module named `workload_NAME.py` in this directory. The first line of its docstring
is the title of its section in docs/figures.rst, and the rest describes the method, in
reStructuredText. The module defines `measure(quick: bool) -> Iterator[Table]`. With `quick`, it
uses tiny sizes, only to show that it works. It may define `TIME_LIMIT`, in seconds.

The runner saves each table as soon as it is yielded. A table replaces an earlier one with the same
title, so a workload can report intermediate results.
"""

from __future__ import annotations

from statistics import median
from typing import NamedTuple


class Table(NamedTuple):
    """Measured values, with one row per quantity and one column per program or size."""

    title: str  # heading of the first column
    rows: dict[str, dict[str, float]]  # values by row label (with the unit) and column
    subject: str | None = None  # column that is divided by each of the others
    note: str = ""  # paragraph below the table, such as the versions of the programs


class Samples:
    """Collects repeated measurements for the cells of a table."""

    def __init__(self) -> None:
        self._rows: dict[str, dict[str, list[float]]] = {}

    def add(self, row: str, column: str, value: float) -> None:
        self._rows.setdefault(row, {}).setdefault(column, []).append(value)

    def medians(self) -> dict[str, dict[str, float]]:
        return {
            row: {column: median(values) for column, values in columns.items()}
            for row, columns in self._rows.items()
        }
