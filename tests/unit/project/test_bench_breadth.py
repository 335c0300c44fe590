"""The breadth benchmark fails for a row that breaks one of its limits."""

from __future__ import annotations

import pytest

from tests.bench.breadth.table import MAX_REEXEC_STALL, Row, Sample, format_row

SIZES = (1, 10, 100)


def make_row(*costs, stall=0, **fields):
    samples = [Sample(client=0, master=cost, others=0, stall=stall, wall=1) for cost in costs]
    return Row(samples=dict(zip(SIZES, samples, strict=True)), **fields)


@pytest.mark.parametrize(
    ("row", "faults"),
    [
        (make_row(5, 50, 900), []),
        (make_row(5, 50, 1100), ["GROWTH"]),
        (make_row(5, 50, 500, is_constant=True), ["GROWTH"]),
        (make_row(5, 5, 5, stall=101), ["STALL"]),
        (make_row(5, 5, 5, stall=101, max_stall=MAX_REEXEC_STALL), []),
        (make_row(5, 5, 5, peer="supervisorctl", peer_costs={1: 9, 100: 500}), ["PEER"]),
    ],
)
def test_limits(row, faults):
    assert row.list_faults(SIZES) == faults
    assert row.find_status(SIZES) == len(faults)
    assert all(fault in format_row("label", row, SIZES) for fault in faults)
