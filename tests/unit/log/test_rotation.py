"""The one rotation of a file that has several writers."""

from itertools import permutations

import pytest

from lowsuper.linux.local_files import LocalFiles
from lowsuper.linux.native import lib
from lowsuper.log.rotation import FileRotations
from lowsuper.log.streams import MASTER, LogStream

PLAIN = LogStream("plain", "/log", uid=7, is_rotated=False, has_stamps=True)


def test_every_writer_gets_the_limits_that_keep_the_most():
    writers = (
        PLAIN,
        LogStream("large", "/log", max_bytes=9000, backups=1),
        LogStream("many", "/log", max_bytes=5000, max_age=3, backups=30),
    )
    for order in permutations(writers):
        rotations = FileRotations(order, str)
        for each in writers:
            expected = each.replace(is_rotated=True, max_bytes=9000, max_age=3, backups=30)
            assert rotations.apply(each) == expected


def test_other_files_and_rings_keep_their_settings():
    others = PLAIN, LogStream("ring", ring=4096)
    rotations = FileRotations((*others, LogStream("web", "/other", max_bytes=5000)), str)
    assert tuple(map(rotations.apply, others)) == others


@pytest.mark.parametrize(
    ("naming", "expected"),
    [
        (lib.LOWSUPER_LOG_TIME, lib.LOWSUPER_LOG_TIME),
        (lib.LOWSUPER_LOG_FIXED, lib.LOWSUPER_LOG_NUMBERED),
    ],
)
def test_backups_are_named_so_that_the_most_are_kept(naming, expected):
    writers = LogStream(MASTER, "/log", naming=naming, backups=0), LogStream("web", "/log")
    assert FileRotations(writers, str).apply(PLAIN).naming == expected


@pytest.mark.parametrize("path", ["link/app.log", "alias.log"])
def test_link_leads_to_the_same_file_before_it_exists(tmp_path, path):
    (tmp_path / "link").symlink_to(".")
    (tmp_path / "alias.log").symlink_to("app.log")
    files = LocalFiles()
    try:
        rotations = FileRotations([LogStream("web", f"{tmp_path}/app.log")], files.resolve)
        assert rotations.apply(PLAIN.replace(path=f"{tmp_path}/{path}")).is_rotated
    finally:
        files.close()
