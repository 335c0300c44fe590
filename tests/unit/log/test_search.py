"""Selecting lines from a stored log, compared with a filter that examines each line."""

from __future__ import annotations

import os
import random
import sys

import pytest

from lowsuper.log import search
from lowsuper.log.positions import START_ATTRIBUTE
from lowsuper.log.search import ALWAYS, LogSearch, Part, Period
from lowsuper.log.stored import StoredFiles, open_regular


def stamp(second):
    return f"2026-01-31T{second // 3600:02}:{second // 60 % 60:02}:{second % 60:02}.000Z"


class Memory:
    """The parts of a log, which count the bytes that are read."""

    def __init__(self, *texts):
        self.data = [each.encode() for each in texts]
        self.parts = [Part(str(n), 0, len(each)) for n, each in enumerate(self.data)]
        self.read_bytes = 0

    def read(self, part, offsets, size):
        blocks = [self.data[int(part)][x : x + size] for x in offsets]
        self.read_bytes += sum(map(len, blocks))
        return blocks

    def select(self, period=ALWAYS, count=None, chunk_size=500):
        self.search = LogSearch(self.parts, self.read, chunk_size)
        output = bytearray()

        def take_half(part, offset, size):
            output.extend(self.data[int(part)][offset : offset + size // 2])
            return size // 2

        self.search.bypass = take_half if count != 70 else None
        for chunk in self.search.select(period, count):
            output.extend(chunk)
        return output.decode().splitlines()


@pytest.fixture
def sampled(monkeypatch):
    """Treat a log of some kilobytes as a large one."""
    for name, value in {"SMALL_LOG": 0, "RECENT_BYTES": 1, "MIN_SPAN": 1500}.items():
        monkeypatch.setattr(search, name, value)
    monkeypatch.setattr(search, "SAMPLE_SIZE", 100)


def compare(rng, seconds):
    records = [(x, [f"{stamp(x)} line", *["  trace"] * rng.choice((0, 0, 3))]) for x in seconds]
    texts = ["".join(f"{line}\n" for line in lines) for _, lines in records]
    cut = rng.randrange(len(texts))
    log = Memory("".join(texts[:cut]), "", "".join(texts[cut:]).removesuffix(rng.choice("\nx")))
    first, last = sorted(rng.choices(seconds, k=2))
    period = rng.choice((Period(stamp(first)), Period("", stamp(last)), ALWAYS))
    period = rng.choice((period, Period(stamp(first), stamp(last))))
    count = rng.choice((None, 0, 1, 70, 900, 10**9))
    expected = [line for x, lines in records if period.has(stamp(x)) for line in lines]
    expected = expected if count is None else expected[max(0, len(expected) - count) :]
    assert log.select(period, count, rng.choice((37, 500))) == expected


@pytest.mark.parametrize("seed", range(30))
def test_small_log_may_have_its_times_in_any_order(seed):
    rng = random.Random(seed)
    compare(rng, [rng.randrange(5000) if rng.random() < 0.02 else n for n in range(400)])


@pytest.mark.parametrize("seed", range(60))
def test_clock_that_is_set_back_hides_no_line_of_a_large_log(sampled, seed):
    rng = random.Random(seed)
    jump, size = rng.randrange(1000), rng.choice((5, 30, 200, 5000))
    compare(rng, [n + 5000 - size * (n > jump) for n in range(1000)])


def test_most_of_a_large_log_is_skipped(sampled):
    log = Memory("".join(f"{stamp(n)} line\n" for n in range(5000)))
    assert len(log.select(Period(stamp(2000), stamp(2009)))) == 10
    assert log.read_bytes < len(log.data[0]) / 5


@pytest.mark.parametrize("junk", ["\0\0", f"{stamp(1)} cut of\0\0"])
def test_line_after_a_power_cut_has_its_own_time(junk):
    assert Memory(f"{junk}{stamp(3)} new\n").select(Period(stamp(2))) == [f"{stamp(3)} new"]


def test_line_without_any_time_is_in_no_period():
    log = Memory("old\n", f"{stamp(3)} new\n")
    assert log.select(Period("", stamp(4))) == [f"{stamp(3)} new"]
    assert log.search.has_undated


def test_deleted_part_is_reported_and_joins_no_lines():
    log = Memory("a\nbcd\n", "e\n")
    log.data[0] = b"a\nb"
    assert (log.select(), log.search.has_lost) == (["a", "b", "e"], True)


def list_files(directory):
    files = StoredFiles(str(directory / "log"), open_regular)
    parts, gaps = files.list_parts()
    return files, parts, [each["reason"] for each in gaps]


@pytest.mark.parametrize(
    "names",
    [
        ("log.12", "log.2", "log.1", "log"),
        ("log-20260130", "log-20260131", "log"),
        ("log.1769817600", "log.1769904000"),
    ],
)
def test_backups_are_read_in_order(tmp_path, names):
    for name in (*names, "log-1", "log.old", "log.1.tmp"):
        (tmp_path / name).write_text(f"{name}\n")
    files, parts, gaps = list_files(tmp_path)
    assert b"".join(LogSearch(parts, files.read).select()).decode().split() == [*names]
    assert not gaps


def test_file_is_found_again_after_a_rotation(tmp_path):
    (tmp_path / "log").write_text("old\n")
    files, (part,), _ = list_files(tmp_path)
    (tmp_path / "log").rename(tmp_path / "log.1")
    (tmp_path / "log").write_text("new\n")
    assert files.read(part.id, [0], 9) == [b"old\n"]
    (tmp_path / "log.1").unlink()
    assert files.read(part.id, [0], 9) == [b""]


def test_missing_backups_are_named(tmp_path):
    (tmp_path / "log").write_text("new\n")
    (tmp_path / "log.2.gz").write_text("x")
    assert list_files(tmp_path)[2] == ["compressed"]
    (tmp_path / "log.2.gz").unlink()
    (tmp_path / "log.1").symlink_to("log")
    assert list_files(tmp_path)[2] == ["unreadable"]
    (tmp_path / "log.1").unlink()
    try:
        os.setxattr(tmp_path / "log", START_ATTRIBUTE, (9).to_bytes(8, sys.byteorder))
    except OSError:
        pytest.skip("needs: xattr")
    assert list_files(tmp_path)[2] == ["deleted"]
