"""Which devices count as blank."""

from __future__ import annotations

import pytest

from lowsuper.init.mkfs import is_blank

MIB = 1 << 20


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([(0x00, 1000)], True),
        ([(0xFF, 1000)], True),
        ([(0x00, 16 * MIB), (0x01, 1)], True),
        ([(0x00, 16 * MIB - 1), (0x01, 1)], False),
        ([(0xFF, 4 * MIB), (0x00, 4 * MIB)], False),  # it has lost an erase block
        ([(0x55, 1000)], False),
        ([], False),
    ],
)
def test_first_16_mib_must_be_all_zeros_or_all_ones(tmp_path, runs, expected):
    (file := tmp_path / "disk").write_bytes(b"".join(bytes([x]) * count for x, count in runs))
    assert is_blank(str(file)) == expected
