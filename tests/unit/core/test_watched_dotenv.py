"""The advice for a daemon that restarts for a file of `dotenv`, and so keeps its old values."""

from __future__ import annotations

import pytest

from lowsuper.core.events import DaemonFileTouched, Log, ReloadFileTouched
from lowsuper.core.master import MasterState, watched_files
from lowsuper.core.report.log_events import RequestIgnored
from tests.support.pure.master_play import UP, config, daemon

WATCHED = DaemonFileTouched("/app/.env", ("web",))


def count_advice(events, **fields):
    spec = config(daemon("web", **fields), chdir="/app", dotenv_files=("/app/.env",))
    state = MasterState()
    for event in events:
        state, _ = watched_files.record_change(spec, state, event, 0)
    _, actions = watched_files.restart(spec, state, {"web": UP})
    return sum(isinstance(x, Log) and isinstance(x.event, RequestIgnored) for x in actions)


@pytest.mark.parametrize(
    ("events", "fields", "count"),
    [
        ([WATCHED], {}, 1),
        ([DaemonFileTouched("./.env")], {"touch": ("./.env",)}, 1),
        ([WATCHED], {"envfile": ("secrets",)}, 1),
        ([WATCHED], {"envfile": ("-.env",)}, 0),
        ([WATCHED], {"clean_env": True}, 0),
        ([WATCHED], {"image": "oci:web"}, 0),
        ([WATCHED, ReloadFileTouched(".env")], {}, 0),
        ([DaemonFileTouched("/app/a.py", ("web",))], {}, 0),
    ],
)
def test_advice_is_given_only_if_the_edit_does_not_arrive(events, fields, count):
    assert count_advice(events, **fields) == count
