"""The /proc of a lean kernel lacks the children files, and that of gVisor the signal masks."""

from __future__ import annotations

import os
import signal

from lowsuper.client import activity
from lowsuper.linux import proc
from lowsuper.process import entry_point


def test_children_are_found_without_their_file(monkeypatch):
    parents = {"10": 1, "11": 10, "12": 11, "13": 10}

    def read_file(path, _dir_fd=None):
        _, _, pid, name = path.split("/", 3)
        if name != "stat" or pid not in parents:
            raise FileNotFoundError(path)
        return f"{pid} (a) b) S {parents[pid]}" + " 0" * 30

    with monkeypatch.context() as patch:
        patch.setattr(proc, "read_file", read_file)
        patch.setattr(os, "listdir", lambda _: [*parents, "14", "self"])  # 14 has just exited
        patch.setattr(os.path, "exists", lambda path: not path.endswith("children"))
        assert proc.list_children(10) == [11, 13]
        patch.setattr(os.path, "exists", lambda _: False)  # the /proc of another PID namespace
        assert proc.list_children(10) == []


def test_nothing_is_concluded_from_missing_signal_masks(monkeypatch):
    monkeypatch.setattr(proc, "status", lambda _: {"State": "S (sleeping)"})
    assert not entry_point.would_interrupt(os.getpid(), signal.SIGTERM)
    assert not entry_point.is_handling_program(os.getpid(), signal.SIGTERM)
    files = {"stat": b"1 (web) R 0 1 1 0 0 0 0", "status": b"State:\tR (running)\n"}
    monkeypatch.setattr(activity, "_read", lambda _, name: files[name])
    assert activity.read_activity(os.getpid()) == "busy"
