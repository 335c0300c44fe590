"""Which requests the marks of a test cost, and how the state of a process is read."""

from __future__ import annotations

from signal import SIGABRT, SIGKILL, SIGSTOP
from unittest import mock
from unittest.mock import MagicMock

import pytest

from lowsuper.client import isolation
from lowsuper.client.activity import classify
from lowsuper.client.daemon import Daemon
from lowsuper.client.marks import OutputMarks, stamp_files


class FakeMaster:
    """Has one daemon, whose marks are two lines long."""

    def __init__(self, log):
        self.log = log
        self.fields = {"file": str(log)}
        self.is_local = True
        self.requests = 0
        self._marks = OutputMarks(2, stamp_files)

    def sees(self, _):
        return self.is_local

    def request(self, *_, **__):
        self.requests += 1
        text = "".join(x.read_text() for x in sorted(self.log.parent.glob("log*"), reverse=True))
        return {"lines": text.split()[-2:], **self.fields}

    def mark(self, run=1, **instance):
        """Return the lines, and the number of requests for them."""
        self.requests = 0
        lines = self._marks.advance(self, instance, {"a": Daemon({"name": "a", "run": run})})
        return "".join(lines["a"]), self.requests


@pytest.fixture
def master(tmp_path):
    master = FakeMaster(tmp_path / "log")
    master.log.write_text("a\n")
    assert master.mark() == ("a", 1)
    return master


@pytest.mark.parametrize("is_local", [True, False])
def test_master_reads_a_file_only_if_it_is_remote_and_has_changed(master, is_local):
    master.is_local = is_local
    master.mark()
    master.log.write_text("a\nb\nc\n")
    assert master.mark() == ("bc", 0 if is_local else 1)
    assert master.mark() == ("bc", 0)


def test_mocks_of_a_wider_fixture_are_not_called(master):
    master.log.write_text("a\nb\nc")
    with mock.patch.multiple("os", **dict.fromkeys(("stat", "fstat", "open", "pread", "close"))):
        result = master.mark()
    assert result == ("bc", 0)


@pytest.mark.parametrize(("size", "requests"), [(100_000, 0), (2_000_000, 1)])
def test_long_line_is_not_cut(master, size, requests):
    master.log.write_text(f"a\n{'b' * size}\nc\n")
    text, count = master.mark()
    assert (len(text), count) == (size + 1, requests)


def test_master_reads_across_a_rotation(master):
    master.log.rename(f"{master.log}.1")
    master.log.write_text("b\n")
    assert master.mark() == ("ab", 1)


def test_new_run_may_log_to_a_ring_that_only_the_master_can_read(master):
    master.fields = {}
    assert master.mark(run=2) == master.mark(run=2) == ("a", 1)


def test_path_in_a_jail_is_not_used(master):
    assert master.mark(jail=True) == master.mark(jail=True) == ("a", 1)


def test_daemon_that_has_never_run_costs_one_request(master):
    master.log.unlink()
    assert [master.mark(run=0), master.mark(run=0)] == [("", 1), ("", 0)]


@pytest.mark.parametrize(
    ("state", "flags", "signal", "activity"),
    [
        (b"S", 0, 0, "idle"),
        (b"S", 4, 0, "dying"),
        (b"R", 0, 0, "busy"),
        (b"R", 0, SIGABRT, "dying"),
        (b"R", 0, SIGSTOP, "stopped"),
        (b"T", 0, SIGABRT, "stopped"),
        (b"T", 0, SIGKILL, "dying"),
        (b"Z", 4, 0, "exited"),
    ],
)
def test_activity(state, flags, signal, activity):
    assert classify(state, flags, 1 << signal >> 1) == activity


@pytest.mark.parametrize(
    ("activity", "is_killed", "is_awaited"),
    [("idle", False, False), ("busy", False, False), ("dying", False, True), ("idle", True, True)],
)
def test_only_a_process_that_may_exit_is_awaited(monkeypatch, activity, is_killed, is_awaited):
    """Which processes `lowsuper_isolate` awaits after a test."""
    delays = []
    monkeypatch.setattr(isolation, "sleep", delays.append)
    monkeypatch.setattr(isolation, "track_kills", lambda: {7} if is_killed else set())
    monkeypatch.setattr(isolation, "find_root", lambda _: 6)
    monkeypatch.setattr(isolation, "scan_processes", lambda _: {7: activity})
    monkeypatch.setattr(isolation, "read_activity", lambda _: activity)
    isolation.Baseline(MagicMock(), MagicMock(suspended=set())).restore(1)
    assert bool(delays) == is_awaited
