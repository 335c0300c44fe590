"""The state with which a machine's daemons start after a failed reboot. ssh is replaced."""

import tarfile
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import MagicMock, call

import pytest

from lowsuper import LaunchError
from lowsuper.pytest_remote.machine import Machine

KEPT = {"address": "127.1.2.3", "ports": [], "parent": "/var/tmp"}
DIRECTORY = {"directory": "/var/tmp/run", "owner": 0}


@pytest.mark.parametrize("is_fresh", [False, True])
def test_relaunch_keeps_the_address_but_no_override_that_has_ended(is_fresh):
    with ExitStack() as cleanup:
        machine = Machine(cleanup)
        machine._connection = agent = MagicMock()
        agent.call.return_value = KEPT | DIRECTORY | {"overrides": "[daemon:web]"}
        machine._guest = {"boot": "first"}
        machine._arguments = {"options": {}}
        machine._run_directory = DIRECTORY["directory"]
        machine._reconnect = MagicMock()
        machine._start = start = MagicMock(side_effect=[LaunchError("not-ready", "locked"), {}])
        with pytest.raises(LaunchError):
            machine.reboot(crash=True, timeout=1)
        machine.write_overrides("")
        machine.relaunch(timeout=1, is_fresh=is_fresh, keep=False)
    expected = KEPT | {"overrides": ""} | ({} if is_fresh else DIRECTORY)
    assert start.call_args.args[0]["_state"] == expected
    assert (call("discard", directory="/var/tmp/run") in agent.call.mock_calls) == is_fresh


@pytest.mark.parametrize("crash", [False, True])
def test_copy_follows_the_files_that_were_sent_after_the_launch(tmp_path, crash):
    sent = []
    agent = MagicMock()
    agent.control.return_value = ""
    agent.extract.side_effect = lambda file, _: sent.extend(tarfile.open(fileobj=file).getnames())  # noqa: SIM115
    with ExitStack() as cleanup:
        machine = Machine(cleanup)
        machine._connection = agent
        machine._files = [tmp_path]
        agent.call.return_value = False  # the workspace is new
        machine._open({"boot": "first", "net": ""})
        agent.call.return_value = True
        machine.update_files()
        machine._synced = machine._copy.copied
        for name in ("deleted", "written"):
            (tmp_path / name).touch()
        machine.update_files()
        (tmp_path / "deleted").unlink()
        sent.clear()
        machine._reconnect = lambda *_: machine._open({"boot": "second", "net": ""})
        machine._resume = lambda _: machine.update_files()
        machine.reboot(crash=crash, timeout=1)
    assert call("delete", paths=[f"{tmp_path}/deleted"]) in agent.call.mock_calls
    # Only a crash can have damaged it. Otherwise a daemon's changes must stay.
    assert [Path(name).name for name in sent] == (["written"] if crash else [])
