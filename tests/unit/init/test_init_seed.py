"""A saved random seed survives a power failure."""

from __future__ import annotations

import os

from lowsuper.init.clock import save_seed


def test_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path, monkeypatch):
    seed, synced = tmp_path / "seed", []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, seed.exists())))
    save_seed(str(seed))
    assert synced == [(seed.stat().st_ino, False), (tmp_path.stat().st_ino, True)]
