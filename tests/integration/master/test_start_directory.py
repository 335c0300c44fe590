"""`chdir = %(start-dir)` in a master that has lost access to that directory."""

from __future__ import annotations

import pytest

from lowsuper.client import ClientError
from tests.support.live.deployments import connect, pids, wait_replaced
from tests.support.masters import DEADLINE, needs_root

pytestmark = needs_root


def write(masters, chdir, seconds):
    head = f"[lowsuper]\nedition = 2\nuid = nobody\nchdir = {chdir}\n"
    return masters.write(f"{head}[daemon:a]\ncommand = sleep {seconds}\nmin_uptime = 10ms\n")


def start(masters, chdir):
    """Start a master in a directory that only root can enter, and change its file."""
    directory = masters.directory / "private"
    directory.mkdir(mode=0o700)
    master = masters.launch(str(write(masters, chdir, 1000)), cwd=directory)
    pid = master.wait_ready().pid_of("a")
    write(masters, chdir, 1001)
    return directory, pid


def test_apply_and_reload_stay_in_the_start_directory(open_masters):
    _, pid = start(open_masters, "%(start-dir)")
    with connect(open_masters) as client:
        client.apply(wait=True, timeout=DEADLINE)
        pid = wait_replaced(client, "a", pid)
        client.reload()
        wait_replaced(client, "a", pid)


@pytest.mark.parametrize(("chdir", "is_removed"), [("%(start-dir)", True), ("private", False)])
def test_removed_or_named_directory_still_blocks_apply(open_masters, chdir, is_removed):
    directory, pid = start(open_masters, chdir)
    if is_removed:
        directory.rmdir()
    with connect(open_masters) as client:
        with pytest.raises(ClientError, match="chdir"):
            client.apply(wait=True, timeout=DEADLINE)
        assert pids(client) == {"a": pid}
