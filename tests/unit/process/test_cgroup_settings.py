"""Repeated cgroup settings replace each other, unless they are for different devices."""

from __future__ import annotations

from lowsuper.cgroup import limits
from lowsuper.core.spec.values import CgroupSetting


def test_last_value_for_each_file_and_device_is_written(monkeypatch):
    written = []
    monkeypatch.setattr(limits, "_write", lambda _fd, file, text: written.append((file, text)))
    replaced = [("cpu.max", "1000 100000"), ("io.max", "8:0 wbps=5")]
    kept = [("cpu.max", "2000 100000"), ("io.max", "8:0 wbps=6"), ("io.max", "8:16 wbps=7")]
    limits.write_settings(-1, "/app", [CgroupSetting(*each) for each in (*replaced, *kept)])
    assert written == kept
