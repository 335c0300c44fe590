"""Which processes `lowsuper_isolate` awaits after a test."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from lowsuper.client import isolation


@pytest.mark.parametrize(
    ("activity", "is_killed", "is_awaited"),
    [("idle", False, False), ("busy", False, False), ("dying", False, True), ("idle", True, True)],
)
def test_only_a_process_that_may_exit_is_awaited(monkeypatch, activity, is_killed, is_awaited):
    delays = []
    monkeypatch.setattr(isolation, "sleep", delays.append)
    monkeypatch.setattr(isolation, "track_kills", lambda: {7} if is_killed else set())
    monkeypatch.setattr(isolation, "find_root", lambda _: 6)
    monkeypatch.setattr(isolation, "scan_processes", lambda _: {7: activity})
    monkeypatch.setattr(isolation, "read_activity", lambda _: activity)
    isolation.Baseline(MagicMock(), MagicMock(suspended=set())).restore(1)
    assert bool(delays) == is_awaited
