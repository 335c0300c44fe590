"""Which devices count as blank, and which commands format another device."""

from __future__ import annotations

import pytest

from lowsuper.config.read.files import load_config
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


@pytest.mark.parametrize(
    ("value", "warns"),
    [
        ("/dev/vdb mkfs.ext4 /dev/vda", True),
        ("/dev/vda2 mkfs.ext4 /dev/vda", True),
        ("/dev/vda1 mkfs.ext4 /dev/vda12", True),
        ("/dev/sda mkfs.ext4 /dev/sdap1", True),
        ("/dev/vdb sh -c 'dd if=/image of=/dev/vda;sync'", True),
        ("/dev/vdb dd if=/dev/vda of=/dev/vdb", False),
        ("/dev/vdb partition && mkfs.ext4 /dev/vdb1", False),
        ("/dev/mmcblk0 prepare /dev/mmcblk0p2", False),
        ("/dev/disk/by-id/x prepare /dev/disk/by-id/x-part1", False),
        ("/dev/vdb prepare --key /dev/urandom </dev/null >/dev/ttyS0", False),
        ("/dev/vdb mkfs.ext4 /dev/$DISK", False),
    ],
)
def test_command_for_another_disk_causes_a_warning(tmp_path, value, warns):
    (file := tmp_path / "init.ini").write_text(f"[machine]\nmkfs = {value}\n")
    notices = load_config([str(file)], {}).notices
    assert [each.origin.line for each in notices] == [2] * warns
