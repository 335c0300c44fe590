"""Which results of `apply` call for a note."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from lowsuper.client import ClientError, Daemon
from lowsuper.commands import reload, watch

LINKED = {"reverts": True, "link": "/srv/current"}


@pytest.mark.parametrize(
    ("plan", "keys", "rollout", "expected"),
    [
        ({"reverts": True}, ["command"], "failed", True),
        ({"reverts": True}, [], "failed", True),  # an inherited option has changed
        ({"reverts": True}, ["command"], "skipped", False),
        ({}, ["command"], "failed", False),
        (LINKED, ["release"], "failed", False),
        (LINKED, ["release", "env"], "failed", True),
    ],
)
def test_reverted_settings(plan, keys, rollout, expected):
    changes = {"changed": {"web": keys}, "plan": {"daemons": {"web": plan}}}
    daemon = Daemon({"name": "web", "rollout": rollout})
    assert reload.is_reverted_edit(daemon, changes, {"failed": "other"}) == expected


def test_restored_file_is_not_blamed_for_a_failed_retry():
    changes = {"changed": {}, "plan": {"daemons": {"web": {"reverts": True}}}}
    daemon = Daemon({"name": "web", "rollout": "failed"})
    assert not reload.is_reverted_edit(daemon, changes, {"failed": "web"})


@pytest.mark.parametrize("failed", ["valkey", "other"])
def test_dependency_that_has_returned(failed):
    changes = {"plan": {"daemons": {"redis": {"substitutes": ["valkey"]}}}}
    failure = {"failed": failed, "result": {"old": ["redis"]}}
    is_reverted = reload.is_reverted_edit(Daemon({"name": "redis"}), changes, failure)
    assert is_reverted == (failed == "valkey")


def test_reload_needs_no_permission_for_its_preview():
    call = MagicMock(names=(), **{"has.return_value": False})
    master = call.connect().__enter__()
    master.diff.return_value = master.used_variables = {}
    master.status.side_effect = ClientError("not-permitted", "")
    request = master.open_another().__enter__().request
    request.return_value = {}
    assert reload.reload(call) == 0
    assert request.call_args.args == ("reload",)


def test_watched_name_includes_the_old_instance_after_a_revert():
    reverted = {"name": "web", "state": "stopped", "rollout": "failed"}
    others = [{"name": "web~1", "state": "ready"}, {"name": "db", "state": "ready"}]
    master = MagicMock()
    master.request.side_effect = lambda _, names=None: {
        "daemons": [reverted] if names else [reverted, *others]
    }
    watched = watch._WatchedMaster(MagicMock(names=("web",)), master, "")
    assert [each["name"] for each in watched.response["daemons"]] == ["web", "web~1"]
