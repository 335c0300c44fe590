"""A master of 1.8.0 gives no verdict. The client must still end, and report no false success."""

from __future__ import annotations

from itertools import chain, repeat
from types import SimpleNamespace

import pytest

from lowsuper.client import ClientError, Daemon, WaitTimeoutError, old_master

RESPONSE = {"names": ["web"], "runs": {"web": 1}}
OLD = {"state": "ready", "ready": True, "run": 1}
UNREADY = {"state": "running", "run": 2}
NEW = {"state": "ready", "ready": True, "run": 2}


@pytest.fixture(autouse=True)
def _no_delays(monkeypatch):
    monkeypatch.setattr(old_master, "INTERVAL", 0)
    monkeypatch.setattr(old_master, "GRACE", 0)


def poll(states):
    """Play a deployment during which the daemon has these states, and keeps the last one."""
    replies = chain(states, repeat(states[-1]))
    master = SimpleNamespace(status=lambda: {"web": Daemon({"name": "web", **next(replies)})})
    old_master.poll_verdict(master, RESPONSE, None, None, do="apply")


def test_new_run_succeeds(monkeypatch):
    monkeypatch.setattr(old_master, "GRACE", 1000)
    poll([OLD, {"state": "stopped", "run": 1}, UNREADY, NEW])


@pytest.mark.parametrize("first", [UNREADY, {**NEW, "min_uptime_until": 9.0, "rollout": "active"}])
def test_retry_or_repeated_rollout_succeeds(first):
    poll([first, {**first, "run": 3}, {**NEW, "run": 3}])


@pytest.mark.parametrize(
    "states",
    [
        [OLD, {"state": "stopped", "run": 1}],
        [{**NEW, "min_uptime_until": 9.0}, {**NEW, "run": 3}],
        [{**NEW, "min_uptime_until": 9.0}, {"state": "backoff", "run": 2}, NEW],
        [{**NEW, "rollout": "active"}, {**NEW, "rollout": "failed"}],
        [{"state": "waiting", "run": 1, "blocked_by": ["db"]}],
        [OLD],
    ],
    ids=["stopped", "superseded", "crash", "trial", "blocked", "cancelled"],
)
def test_anything_else_fails(states):
    with pytest.raises(ClientError) as caught:
        poll(states)
    assert caught.value.code == "failed"


def test_overtaken_stop_fails():
    def request_wait(_fields, _tell):
        raise WaitTimeoutError("timeout", "", {"daemons": [{"name": "web", **NEW}]})

    master = SimpleNamespace(request_wait=request_wait)
    with pytest.raises(ClientError) as caught:
        old_master.poll_verdict(master, RESPONSE, None, None, do="stop")
    assert caught.value.code == "failed"
