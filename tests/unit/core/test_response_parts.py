"""A response with many rows is encoded in parts."""

from __future__ import annotations

import pytest

from lowsuper.control.protocol import PLACE_OF_ROWS, insert_rows, success_response


@pytest.mark.parametrize("count", [0, 1, 5000, 12_000])
def test_parts_make_up_the_whole_response(count):
    rows = list(range(count))
    parts = list(insert_rows(success_response(rows=[PLACE_OF_ROWS], last=1), rows))
    assert b"".join(parts) == success_response(rows=rows, last=1)
    assert len(parts) > count / 5000


def test_first_part_does_not_wait_for_all_rows():
    rows = iter(range(12_000))
    next(insert_rows(success_response(rows=[PLACE_OF_ROWS]), rows))
    assert next(rows, None) is not None
