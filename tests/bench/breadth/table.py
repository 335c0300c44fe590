"""The rows of the table, and the limits that they must keep. Times are in milliseconds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

MAX_GROWTH = 2  # relative to the growth of the work
MAX_STALL = 100
MAX_REEXEC_STALL = 250  # a new interpreter starts meanwhile; no group has over 1,000 daemons in it
MAX_SHARE_OF_SUPERVISORCTL = 0.5
NOISE = 30  # by which a row must exceed its allowed growth
RESOLUTIONS = {"client": 0.5, "master": 0.5, "others": 10}  # reaped children are counted in ticks

FAULTY = 1
UNMEASURED = 2
"""The exit statuses."""


@dataclass
class Sample:
    client: float
    master: float
    others: float
    stall: float
    wall: float

    @property
    def total(self) -> float:
        return self.client + self.master + self.others


@dataclass
class Row:
    is_constant: bool = False  # its work does not depend on the size
    max_stall: float = MAX_STALL
    samples: dict[int, Sample] = field(default_factory=dict)  # by size
    peer: str = ""
    peer_costs: dict[int, float] = field(default_factory=dict)  # by size
    error: str = ""
    has_timed_out: bool = False

    @property
    def stall(self) -> float:
        return max((each.stall for each in self.samples.values()), default=0)

    def find_growth(self, sizes: Sequence[int]) -> tuple[float | None, bool]:
        """Return the worst growth relative to the work, and whether it is beyond doubt too fast."""
        if len(sizes) < 3 or not all(size in self.samples for size in sizes[1:]):
            return None, False
        work = 1 if self.is_constant else sizes[2] / sizes[1]
        middle = self.samples[sizes[1]]
        large = self.samples[sizes[2]]
        growth = large.total / max(middle.total, 0.01) / work
        is_too_fast = False
        for part, resolution in RESOLUTIONS.items():
            expected = work * max(getattr(middle, part), resolution)
            if getattr(large, part) > MAX_GROWTH * expected + NOISE:
                growth = max(growth, getattr(large, part) / expected)
                is_too_fast = True
        return growth, is_too_fast

    def list_faults(self, sizes: Sequence[int]) -> list[str]:
        _, is_too_fast = self.find_growth(sizes)
        faults = {
            "GROWTH": is_too_fast,
            "STALL": self.stall > self.max_stall,
            "PEER": self._is_behind_supervisorctl(),
            "TIMEOUT": self.has_timed_out,
        }
        return [name for name, is_present in faults.items() if is_present]

    def find_status(self, sizes: Sequence[int]) -> int:
        if self.list_faults(sizes):
            return FAULTY
        return UNMEASURED if self.error else 0

    def _is_behind_supervisorctl(self) -> bool:
        if self.peer != "supervisorctl":
            return False
        return any(
            self.samples[size].total > MAX_SHARE_OF_SUPERVISORCTL * self.peer_costs[size]
            for size in self.samples.keys() & self.peer_costs.keys()
        )


def format_row(label: str, row: Row, sizes: Sequence[int]) -> str:
    samples = [row.samples.get(size) for size in sizes]
    first = samples[0]
    last = samples[-1]
    totals = [each and each.total for each in samples]
    totals += [None] * (3 - len(totals))
    parts = [last and getattr(last, part) for part in RESOLUTIONS]
    growth, _ = row.find_growth(sizes)
    cells = [_format_number(each) for each in (*totals, *parts)]
    cells.append(_format_number(growth, decimals=1))
    cells.append(_format_number(row.stall or None))
    cells.append(_format_number(first and first.wall))
    peer_costs = "/".join(map(_format_number, row.peer_costs.values()))
    remarks = [row.peer, peer_costs, *row.list_faults(sizes), row.error]
    return _format_line(f"  {label}", cells, " ".join(filter(None, remarks)))


def _format_number(number: float | None, decimals: int = 0) -> str:
    return "-" if number is None else f"{number:.{decimals}f}"


def _format_line(label: str, cells: Sequence[str], remark: str) -> str:
    columns = "".join(cell.rjust(7) for cell in cells)
    return f"{label:44}{columns}  {remark}".rstrip()


HEADING = _format_line("", ("1x", "10x", "100x", *RESOLUTIONS, "growth", "stall", "wall"), "peer")
