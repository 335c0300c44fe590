"""`lowsuper reboot` with a master that cannot report the progress."""

from __future__ import annotations

from contextlib import closing

import pytest

from lowsuper.commands import power
from lowsuper.commands.subcommands import Invocation
from tests.support.fake_master import FakeMaster


@pytest.mark.parametrize(
    ("verb", "answer"),
    [("hello", []), ("hello", None), ("shutdown", [])],
    ids=("frozen", "exiting", "frozen-later"),
)
def test_init_is_signaled_without_a_response(tmp_path, monkeypatch, verb, answer):
    signaled = []
    monkeypatch.setattr(power, "require_init", lambda _: None)
    monkeypatch.setattr(power, "signal_init", signaled.append)
    with closing(FakeMaster(tmp_path)) as fake:
        fake.answers[verb] = lambda _: answer
        call = Invocation("reboot", (), {"instance": str(fake.path), "timeout": "0.1"})
        assert power.end(call) == 0
    assert signaled == ["reboot"]
