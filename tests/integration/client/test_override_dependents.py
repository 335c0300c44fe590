"""How `override` waits for the daemons that require the changed one, or leaves them alone."""

from __future__ import annotations

import io
from contextlib import redirect_stderr
from pathlib import Path

import pytest

import lowsuper
from lowsuper.client import dependents, overrides

STACK = """\
[lowsuper]
edition = 2
[daemon:db]
command = sleep 1000
ready = exec:true
[daemon:app]
command = sleep 1000
requires = db
"""
AWAIT_GO = "sh -c 'while test -e %(run-dir)/hold; do sleep 0.02; done'"


class ReleasingOutput(io.StringIO):
    """A standard error that ends the wait of `app` when something is printed."""

    def __init__(self, hold):
        super().__init__()
        self._hold = hold

    def write(self, text):
        self._hold.unlink(missing_ok=True)
        return super().write(text)


@pytest.mark.parametrize("is_valid", [True, False])
def test_dependents_can_be_left_alone(is_valid):
    with lowsuper.launch(STACK) as master:
        before = master.status()
        if is_valid:
            with master.override("db", env="MODE=b", restart_dependents=False):
                assert master.status()["db"].pid != before["db"].pid
        else:
            broken = master.override(
                "db", command="false", ready="exec:false", restart_dependents=False
            )
            with pytest.raises(lowsuper.ClientError), broken:
                pytest.fail("the block was entered")
        assert master.status()["db"].ready
        assert master.status()["app"].pid == before["app"].pid


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("key", ["pre_start", "post_stop"])
def test_long_wait_is_explained_once(key, monkeypatch):
    monkeypatch.setattr(dependents, "NOTICE_DELAY", 0)
    with lowsuper.launch(f"{STACK}{key} = {AWAIT_GO}\n") as master:
        hold = Path(master.directory, "hold")
        hold.touch()
        with redirect_stderr(ReleasingOutput(hold)) as output, master.override("db", env="A=b"):
            assert master.status()["app"].ready
        (line,) = output.getvalue().splitlines()
        assert " app " in line
        assert "restart_dependents=False" in line


def test_notice_needs_five_seconds_and_is_not_repeated(capsys, monkeypatch):
    with lowsuper.launch(STACK) as master:
        restarts = dependents.DependentRestarts(master, "db", None, is_enabled=True)
        pending = [master.status()["app"]]
    lines = []
    for now in (4.9, 5, 6):
        monkeypatch.setattr(dependents, "monotonic", lambda now=now: now)
        restarts._tell("stop", 0, pending)
        lines.append(len(capsys.readouterr().err.splitlines()))
    assert lines == [0, 1, 0]


def test_stop_of_a_dependent_may_outlast_the_timeout_of_the_launch(monkeypatch):
    """The limit is short only for the dependents, so that a slow host cannot fail the launch."""

    def restart_impatiently(master, name, _timeout, **keywords):
        return dependents.DependentRestarts(master, name, 0.01, **keywords)

    monkeypatch.setattr(overrides, "DependentRestarts", restart_impatiently)
    slow_stop = "post_stop = sh -c 'sleep 0.3; echo done >>%(run-dir)/stops'\n"
    with lowsuper.launch(STACK + slow_stop) as master:
        with master.override("db", env="A=b"):
            assert Path(master.directory, "stops").read_text() == "done\n"
            master.wait("app")
        master.wait("app")


def test_manual_daemon_runs_again_after_its_override_has_failed():
    mock = {"command": 'test -z "$BAD" && exec sleep 1000', "start": "manual", "restart": "never"}
    with lowsuper.launch({"mock": mock}) as master:
        master.start("mock")
        keys = {"env": "BAD=1", "min_uptime": "1m"}  # a slow exit could pass the default trial
        with pytest.raises(lowsuper.ClientError), master.override("mock", **keys):
            pytest.fail("the block was entered")
        assert master.status()["mock"].state == "running"
