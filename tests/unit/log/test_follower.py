"""Reading a log's files in order, after rotations that the reader has not watched."""

from __future__ import annotations

import os
import struct
import sys
from contextlib import closing
from errno import ENOENT
from unittest.mock import Mock

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.log.backups import LogFiles
from lowsuper.log.follower import FileFollower, RingFollower
from lowsuper.log.positions import START_ATTRIBUTE
from lowsuper.log.streams import RING_HEADER_BYTES


class Log:
    """Writes and rotates a file as the logger does."""

    def __init__(self, path, backups):
        self.path = path
        self._backups = backups
        self._total = 0
        path.touch()

    def write(self, data):
        with self.path.open("ab") as file:
            self._total += file.write(data)
        os.utime(self.path, ns=(self._total, self._total))

    def rotate(self, *, records_start=False):
        for number in range(self._backups - 1, 0, -1):
            if os.path.exists(f"{self.path}.{number}"):
                os.rename(f"{self.path}.{number}", f"{self.path}.{number + 1}")
        self.path.rename(f"{self.path}.1")
        self.path.touch()
        if records_start:
            try:
                os.setxattr(self.path, START_ATTRIBUTE, self._total.to_bytes(8, sys.byteorder))
            except OSError:
                pytest.skip("the file system has no extended attributes")

    def follow(self, open_path=lambda path: os.open(path, os.O_RDONLY)):
        def open_existing(path):
            if not os.path.exists(path):
                raise KernelError("log", ENOENT, path)
            return open_path(path)

        files = LogFiles(str(self.path), open_existing, is_rotated=True)
        loop = Mock(**{"now.return_value": 0})
        return closing(FileFollower(files, Mock(), loop, Mock()))


def read_all(follower):
    return b"".join(iter(follower.read, b""))


def fill(log, lines, **keywords):
    for line in lines:
        log.write(b"%c\n" % line)
        log.rotate(**keywords)


def test_every_backup_is_read_in_order(tmp_path):
    log = Log(tmp_path / "log", 9)
    fill(log, b"ab")
    with log.follow() as follower:
        fill(log, b"cde")
        log.write(b"f\n")
        assert follower.read_recent(10) == b"a\nb\n"
        assert (read_all(follower), follower.gaps) == (b"c\nd\ne\nf\n", 0)


@pytest.mark.parametrize(("records_start", "skipped"), [(True, 4), (False, 0)])
def test_deleted_backups_are_a_gap_before_the_next_read(tmp_path, records_start, skipped):
    log = Log(tmp_path / "log", 2)
    with log.follow() as follower:
        fill(log, b"abcde", records_start=records_start)
        assert (follower.read(), follower.gaps) == (b"a\n", 0)
        assert (read_all(follower), follower.gaps, follower.skipped) == (b"d\ne\n", 1, skipped)


def test_rotation_between_two_lookups_skips_nothing(tmp_path):
    log = Log(tmp_path / "log", 9)
    late = []

    def open_late(path):
        while late:
            fill(log, [late.pop()])
        return os.open(path, os.O_RDONLY)

    with log.follow(open_late) as follower:
        fill(log, b"abc")
        late += b"d"
        assert read_all(follower) == b"a\nb\nc\nd\n"


def test_old_file_is_followed_until_its_writer_has_reopened(tmp_path):
    log = Log(tmp_path / "log", 9)
    with log.follow() as follower, log.path.open("ab", 0) as writer:
        log.rotate()
        assert read_all(follower) == b""
        writer.write(b"late\n")
        log.write(b"new\n")
        assert read_all(follower) == b"late\nnew\n"


def test_recent_output_ends_at_a_missing_backup(tmp_path):
    log = Log(tmp_path / "log", 9)
    fill(log, b"abc", records_start=True)
    (tmp_path / "log.2").unlink()
    with log.follow() as follower:
        assert follower.read_recent(10) == b"c\n"


def test_ring_that_was_created_again_is_reopened(tmp_path):
    path = tmp_path / "ring"

    def create(data):
        head = struct.pack("4Q", 4096, len(data), len(data), 0).ljust(RING_HEADER_BYTES, b"\0")
        path.unlink(missing_ok=True)
        path.write_bytes(head + data.ljust(4096))

    create(b"an old line\n")
    rings = Mock(open_ring=lambda _: (os.open(path, os.O_RDONLY), 0))
    with closing(RingFollower(Mock(), Mock(), rings)) as follower:
        create(b"new\n")
        assert read_all(follower) == b"new\n"


def test_truncation_is_a_gap_of_unknown_size(tmp_path):
    log = Log(tmp_path / "log", 2)
    log.write(b"an old line\n")
    with log.follow() as follower:
        log.path.write_bytes(b"new\n")
        assert (read_all(follower), follower.gaps, follower.skipped) == (b"new\n", 1, 0)


@pytest.mark.parametrize(
    ("whole_lines", "recent"), [(True, b"one\nPassword:"), (False, b"one\n")], ids=["lines", "raw"]
)
def test_unterminated_line_is_shown_at_once_and_never_split(tmp_path, whole_lines, recent):
    log = Log(tmp_path / "log", 1)
    log.write(b"one\nPassword:")
    with log.follow() as follower:
        follower.whole_lines = whole_lines
        assert follower.read_recent(10) == recent
        first = read_all(follower)
        assert first == (b"" if whole_lines else b"Password:")
        log.write(b" ok\n")
        assert first + read_all(follower) == b"Password: ok\n"
