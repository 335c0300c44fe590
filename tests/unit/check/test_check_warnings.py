"""Warnings of `check` about timings, shared mounts and library versions."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lowsuper.check.ineffective import effect_warnings, shared_mount_warnings
from lowsuper.check.libraries import etcd3gw_warnings
from lowsuper.check.timing import timing_warnings
from lowsuper.core.spec.values import ConfigOrigin
from tests.support.pure.config_world import load_lines, load_text


@pytest.mark.parametrize(
    ("freq", "tolerance", "count"),
    [("3", "15", 0), ("1", "5", 0), ("100ms", "500ms", 1), ("100ms", "5", 1)],
)
def test_tight_legion_timings(freq, tolerance, count):
    spec = load_lines(
        "legion = l 127.0.0.1:9191 5 aes-256-gcm:a-secret-of-some-length",
        "legion-attach-daemon = l sleep 1",
        f"legion-freq = {freq}",
        f"legion-tolerance = {tolerance}",
    )
    assert [each.is_error for each in timing_warnings(spec)] == [False] * count


@pytest.mark.parametrize(
    ("keys", "lines"),
    [("auto_revert = true\nlegion = l", [6]), ("legion = l", []), ("auto_revert = true", [])],
)
def test_explicit_auto_revert_in_a_legion(keys, lines):
    spec = load_text(
        "[lowsuper]\nedition = 2\nlegion = l 127.0.0.1:9191 5 aes-256-gcm:a-secret-of-some-length\n"
        f"[daemon:a]\ncommand = sleep 1\n{keys}\n[lowsuper]\nlegion-quorum = l 0\n"
    )
    found = effect_warnings(SimpleNamespace(spec=spec, base="/"), spec.daemons[0])
    assert [each.origin.line for each in found] == lines


@pytest.mark.parametrize(("jitter", "count"), [("1m", 0), ("61s", 1)])
def test_jitter_longer_than_the_interval(jitter, count):
    spec = load_lines(f"attach-daemon2 = cmd=true,every=1m,jitter={jitter}")
    assert [each.is_error for each in timing_warnings(spec)] == [False] * count


@pytest.mark.parametrize(("version", "count"), [("2.0.0", 1), ("2.6.0", 0), ("2.10.1.dev3", 0)])
def test_old_etcd3gw(monkeypatch, tmp_path, version, count):
    info = tmp_path / f"etcd3gw-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Name: etcd3gw\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    found = etcd3gw_warnings(ConfigOrigin("f", 1, "legion-etcd", ""))
    assert [each.is_error for each in found] == [False] * count


@pytest.mark.parametrize(
    ("keys", "count"),
    [
        ("image = docker://db\noverlap = true\nmounts = /v:/data:copy", 1),
        ("image = docker://db\noverlap = true\nmounts = /v:/data", 1),
        ("image = docker://db\nreplicas = 3\nmounts = /v:/data:copy", 1),
        ("image = docker://db\nreplicas = 1\nmounts = /v:/data:copy", 0),
        ("image = docker://db\noverlap = true\nmounts = /v:/data:ro,copy", 0),
        ("image = docker://db\nmounts = /v:/data:copy", 0),
        ("overlap = true\nmounts = /v:/data", 0),
    ],
)
def test_concurrent_containers_with_a_writable_mount(keys, count):
    found = shared_mount_warnings(load_text(f"[daemon:db]\ncommand = db\n{keys}\n"))
    assert [(x.origin.key, x.is_error) for x in found] == [("mounts", False)] * count


@pytest.mark.parametrize(
    ("command", "keeps", "is_named"),
    [
        ("sleep 9; exit $?", "true", True),
        ("sleep 9 | cat", "true", True),
        ("sleep 9; exit $?", "false", False),
        ("cd /; exec sleep 9", "true", False),
    ],
)
def test_check_says_that_a_restart_would_stop_only_the_shell(command, keeps, is_named):
    spec = load_text(f"[lowsuper]\n[daemon:a]\ncommand = {command}\nkeep_children = {keeps}\n")
    found = effect_warnings(SimpleNamespace(spec=spec, base="/"), spec.daemons[0])
    assert any("keep_children" in each.reason for each in found) == is_named
