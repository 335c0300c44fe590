"""Watches can be removed ahead of closing the inotify instance."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from lowsuper.linux.inotify import IN_ATTRIB, FileWatcher
from lowsuper.linux.loop import EventLoop


def test_prepare_close_removes_the_watches_but_keeps_the_instance(tmp_path):
    with closing(EventLoop()) as loop, closing(FileWatcher(loop)) as watcher:
        watcher.replace([(f"{tmp_path}/file", lambda: None)])
        entry_id = watcher.add(str(tmp_path), lambda: None, IN_ATTRIB)
        info = Path(f"/proc/self/fdinfo/{watcher._fd}")
        assert "inotify wd:" in info.read_text()
        watcher.prepare_close()
        watcher.remove(entry_id)
        assert "inotify wd:" not in info.read_text()
    assert not info.exists()
