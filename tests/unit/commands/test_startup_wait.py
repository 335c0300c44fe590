"""When the foreground process of `daemonize2` stops waiting."""

import os

import pytest

from lowsuper.commands import startup_wait
from lowsuper.core.spec.model import MasterSpec


def status_of(**daemons):
    """Return a response in which each daemon has a state and the reason of a finding."""
    findings = [{"subject": k, "reason": v[1], "text": "no port"} for k, v in daemons.items()]
    return {
        "daemons": [{"name": name, "state": state} for name, (state, _) in daemons.items()],
        "notes": [each for each in findings if each["reason"] == "starting"],
        "problems": [each for each in findings if each["reason"] == "stuck"],
    }


@pytest.mark.parametrize(
    ("db", "web", "expected"),
    [
        (("running", "starting"), ("waiting", "starting"), ["db"]),
        (("running", "stuck"), ("running", "starting"), ["web"]),
        (("running", "stuck"), ("waiting", "starting"), []),
        (("ready", ""), ("waiting", "starting"), ["web"]),
    ],
)
def test_start_is_pending_only_within_its_own_time(db, web, expected):
    pending = startup_wait.list_pending(status_of(db=db, web=web))
    assert [each["subject"] for each in pending] == expected


def test_wait_ends_with_the_time_of_the_last_daemon(monkeypatch, capfd):
    responses = [None, status_of(db=("running", "starting")), status_of(db=("running", "stuck"))]
    monkeypatch.setattr(startup_wait, "POLL_INTERVAL", 0)
    monkeypatch.setattr(startup_wait, "_request_status", lambda _: responses.pop(0))
    read_fd, write_fd = os.pipe()
    with open(read_fd), open(write_fd, "w"):
        assert not startup_wait.await_startup(MasterSpec("a", daemons=()), "socket", read_fd)
    assert not responses
    assert "db (no port)" in capfd.readouterr().err


@pytest.mark.parametrize(("reason", "is_named"), [("stuck", True), ("", False)])
def test_start_that_has_timed_out_is_named_when_the_master_ends_the_wait(
    monkeypatch, capfd, reason, is_named
):
    status = status_of(db=("backoff", reason))
    monkeypatch.setattr(startup_wait, "_request_status", lambda _: status)
    with open(os.devnull) as readable:
        assert startup_wait.await_startup(MasterSpec("a", daemons=()), "socket", readable.fileno())
    assert ("db" in capfd.readouterr().err) == is_named
