"""What `lowsuper check` or the master would refuse is a loss."""

from __future__ import annotations

import os

import pytest

from lowsuper.cgroup import limits
from lowsuper.convert import refusals
from lowsuper.convert.command import convert_with_losses
from tests.support.masters import needs_root
from tests.support.pure.convert_inputs import omit_unpublished

SERVICE = "[Service]\nExecStart=/bin/a\n"


@pytest.fixture
def convert(tmp_path):
    """Return a function that converts a file; it returns the location and key of each loss."""

    def run(name, text):
        (tmp_path / name).write_text(text)
        _, losses = convert_with_losses(str(tmp_path / name))
        words = (each.removeprefix(f"{tmp_path}/").split() for each in omit_unpublished(losses))
        return [" ".join(each[:2]).rstrip(":") for each in words]

    return run


@needs_root
@pytest.mark.parametrize("hook", ["", "ConfigurationDirectory=a"])
@pytest.mark.parametrize("path", ["home/link/new", "home/fifo"])
def test_log_that_the_path_policy_refuses(convert, tmp_path, path, hook):
    (tmp_path / "home").mkdir()
    (tmp_path / "logs").mkdir()
    (tmp_path / "home/link").symlink_to(tmp_path / "logs")
    os.mkfifo(tmp_path / "home/fifo")
    for name in ("home", "home/link"):
        os.lchown(tmp_path / name, 4321, 4321)
    unit = f"{SERVICE}UMask=027\n{hook}\nStandardOutput=append:{tmp_path}/"
    assert convert("a.service", unit + path) == ["a.service:5: log"]
    assert convert("a.service", unit + "logs/new") == []


def test_limit_without_its_controller(convert, monkeypatch):
    assert convert("a.service", f"{SERVICE}TasksMax=9") == []
    monkeypatch.setattr(limits, "explain_absent", lambda _: "unavailable")
    assert convert("a.service", f"{SERVICE}TasksMax=9") == ["a.service:3: cgroup_pids_max"]


def test_unavailable_capability(convert, monkeypatch):
    pytest.importorskip("yaml")
    text = "services: {a: {command: a, cap_add: [SYS_TIME]}}"
    assert convert("a.yml", text) == []
    monkeypatch.setattr("lowsuper.linux.capabilities.find_unavailable", lambda _: ["sys_time"])
    assert convert("a.yml", text) == ["a.yml:1: caps"]


@needs_root
def test_limit_that_root_cannot_raise(convert, monkeypatch, capable_host):
    pytest.importorskip("yaml")
    privileges = capable_host.replace(caps=frozenset(), hard_limits={"nofile": 99})
    monkeypatch.setattr(refusals, "read_privileges", lambda: privileges)
    text = "services: {a: {command: a, ulimits: {nofile: 100}}}"
    assert convert("a.yml", text) == ["a.yml:1: rlimit_nofile"]


@pytest.mark.parametrize(
    "lines", ["uid = 1999999999\nattach-daemon = a", "attach-daemon2 = cmd=a,uid=1999999999"]
)
def test_uwsgi_user_without_a_group(convert, lines):
    assert convert("a.ini", f"[uwsgi]\n{lines}") == ["a.ini:2: uid"]


def test_what_is_not_installed_is_no_loss(convert):
    lines = (
        "User=no-such-user\nGroup=no-such-group\nWorkingDirectory=/no/dir\nEnvironmentFile=/no/a"
    )
    assert convert("a.service", SERVICE + lines) == []


def test_validation_runs_no_command(convert, tmp_path):
    convert("a.ini", f"[uwsgi]\nattach-daemon = a @(exec://touch {tmp_path}/ran)")
    assert not (tmp_path / "ran").exists()
